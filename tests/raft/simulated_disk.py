"""What a power cut leaves of a directory: the names that were synced, and of each file what was synced."""

import os
from collections.abc import Callable
from pathlib import Path

SECTOR_BYTES = 512


class SimulatedDisk:
    """One member's directory, whose files are written for real; what of it is safe is remembered here."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._names: dict[str, int] = {}
        """Names that are safe → a descriptor of their file, which also keeps its inode from being used again."""
        self._durable: dict[int, bytes] = {}
        """Inode → contents."""

    def sync_names(self) -> None:
        """The directory was synced: new names, renames and removals are safe."""
        self.close()
        files = [path for path in self._directory.iterdir() if path.is_file()]
        self._names = {path.name: os.open(path, os.O_RDONLY) for path in files}
        inodes = {os.fstat(descriptor).st_ino for descriptor in self._names.values()}
        self._durable = {inode: data for inode, data in self._durable.items() if inode in inodes}

    def sync_file(self, path: Path) -> None:
        """A file was synced: its contents are safe, its name may not be."""
        self._durable[path.stat().st_ino] = path.read_bytes()

    def lose_power(self, kept: Callable[[], bool]) -> None:
        """Put the directory back to what is safe; each sector written since is `kept` or not."""
        found = {}
        for name, descriptor in self._names.items():
            durable, written = self._durable.get(os.fstat(descriptor).st_ino, b""), Path(f"/proc/self/fd/{descriptor}")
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
        """Forget the names."""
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
