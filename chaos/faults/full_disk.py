"""Full disk fault: fill a group's real, size-limited file system to the last byte, then free it again."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.chaos.faults.holds import Hold, hold_files
from flashblocks.chaos.faults.process import ACTORS, HANG_S, Fault, select_victims, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget

DISK_SIZE_MIB = 768
BALLAST_FILE = "ballast"
BALLAST_BLOCK_BYTES = 1 << 20
MOUNT_S_MAX = 10.0


class FullDisk(Fault):
    """Keep the file system that holds a group's data completely full for `hold_s`."""

    kind = "full disk"

    def __init__(self, target: DrillTarget, group: Group) -> None:
        self.victims = select_victims([group], ACTORS)
        self.hold_s = 2 * HANG_S
        self._target = target
        self._ballast = Path(target.endpoints().data_dir) / group.name / BALLAST_FILE
        self._free = Hold(target, "full-disk")

    async def inject(self) -> None:
        """Fill the disk with a ballast file. Raises DrillError if the group's directory is not a mount point."""
        await asyncio.to_thread(self._fill)

    def _fill(self) -> None:
        if not os.path.ismount(self._ballast.parent):
            raise DrillError(f"cannot fill {self._ballast.parent}: it is not a separate file system")
        with hold_files(self._free, self._ballast):
            fill_file_system(self._ballast)

    async def lift(self) -> None:
        """Delete the ballast in a thread: deletion is slow, and the event loop must keep reading subscriber streams."""
        await asyncio.to_thread(self.abandon)

    def abandon(self) -> None:
        """Delete the ballast file."""
        self._free.run()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the group's five actors are running, whether or not they were restarted, and in sync."""
        return await wait_until_restored(self._target, dict.fromkeys(self.victims, 0), run)


def fill_file_system(path: Path) -> None:
    """Write to `path` in ever smaller chunks until its file system is full."""
    size = BALLAST_BLOCK_BYTES
    with open(path, "ab", buffering=0) as file:
        while size:
            try:
                written = file.write(bytes(size))
            except OSError:
                written = 0
            if written < size:
                size //= 2


@contextlib.contextmanager
def mount_group_disks(data_dir: Path, groups: int) -> Iterator[None]:
    """Mount a small tmpfs on each group's data directory. Does nothing without permission to mount."""
    try:
        if os.geteuid() == 0:
            for group in range(groups):
                directory = data_dir / f"sequencer-{group}"
                directory.mkdir(parents=True, exist_ok=True)
                done = subprocess.run(
                    ["mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE_MIB}m,mode=0700", "flashblocks-drill", directory],
                    capture_output=True,
                    timeout=MOUNT_S_MAX,
                    check=False,
                )
                if done.returncode != 0:
                    break
        yield
    finally:
        unmount_group_disks(data_dir)


def unmount_group_disks(data_dir: Path) -> None:
    """Undo `mount_group_disks`."""
    for directory in filter(os.path.ismount, data_dir.glob("sequencer-*")):
        # Unmount lazily, because an exiting process may still have a file open.
        subprocess.run(["umount", "-l", directory], capture_output=True, timeout=MOUNT_S_MAX, check=False)


def full_disk_skip_reason(target: DrillTarget) -> str | None:
    """Return why the full disk fault cannot run on this cluster, or None if it can."""
    endpoints = target.endpoints()
    if os.path.ismount(Path(endpoints.data_dir) / endpoints.groups[0].name):
        return None
    return "the groups have no separate file systems; run the drill as root and let it start its own cluster"
