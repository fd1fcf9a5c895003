"""A power loss for code that writes real files: only what was passed to `os.fsync` or `os.fdatasync` survives."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from tests.raft.simulated_disk import SimulatedDisk


@contextmanager
def power_loss_at_exit(root: Path) -> Iterator[Callable[[], None]]:
    """Revert the files under `root` to their synced state when the block ends. Those that exist now count as synced.

    The block receives a function that stores all file names, which a file system may do at any time without a sync.
    """
    disks: dict[Path, SimulatedDisk] = {}

    def disk_of(directory: Path) -> SimulatedDisk:
        return disks.setdefault(directory, SimulatedDisk(directory))

    def sync(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_dir():
            disk_of(path).sync_names()
        else:
            disk_of(path.parent).sync_file(path)

    def store_names() -> None:
        for directory, _, _ in os.walk(root):
            disk_of(Path(directory)).sync_names()

    for path in filter(Path.is_file, root.rglob("*")):
        disk_of(path.parent).sync_file(path)
    store_names()
    try:
        with patch.multiple(os, fsync=sync, fdatasync=sync):
            yield store_names
        for directory, _, _ in os.walk(root):
            disk_of(Path(directory)).lose_power(kept=lambda: False)
    finally:
        for disk in disks.values():
            disk.close()
