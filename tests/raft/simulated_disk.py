"""Simulate a power cut on a directory: only synced names and synced file contents are sure to survive."""

import os
from collections.abc import Callable
from pathlib import Path

SECTOR_BYTES = 512


class SimulatedDisk:
    """One member's real directory, with a record of which names and contents are durable."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._names: dict[str, int] = {}
        """A descriptor for each durable file name, which also keeps the inode from being reused."""
        self._durable: dict[int, bytes] = {}
        """Durable contents by inode."""

    def sync_names(self) -> None:
        """Record a directory sync, which makes new names, renames and removals durable."""
        self.close()
        files = [path for path in self._directory.iterdir() if path.is_file()]
        self._names = {path.name: os.open(path, os.O_RDONLY) for path in files}
        inodes = {os.fstat(descriptor).st_ino for descriptor in self._names.values()}
        self._durable = {inode: data for inode, data in self._durable.items() if inode in inodes}

    def sync_file(self, path: Path) -> None:
        """Record a file sync, which makes its contents durable but not necessarily its name."""
        self._durable[path.stat().st_ino] = path.read_bytes()

    def is_durable(self, *patterns: str) -> bool:
        """Return whether the files with these names would survive a power cut as they are."""
        paths = [path for pattern in patterns for path in self._directory.glob(pattern)]
        return all(self._durable.get(path.stat().st_ino) == path.read_bytes() for path in paths)

    def lose_power(self, kept: Callable[[], bool]) -> None:
        """Revert the directory to its durable state; `kept` decides whether each unsynced sector survives."""
        found = {}
        for name, descriptor in self._names.items():
            durable = self._durable.get(os.fstat(descriptor).st_ino, b"")
            written = Path(f"/proc/self/fd/{descriptor}")
            found[name] = _mix_sectors(durable, written.read_bytes(), kept)
        for path in self._directory.iterdir():
            if path.is_file():
                path.unlink()
        for name, data in found.items():
            path = self._directory / name
            path.write_bytes(data)
            self.sync_file(path)
        self.sync_names()

    def close(self) -> None:
        """Close the descriptors of the durable names."""
        for descriptor in self._names.values():
            os.close(descriptor)
        self._names = {}


def _mix_sectors(durable: bytes, written: bytes, kept: Callable[[], bool]) -> bytes:
    if len(durable) != len(written):
        return written if kept() else durable
    mixed = bytearray(durable)
    for start in range(0, len(durable), SECTOR_BYTES):
        sector = slice(start, start + SECTOR_BYTES)
        if durable[sector] != written[sector] and kept():
            mixed[sector] = written[sector]
    return bytes(mixed)
