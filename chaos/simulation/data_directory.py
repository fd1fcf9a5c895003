"""The data directory of a simulated component: real files that survive a kill, and only in part a power loss."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from flashblocks.actors.ingress.journal import OutboxJournal
from flashblocks.chaos.simulation.kernel import Override, Process, running_process
from flashblocks.execution.chain.database import DATABASE_FILE
from flashblocks.execution.chain.persistence import ChainPersistence

T = TypeVar("T")

SECTOR_BYTES: Final = 512


def _sync(descriptor: int) -> None:
    if (process := running_process()).alive:
        process.on_sync(descriptor)


DISK_OVERRIDES: Final[tuple[Override, ...]] = ((os, "fsync", _sync), (os, "fdatasync", _sync))


class DataDirectory:
    """A component's files, with a record of which names and contents have been synced.

    Directories always survive a power loss. So does LMDB's file, which its C library syncs unseen.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptors: dict[int, int] = {}  # by inode; they keep a deleted file readable, and its inode unused
        self._contents: dict[int, bytes] = {}  # by a file's inode
        self._names: dict[int, dict[str, int]] = {}  # by a directory's inode

    def open(self, process: Process, create: Callable[[], T]) -> T:
        """Make this the directory of a new process, and return the component that `create` makes in it."""
        process.on_sync = self.sync
        component = create()
        process.killing = partial(self.killing, component)
        return component

    def sync(self, descriptor: int) -> None:
        """Take the place of `os.fsync`, for a file or a directory."""
        path = _path_of(descriptor)
        inode = self._hold(path)
        if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self._contents[inode] = path.read_bytes()
            return
        self._names[inode] = {each.name: self._hold(each) for each in _files_in(path)}

    def _hold(self, path: Path) -> int:
        inode = path.stat().st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = os.open(path, os.O_RDONLY)
        return inode

    @contextmanager
    def killing(self, component: object) -> Iterator[None]:
        """Close a killed component's files, and undo what it writes meanwhile.

        A simulated kill still runs `finally` blocks and flushes buffers, which SIGKILL does not.
        """
        before = self._read_files()
        inodes = {path: self._hold(path) for path in before}
        yield
        _release_files(component)
        after = self._read_files()
        for path in after.keys() - before.keys():
            path.unlink()
        for path, content in before.items():
            if after.get(path) != content:
                path.write_bytes(content)
            if (inode := self._hold(path)) != inodes[path]:  # it was deleted or replaced
                self._move_record(inodes[path], inode)

    def _move_record(self, old_inode: int, new_inode: int) -> None:
        self._contents[new_inode] = self._contents.get(old_inode, b"")
        for names in self._names.values():
            names.update({name: new_inode for name, inode in names.items() if inode == old_inode})

    def _read_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for directory in self._directories() for path in _files_in(directory)}

    def _directories(self) -> list[Path]:
        return sorted(Path(directory) for directory, _, _ in os.walk(self.path))

    def lose_power(self, is_kept: Callable[[], bool]) -> None:
        """Revert to the synced state once the process is dead. `is_kept` decides on each unsynced write."""
        survivors = {}
        for directory in self._directories():
            current = {each.name: self._hold(each) for each in _files_in(directory)}
            names = current if is_kept() else self._names.get(directory.stat().st_ino, {})
            for name, inode in names.items():
                written = _path_of(self._descriptors[inode]).read_bytes()
                survivors[directory / name] = _after_power_loss(self._contents.get(inode, b""), written, is_kept)
            for name in current:
                (directory / name).unlink()
        self.close()
        for path, content in survivors.items():
            path.write_bytes(content)
            self._contents[self._hold(path)] = content
        for directory in self._directories():
            self._names[self._hold(directory)] = {each.name: self._hold(each) for each in _files_in(directory)}

    def erase(self) -> None:
        """Replace the disk with an empty one."""
        self.close()
        shutil.rmtree(self.path, ignore_errors=True)

    def close(self) -> None:
        """Forget what was synced, and close the descriptors."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._contents.clear()
        self._names.clear()


def _path_of(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}")


def _files_in(directory: Path) -> list[Path]:
    with os.scandir(directory) as entries:
        names = [each.name for each in entries if each.is_file() and not each.name.startswith(DATABASE_FILE)]
    return [directory / name for name in sorted(names)]


def _after_power_loss(synced: bytes, written: bytes, is_kept: Callable[[], bool]) -> bytes:
    """Return a file with any of its overwritten sectors, and with its appended ones up to the first that is lost."""
    if len(written) < len(synced):
        return written if is_kept() else synced
    content = bytearray(synced)
    for start in range(0, len(written), SECTOR_BYTES):
        sector = slice(start, start + SECTOR_BYTES)
        if content[sector] != written[sector] and len(content) >= start and is_kept():
            content[sector] = written[sector]
    return bytes(content)


def _release_files(component: object) -> None:
    """Close the files that are open among the attributes of a component and of its parts."""
    seen = {id(component)}
    parts = [component]
    while parts:
        for value in getattr(parts.pop(), "__dict__", {}).values():
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, ChainPersistence | OutboxJournal):
                value.close()
            elif hasattr(type(value), "release_files"):
                value.release_files()
            elif type(value).__module__.startswith("flashblocks.actors."):
                parts.append(value)
