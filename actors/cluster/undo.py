"""Cleanups that also run if their process gets SIGKILL or SIGTERM, or calls `os._exit`.

An armed `Undo` has a guard: a shell that reads a pipe, which the kernel closes when the owner exits. The guard then
runs the cleanup in a new interpreter. It has a session of its own, is no descendant of the owner, and holds none of the
owner's files. So neither a signal to a process group or tree nor a reader of the owner's output concerns it.

    python -P -m flashblocks.actors.cluster.undo < CALL
"""

import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from flashblocks.actors.component.start_directory import own_python, with_absolute_paths

# Each line replaces the cleanup, and an empty one dismisses the guard. A background job's stdin would be /dev/null.
GUARD = """trap '' HUP TERM; exec 3<&0
{ while read -r line <&3; do [ "$line" ] || exit; last=$line; done; printf %s "$last" | "$@"; } &"""

_pipes: dict[Undo, int] = {}


class Undo:
    """One cleanup, which runs at `run`, or else when this process ends."""

    def __init__(self) -> None:
        self._call = ""

    def arm[**P](self, function: Callable[P, object], *arguments: P.args, **keywords: P.kwargs) -> None:
        """Set the cleanup, replacing an earlier one. Call this before making the change that it undoes.

        The function must be at the top level of its module, take JSON values, and do no harm if the change was never
        made or is already undone.
        """
        self._call = json.dumps([function.__module__, function.__name__, arguments, keywords])
        if self not in _pipes:
            read_end, _pipes[self] = os.pipe()
            with open(read_end, "rb") as pipe:
                subprocess.run(
                    ["/bin/sh", "-c", GUARD, "flashblocks-guard", own_python(), "-P", "-m", __name__],
                    env=with_absolute_paths(os.environ),  # it keeps the directory, for a user's recovery command
                    stdin=pipe,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                    check=False,
                )
        _send(_pipes[self], self._call)

    @property
    def armed_call(self) -> str:
        """The cleanup in a form that another process can pass to `run_call`, or "" if none is armed."""
        return self._call if self in _pipes else ""

    def run(self) -> None:
        """Run the cleanup now, if one is armed. If it raises an exception or is interrupted, the guard repeats it."""
        if (pipe := _pipes.pop(self, None)) is not None:
            try:
                run_call(self._call)
                _send(pipe, "")
            finally:
                os.close(pipe)

    def dismiss(self) -> None:
        """Forget the cleanup without running it."""
        if (pipe := _pipes.pop(self, None)) is not None:
            _send(pipe, "")
            os.close(pipe)


@contextmanager
def finally_run[**P](function: Callable[P, object], *arguments: P.args, **keywords: P.kwargs) -> Iterator[None]:
    """Run a cleanup at the end of the block, or else when this process ends."""
    undo = Undo()
    undo.arm(function, *arguments, **keywords)
    try:
        yield
    finally:
        undo.run()


def remove_paths(paths: list[str]) -> None:
    """Remove those of these files and directory trees that exist."""
    for path in map(Path, paths):
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def _send(pipe: int, line: str) -> None:
    with suppress(BrokenPipeError):  # somebody has killed the guard
        os.write(pipe, f"{line}\n".encode())


def run_call(line: str) -> None:
    """Run a cleanup that is given as `Undo.armed_call`."""
    module, name, arguments, keywords = json.loads(line)
    getattr(importlib.import_module(module), name)(*arguments, **keywords)


def _close_inherited_pipes() -> None:
    """Keep a forked child, as of `multiprocessing`, from delaying the cleanups or running them."""
    while _pipes:
        os.close(_pipes.popitem()[1])


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_close_inherited_pipes)

if __name__ == "__main__":
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):  # the cleanup's children would inherit SIG_IGN
        signal.signal(number, signal.SIG_DFL)
    run_call(sys.stdin.read())
