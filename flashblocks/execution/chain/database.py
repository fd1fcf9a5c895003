"""The LMDB file of a chain: one ordered key space, in which the first byte of a key names its table.

LMDB has no checksums, so every value ends with a CRC-32 of its key and itself. A damaged key would make its row look
absent, so a search that finds nothing checks the rows around it. Any thread may read; one at a time writes. A write is
atomic, and cannot corrupt the file even on a power loss, which may only undo the last write.
"""

import errno
import mmap
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice, pairwise
from pathlib import Path
from typing import Final
from zlib import crc32

import lmdb

from flashblocks.execution.chain.store import StoreCorrupt, StoreError, store_error
from flashblocks.wire.mappings import NO_SHARED_MAPPINGS, lacks_shared_mappings

DATABASE_FILE = "state.mdb"
MAP_GROWTH_BYTES_MIN = 8 << 20  # the map stays close to the file's size, because address space may be limited
SCAN_PAGE_ROWS = 256
WRITE_ROWS_MAX = 512  # each row may dirty a page, and LMDB never frees the memory of its largest transaction
RELEASE_AFTER_READS = 64
LOW_DISK_BYTES = 1 << 20
NEIGHBOR_ROWS = 2  # on each side: a damaged pointer can repeat a valid row, which only its order gives away
LOCK_FILE_BYTES = 8 << 10
OPENING_HEADROOM_BYTES = 64 << 20  # far more than LMDB allocates besides the map

Row = tuple[bytes, bytes]

# The tables. Numbers in keys are big-endian, so that they sort.
GENESIS_ROOT: Final = b"G"  # only if the file began as an imported genesis state
MANIFEST: Final = b"M"
HISTORY_GAP: Final = b"S"  # only while the blocks that a state sync skipped are being downloaded
BLOCKS: Final = b"b"  # block hash → position in the block log
CANONICAL: Final = b"c"  # block number → block hash
CODE: Final = b"d"  # code hash → code
STALE_NODES: Final = b"g"  # version, chunk → the nodes that the version replaced
HELD_NODES: Final = b"h"  # retained version, version, chunk → replaced nodes that the retained version needs
RETAINED_BY_HASH: Final = b"k"  # block hash → checkpoint
LOGS: Final = b"l"  # address, block number
TRANSACTIONS: Final = b"t"  # transaction hash, block number
RETAINED: Final = b"v"  # version → checkpoint
ACCOUNT_NODES: Final = b"y"  # path, node hash → node
STORAGE_NODES: Final = b"z"  # hashed address, path, node hash → node

_CORRUPTION = (
    lmdb.CorruptedError, lmdb.InvalidError, lmdb.PageNotFoundError, lmdb.PanicError, lmdb.VersionMismatchError,
    lmdb.BadTxnError, lmdb.CursorFullError, lmdb.PageFullError, lmdb.IncompatibleError, lmdb.MapResizedError,
)  # fmt: skip


class OutOfAddressSpace(StoreError):
    """The process may not map the whole database."""


def number_key(number: int) -> bytes:
    """Encode a block number or a version for use in a key."""
    return number.to_bytes(8)


