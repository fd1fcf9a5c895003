"""The data directory of a simulated component: real files that survive a kill, and only in part a power loss."""

import errno
import math
import os
import shutil
import stat
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Final, NoReturn

from flashblocks.actors.outbox.journal import OutboxJournal
from flashblocks.chaos.simulation.kernel import Override, Process, current_process, running_process
from flashblocks.execution.chain.database import DATABASE_FILE
from flashblocks.execution.chain.persistence import ChainPersistence

SECTOR_BYTES: Final = 512


_pwrite, _pwritev, _write, _fallocate, _statvfs = os.pwrite, os.pwritev, os.write, os.posix_fallocate, os.statvfs


def _own_disk() -> DataDirectory | None:
    process = current_process()
    disk: DataDirectory | None = process.disk if process is not None and process.alive else None
    return disk


def _fail(code: int) -> NoReturn:
    running_process().has_disk_error = True
    raise OSError(code, os.strerror(code))


def _sync(descriptor: int) -> None:
    if (disk := _own_disk()) is not None:
        running_process().blocked_s += disk.sync_s
        disk.sync(descriptor)


def _drop_cache(descriptor: int, *_: int) -> None:
    if (disk := _own_disk()) is not None:
        disk.drop_cache(descriptor)


def _check_space(descriptor: int, end: float) -> None:
    if (disk := _own_disk()) is not None and disk.is_full and end > os.fstat(descriptor).st_size:
        _fail(errno.ENOSPC)


def _checked_pwrite(descriptor: int, data: bytes, offset: int) -> int:
    _check_space(descriptor, offset + len(data))
    return _pwrite(descriptor, data, offset)


def _checked_pwritev(descriptor: int, parts: list[bytes], offset: int) -> int:
    _check_space(descriptor, offset + sum(map(len, parts)))
    return _pwritev(descriptor, parts, offset)


def _checked_write(descriptor: int, data: bytes) -> int:
    _check_space(descriptor, math.inf)  # it is only used to append
    return _write(descriptor, data)


def _checked_fallocate(descriptor: int, offset: int, length: int) -> None:
    _check_space(descriptor, offset + length)
    _fallocate(descriptor, offset, length)


def _free_space(path: Path) -> object:
    disk = _own_disk()
    return SimpleNamespace(f_bavail=0, f_frsize=1) if disk is not None and disk.is_full else _statvfs(path)


DISK_OVERRIDES: Final[tuple[Override, ...]] = (
    (os, "fsync", _sync),
    (os, "fdatasync", _sync),
    (os, "posix_fadvise", _drop_cache),
    (os, "pwrite", _checked_pwrite),
    (os, "pwritev", _checked_pwritev),
    (os, "write", _checked_write),
    (os, "posix_fallocate", _checked_fallocate),
    (os, "statvfs", _free_space),
)


class DataDirectory:
    """A component's files, with a record of which names and contents have been synced.

    Directories always survive a power loss. So does LMDB's file, which its C library writes and syncs unseen.

    A failed sync behaves as on Linux: the data stays readable, but no later sync writes it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._descriptors: dict[int, int] = {}  # by inode; they keep a deleted file readable, and its inode unused
        self._contents: dict[int, bytes] = {}  # by a file's inode
        self._names: dict[int, dict[str, int]] = {}  # by a directory's inode
        self._earlier_contents: dict[int, bytes] = {}  # before the last sync that changed them
        self._never_written: dict[int, bytes] = {}  # the contents at a failed sync
        self.is_replaced = False
        self.is_full = False
        self.fails_to_sync = False
        self.sync_s = 0.0
        self.power_losses = 0
        self.before_sync: Callable[[], None] | None = None
        self.is_damaged = False
        """Whether a sector has been damaged. The Raft node clears this once it has read all of its files."""

    def open[T](self, process: Process, create: Callable[[], T]) -> T:
        """Make this the directory of a new process, and return the component that `create` makes in it."""
        process.disk = self
        try:
            component = create()
        except Exception as error:  # a real process would exit, which closes the files of the unfinished component
            for frame, _ in traceback.walk_tb(error.__traceback__):
                _release_files(SimpleNamespace(**frame.f_locals))
            raise
        process.killing = partial(self.killing, component)
        return component

    def sync(self, descriptor: int) -> None:
        """Take the place of `os.fsync`, for a file or a directory."""
        if self.before_sync is not None:
            self.before_sync()
        path = _path_of(descriptor)
        inode = self._hold(path)
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self._names[inode] = {each.name: self._hold(each) for each in _files_in(path)}
            return
        if self.fails_to_sync or (self.is_full and inode not in self._contents):
            self._never_written[inode] = path.read_bytes()
            _fail(errno.EIO if self.fails_to_sync else errno.ENOSPC)
        if (content := self._writable_content(inode)) != self._contents.get(inode):
            self._earlier_contents[inode] = self._contents.get(inode, b"")
            self._contents[inode] = content

    def _writable_content(self, inode: int) -> bytes:
        """Return what a file has on disk once the kernel has written all that it takes for unwritten."""
        content = _path_of(self._descriptors[inode]).read_bytes()
        if (lost := self._never_written.get(inode)) is None:
            return content
        synced = self._contents.get(inode, b"").ljust(len(content), b"\0")[: len(content)]
        sectors = (slice(start, start + SECTOR_BYTES) for start in range(0, len(content), SECTOR_BYTES))
        return b"".join(synced[each] if content[each] == lost[each] else content[each] for each in sectors)

    def drop_cache(self, descriptor: int) -> None:
        """Take the place of `os.posix_fadvise`: what a failed sync has not written is no longer readable."""
        path = _path_of(descriptor)
        if (inode := self._hold(path)) in self._never_written:
            path.write_bytes(self._writable_content(inode))
            del self._never_written[inode]

    def is_on_disk(self, path: Path) -> bool:
        """Return whether a file's whole content has been synced."""
        return self._contents.get(path.stat().st_ino) == path.read_bytes()

    def damage_sector(self, path: Path, random: Random) -> None:
        """Zero, change or revert a written sector of a dead process's file, or cut the file off there."""
        earlier = self._earlier_contents.get(path.stat().st_ino, b"")
        self.lose_power(lambda: True)  # the kernel has written everything by the time that a disk decays
        content = bytearray(path.read_bytes())
        if not (used := len(content.rstrip(b"\0"))):
            return
        offset = random.choice((random.randrange(used), used - 1))
        start = offset - offset % SECTOR_BYTES
        sector = slice(start, start + SECTOR_BYTES)
        match random.randrange(4):
            case 0:
                content[sector] = bytes(len(content[sector]))
            case 1:
                content[offset] ^= 1 << random.randrange(8)
            case 2:
                content[sector] = earlier.ljust(len(content), b"\0")[: len(content)][sector]
            case _:
                del content[start:]
        path.write_bytes(content)
        self._contents[self._hold(path)] = bytes(content)
        self.is_damaged = True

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
        self.power_losses += 1
        survivors = {}
        for directory in self._directories():
            current = {each.name: self._hold(each) for each in _files_in(directory)}
            names = current if is_kept() else self._names.get(directory.stat().st_ino, {})
            for name, inode in names.items():
                written = self._writable_content(inode)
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
        self.is_replaced = True
        self.close()
        shutil.rmtree(self.path, ignore_errors=True)

    def close(self) -> None:
        """Forget what was synced, and close the descriptors."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._contents.clear()
        self._names.clear()
        self._earlier_contents.clear()
        self._never_written.clear()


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
