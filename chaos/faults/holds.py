"""Effects that overlapping faults share, such as a stopped process. An effect lasts until its last fault ends.

The faults may belong to different processes, such as a test and the live page. Each fault therefore lists its effects
in a file of the cluster's run directory, its hold.
"""

import json
import os
import pkgutil
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.reaper import identify_process, is_running
from flashblocks.actors.cluster.undo import Undo, remove_paths
from flashblocks.chaos.directory_lock import lock_directory
from flashblocks.chaos.target import DrillTarget
from flashblocks.wire.durable import write_file

Effects = Mapping[str, float]
"""The size of each effect, such as a clock's offset, by name. An effect without a size has 1."""


class Hold(Undo):
    """One fault's share of some effects, which `run` releases. Holds of the same `kind` have one lock."""

    def __init__(self, target: DrillTarget, kind: str) -> None:
        super().__init__()
        self._path = _directory(target, kind) / f"{identify_process(os.getpid())}-{secrets.token_hex(4)}.json"

    @contextmanager
    def take(self, effects: Effects, restore: Callable[..., None], *arguments: Any) -> Iterator[Effects]:
        """Replace this hold's effects, and yield the sum of all holds. Apply the effects inside the block.

        The release calls ``restore(remaining, *arguments)``, which must undo the effects that are not in `remaining`.
        `Undo.arm` has the other rules for that function.
        """
        self.arm(_release, str(self._path), f"{restore.__module__}:{restore.__name__}", arguments)
        with _lock(self._path.parent):
            write_file(self._path, json.dumps(effects).encode(), durable=False)
            yield _sum_holds(self._path.parent)


def read_effects(target: DrillTarget, kind: str) -> Effects:
    """Return the sum of all holds of a kind."""
    if not (directory := _directory(target, kind)).exists():
        return {}
    with _lock(directory):
        return _sum_holds(directory)


def _directory(target: DrillTarget, kind: str) -> Path:
    return target.endpoints_path.absolute().with_name(f"holds-{kind}")


@contextmanager
def hold_files(hold: Hold, *paths: Path) -> Iterator[None]:
    """Have the last of their holds remove these files. Create them inside the block."""
    names = list(map(str, paths))
    with hold.take(dict.fromkeys(names, 1), _remove_files, names):
        yield


def _remove_files(remaining: Effects, paths: list[str]) -> None:
    remove_paths([path for path in paths if path not in remaining])


def _release(path: str, restore: str, arguments: Sequence[Any]) -> None:
    hold = Path(path)
    with _lock(hold.parent):
        hold.unlink(missing_ok=True)
        pkgutil.resolve_name(restore)(_sum_holds(hold.parent), *arguments)


@contextmanager
def _lock(directory: Path) -> Iterator[None]:
    with ExitStack() as stack:
        with suppress(FileNotFoundError):  # the cluster has stopped
            directory.mkdir(exist_ok=True)
            stack.enter_context(lock_directory(directory))
        yield


def _sum_holds(directory: Path) -> Effects:
    """Add up the holds of running processes. A process that has exited may have lost its guard too."""
    total: dict[str, float] = {}
    for hold in directory.glob("*.json"):
        if is_running(hold.name.partition("-")[0]):
            for name, size in json.loads(hold.read_bytes()).items():
                total[name] = total.get(name, 0) + size
    return total