class Database:
    """An open LMDB file. Every method raises StoreError, or its subclasses StoreCorrupt and StoreFull."""

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        self.path = path
        self.damage: str | None = None
        """The first corruption that was found."""
        self.on_damage: Callable[[str], object] = lambda damage: None
        self._map_lock = threading.Lock()  # held by readers, because remapping invalidates their transactions
        self._write_lock = threading.Lock()
        self._reads = 0
        size = path.stat().st_size if path.exists() else 0
        self._map_bytes = _with_headroom(size)
        try:
            if not read_only:
                _allocate_lock_file(path)
            self._environment = lmdb.Environment(
                str(path),
                self._map_bytes,
                subdir=False,
                readonly=read_only,
                lock=not read_only,
                metasync=False,
                readahead=False,
                max_spare_txns=1,
                lib_version=0,
            )
        except OSError as error:
            raise store_error(path, error) from error
        except lmdb.Error as error:
            if isinstance(error, lmdb.MemoryError) and _can_map(self._map_bytes + OPENING_HEADROOM_BYTES):
                raise self.corrupt("its header names an impossible size") from error
            raise self._convert(error) from error
        if size and size < self._used_bytes():  # reading past the end of the file would kill the process
            self.close()
            raise self.corrupt("the file is truncated")

    def close(self) -> None:
        """Close the file. Idempotent."""
        with self._write_lock, self._map_lock:
            self._reads = 0
            self._environment.close()

    def corrupt(self, reason: str) -> StoreCorrupt:
        """Record that the file is damaged, and return the error to raise."""
        message = f"{self.path}: the database is damaged: {reason}"
        self.damage = self.damage or message
        self.on_damage(message)
        return StoreCorrupt(message)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        try:
            with self._map_lock, self._environment.begin() as transaction:
                self._reads += 1
                value = transaction.get(key)
                if value is None:
                    self._verify_neighbors(transaction, key)
        except lmdb.Error as error:
            raise self._convert(error) from error
        return None if value is None else self._verify(key, value)

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that exist."""
        try:
            with self._write_lock, self._environment.begin() as transaction:  # readers must not wait for so many
                self._reads += len(keys)
                found = [(key, transaction.get(key)) for key in keys]
        except lmdb.Error as error:
            raise self._convert(error) from error
        return {key: self._verify(key, value) for key, value in found if value is not None}

    def scan(self, prefix: bytes, start: bytes = b"", page_rows: int = SCAN_PAGE_ROWS) -> Iterator[Row]:
        """Yield the rows whose keys begin with `prefix`, from `prefix + start` on. Writes may happen in between."""
        position = prefix + start
        while True:
            rows: list[Row] = []
            try:
                with self._map_lock, self._environment.begin() as transaction:
                    self._reads += 1
                    cursor = transaction.cursor()
                    found = cursor.set_range(position)
                    while found and len(rows) < page_rows and cursor.key().startswith(prefix):
                        rows.append(cursor.item())
                        found = cursor.next()
                    self._verify_neighbors(transaction, position)
                    if 0 < len(rows) < page_rows:
                        self._verify_neighbors(transaction, rows[-1][0] + b"\0")
            except lmdb.Error as error:
                raise self._convert(error) from error
            for key, value in rows:
                yield key, self._verify(key, value)
            if len(rows) < page_rows:
                return
            position = rows[-1][0] + b"\0"

    def write(self, rows: Iterable[Row] = (), deleted: Sequence[bytes] = ()) -> None:
        """Delete keys and write rows in one transaction. This waits for the disk."""
        checked = sorted([(key, value + crc32(value, crc32(key)).to_bytes(4)) for key, value in rows])
        if not checked and not deleted:
            return
        try:
            with self._write_lock:
                self._environment.reader_check()  # a backup that was killed would keep old pages from being reused
                while not self._try_write(checked, deleted):
                    self._grow_map()
                self._reads += len(checked) + len(deleted)
                if self.path.stat().st_size < self._used_bytes():  # LMDB does not write trailing free pages
                    os.truncate(self.path, self._used_bytes())
        except lmdb.Error as error:
            raise self._convert(error) from error
        except OSError as error:
            raise store_error(self.path, error) from error

    def row_count(self) -> int:
        """Return the number of rows."""
        with self._map_lock:
            return self._environment.stat()["entries"]

    def release_pages(self) -> None:
        """Unmap the pages that were read. The kernel still caches them, but no longer counts them for this process."""
        if self._reads >= RELEASE_AFTER_READS and self._write_lock.acquire(blocking=False):
            try:
                with self._map_lock:
                    self._reads = 0
                    self._environment.set_mapsize(self._map_bytes)
            except lmdb.Error as error:
                raise self._convert(error) from error
            finally:
                self._write_lock.release()

    def _try_write(self, rows: Sequence[Row], deleted: Sequence[bytes]) -> bool:
        try:
            with self._environment.begin(write=True) as transaction:
                for key in deleted:
                    transaction.delete(key)
                cursor = transaction.cursor()
                is_at_end = bool(rows) and (not cursor.last() or cursor.key() < rows[0][0])
                cursor.putmulti(rows, append=is_at_end)  # appending fills pages completely
        except lmdb.MapFullError:
            return False
        return True

    def _grow_map(self) -> None:
        size = _with_headroom(self._map_bytes)
        if not _can_map(size - self._map_bytes):  # if LMDB itself fails to map the file, it cannot even read any more
            raise self._out_of_address_space()
        with self._map_lock:
            self._environment.set_mapsize(size)
            self._map_bytes = size

    def _used_bytes(self) -> int:
        return (self._environment.info()["last_pgno"] + 1) * self._environment.stat()["psize"]

    def _verify(self, key: bytes, checked: bytes) -> bytes:
        value = checked[:-4]
        if crc32(value, crc32(key)).to_bytes(4) != checked[-4:]:
            raise self.corrupt(f"row {key.hex()} does not match its checksum")
        return value

    def _verify_neighbors(self, transaction: lmdb.Transaction, key: bytes) -> None:
        """Check the rows around the place where a search for `key` ends. One of them is damaged if it misled it."""
        cursor = transaction.cursor()
        after = list(islice(cursor.iternext(), NEIGHBOR_ROWS)) if cursor.set_range(key) else []
        has_before = (cursor.set_range(key) and cursor.prev()) if after else cursor.last()
        before = list(islice(cursor.iterprev(), NEIGHBOR_ROWS))[::-1] if has_before else []
        rows = [(bytes(found), bytes(value)) for found, value in before + after]
        for row in rows:
            self._verify(*row)
        is_sorted = all(earlier[0] < later[0] for earlier, later in pairwise(rows))
        if not is_sorted or sum(found < key for found, _ in rows) != len(before):
            raise self.corrupt(f"the rows around {key.hex()} are out of order")

    def _out_of_address_space(self) -> StoreError:
        return OutOfAddressSpace(f"{self.path}: not enough address space to map it; raise the limit (ulimit -v)")

    def _convert(self, error: lmdb.Error) -> StoreError:
        if isinstance(error, _CORRUPTION):
            return self.corrupt(str(error))
        if isinstance(error, lmdb.MemoryError):
            return self._out_of_address_space()
        # LMDB reports a short write as an I/O error.
        if isinstance(error, lmdb.DiskError) or shutil.disk_usage(self.path.parent).free < LOW_DISK_BYTES:
            return store_error(self.path, OSError(errno.ENOSPC, ""))
        if lacks_shared_mappings(self.path.parent):
            return StoreError(f"{self.path}: {NO_SHARED_MAPPINGS}")
        return StoreError(f"{self.path}: {error}; check the disk")


class DatabaseSnapshot:
    """The current content of a database that another process keeps writing. The methods raise StoreError or OSError."""

    def __init__(self, path: Path) -> None:
        self.size_bytes = path.stat().st_size
        """An upper bound of what `write_to` writes."""
        self._path = path
        try:
            self._environment = lmdb.Environment(
                str(path), _with_headroom(self.size_bytes), subdir=False, readonly=True, lib_version=0
            )
            self._transaction = self._environment.begin()
        except lmdb.Error as error:
            raise StoreError(f"{path}: {error}") from error

    def write_to(self, file: int) -> None:
        """Write the content to a file descriptor, as a database without free pages."""
        try:
            self._environment.copyfd(file, compact=True, txn=self._transaction)
        except lmdb.Error as error:
            raise StoreError(f"{self._path}: {error}") from error

    def close(self) -> None:
        """Let the writer reuse the pages. Idempotent."""
        self._environment.close()


def delete_database(path: Path) -> None:
    """Delete a database with its lock file, which a backup that is still reading it must not share with a new one."""
    for each in (path, _lock_path(path)):
        each.unlink(missing_ok=True)


def _lock_path(path: Path) -> Path:
    return path.with_name(f"{path.name}-lock")


def _allocate_lock_file(path: Path) -> None:
    """Allocate LMDB's lock file. LMDB would map a sparse one, which kills the process if the disk is full."""
    lock = _lock_path(path)
    if not lock.exists() or lock.stat().st_size < LOCK_FILE_BYTES:
        lock.write_bytes(bytes(LOCK_FILE_BYTES))


def _can_map(size_bytes: int) -> bool:
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE, prot=0).close()
    except OSError:
        return False
    return True


def _with_headroom(size_bytes: int) -> int:
    return (size_bytes + max(MAP_GROWTH_BYTES_MIN, size_bytes // 4)) >> 20 << 20
