"""Run the user's `--fault` and `--recover` commands so that nothing that happens to the terminal reaches them."""

import asyncio
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from flashblocks.actors.cluster.reaper import identify_process, is_running, signal_process

RELAY_S: Final = 0.05
TERMINATE_S_MAX: Final = 3.0


class ShellCommand:
    """A running shell command whose output goes to `show`, line by line.

    It has a session of its own, so that it gets no signal from the terminal. It writes to a file, because a write to a
    pipe without a reader would end it, and also any server that it has started.

    Args:
        before_start: Called with the shell's pid. The command never starts if this process dies before that returns.
    """

    def __init__(
        self, command: str, show: Callable[[str], None], before_start: Callable[[int], None] = lambda pid: None
    ) -> None:
        self._show = show
        self._output = tempfile.TemporaryFile("a+b")  # noqa: SIM115 (`wait` closes it)
        self._offset = 0
        self._process = subprocess.Popen(
            f"read -r _ || exit; exec </dev/null; {command}",
            shell=True,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=self._output,
            start_new_session=True,
        )
        self.pid = self._process.pid
        assert self._process.stdin is not None
        with self._process.stdin as gate:
            before_start(self.pid)
            with suppress(BrokenPipeError):  # the command has a syntax error
                gate.write(b"\n")

    async def wait(self) -> int:
        """Return the exit status. A cancellation leaves the command running."""
        while (status := self._process.poll()) is None:
            self._relay(whole_lines=True)
            await asyncio.sleep(RELAY_S)
        self._relay(whole_lines=False)
        self._output.close()
        return status

    async def terminate(self) -> None:
        """End the command and its children, if it still runs."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            if self._process.returncode is None:
                signal_process(identify_process(self.pid), number, with_group=True)  # may fail, as under sudo
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.wait(), TERMINATE_S_MAX)

    def _relay(self, *, whole_lines: bool) -> None:
        descriptor = self._output.fileno()
        text = os.pread(descriptor, max(0, os.fstat(descriptor).st_size - self._offset), self._offset)
        text = text[: text.rfind(b"\n") + 1] if whole_lines else text
        self._offset += len(text)
        for line in text.decode(errors="replace").splitlines():
            self._show(line)


def recover_after_exit(command: str, fault: str) -> None:
    """Run the `--recover` command of an audit that was killed, after ending its `--fault` command.

    Args:
        fault: The `identify_process` of the `--fault` command.
    """
    if fault and signal_process(fault, signal.SIGTERM, with_group=True):
        deadline = time.monotonic() + TERMINATE_S_MAX
        while is_running(fault) and time.monotonic() < deadline:
            time.sleep(RELAY_S)
        if is_running(fault):
            signal_process(fault, signal.SIGKILL, with_group=True)
    subprocess.run(command, shell=True, stdin=subprocess.DEVNULL, check=False)
