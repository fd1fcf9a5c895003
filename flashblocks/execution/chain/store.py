"""The block log: an append-only file of blocks with their state diffs, split into segments.

Records are atomic across crashes: each carries its length and a CRC-32, and reopening truncates the log at the first
record that fails the check. If that record was synced, the truncation is reported as a loss, which peers make up for.
Writing a block costs one `write`; nothing is rewritten in place. Unlike the sans-I/O code around it, this module does
disk I/O. It knows nothing of consensus: blocks and receipts are bytes.

    <directory>/LOCK                 held with flock(2) while the store is open
    <directory>/FORMAT               the data format; absent before format 4
    <directory>/SYNCED               how far the log was synced
    <directory>/blocks-00000000.log  magic, then records; a new segment starts when one is full
    <directory>/segment.damaged      a copy of the last segment that lost synced records
"""

import errno
import fcntl
import os
import shutil
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from flashblocks.execution.chain.sync_mark import SyncMark
from flashblocks.execution.state.world import StateDiff
from flashblocks.wire.durable import write_file

DATA_FORMAT = 4
FORMAT_FILE = "FORMAT"
SYNC_MARK_FILE = "SYNCED"
DAMAGED_SEGMENT_FILE = "segment.damaged"
SEGMENT_PATTERN = "blocks-" + "[0-9]" * 8 + ".log"
SEGMENT_MAGIC = b"FBCHAIN2"
SEGMENT_SIZE_BYTES_MAX = 64 << 20
RECORD_SIZE_BYTES_MAX = 256 << 20  # far above any block; a larger length on disk means corruption
COMPRESSION_LEVEL = 1  # receipts and diffs shrink to a third; higher levels cost more than they save

KIND_BLOCK = 1
KIND_FORKCHOICE = 2
KIND_DELTA_BLOCK = 3  # a block compressed with an earlier block as the zlib dictionary
KIND_HEAD = 4  # an empty forkchoice: the last block written is the head; safe and finalized are unchanged

DELTA_RUN_BLOCKS_MAX = 64
"""Consecutive blocks that depend on one self-contained block. Blocks without user transactions shrink to a third."""
DELTA_DEPTH_MAX = 8  # base blocks that must be decompressed to read one block
DELTA_BASE_BYTES_MAX = 32 << 10  # the size of zlib's window

_FRAME = struct.Struct(">IIB")  # payload length in bytes, CRC-32 over kind and payload, kind
_BLOCK_KEY = struct.Struct(">Q32s32s")  # number, hash, parent hash: allows indexing old segments without decoding
_POSITION = struct.Struct(">Q")
_OFFSET_BITS = 40  # a position is a segment number followed by an offset

Progress = Callable[[str, int, int], None]
"""Receives the name of a task, how much of it is done, and its total. It is called often."""


class StoreError(Exception):
    """A chain store operation failed. The message names the path and the cause."""


class StoreFull(StoreError):
    """The disk is full. The record was not written; all earlier records are intact."""


class StoreLocked(StoreError):
    """Another process has this directory open."""


class StoreCorrupt(StoreError):
    """Stored data is corrupt, for example a complete record that no longer matches its checksum."""


class StoredBlock(msgspec.Struct, frozen=True, array_like=True):
    """One executed block as stored: the block's RLP, its encoded receipts and its state diff."""

    number: int
    hash: bytes
    parent_hash: bytes
    block: bytes
    receipts: tuple[bytes, ...]
    diff: StateDiff


class StoredForkchoice(msgspec.Struct, frozen=True, array_like=True):
    """The head, safe and finalized block hashes as last set by forkchoice."""

    head: bytes
    safe: bytes
    finalized: bytes


Record = StoredBlock | StoredForkchoice
NO_FORKCHOICE = StoredForkchoice(b"", bytes(32), bytes(32))


class BlockKey(NamedTuple):
    """The start of a block's record, which can be read without decoding the block."""

    number: int
    hash: bytes
    parent_hash: bytes


class ChainStore:
    """The block log of one execution client. One thread appends; others may read, sync and delete old segments."""

    def __init__(self, directory: Path, *, segment_size_bytes_max: int = SEGMENT_SIZE_BYTES_MAX) -> None:
        """Open or create the log. Call `truncate_torn_tail` before appending.

        Raises:
            StoreError: If the log is locked, corrupt or of a newer format, or if the disk fails.
        """
        self.directory = directory
        self.dropped_bytes = 0  # torn or corrupt bytes truncated from the end of the log at opening
        self.loss: str | None = None  # where synced records were found missing at opening
        self.damage: str | None = None  # the last corrupt record that was read
        self.on_damage: Callable[[str], object] = lambda damage: None
        self.sync_error: StoreError | None = None  # once it is set, the log must be opened again
        self.segment_size_bytes_max = segment_size_bytes_max
        self._files: dict[int, int] = {}  # segment number → file descriptor
        self._segment = -1  # the last segment
        self._synced_segment = -1
        """Earlier segments, and this one's directory entry, are flushed. After a kill, none is known to be."""
        self._end = 0
        self._delta_bases: list[tuple[int, bytes]] = []  # (position, content) since the last self-contained block
        self._content_cache: dict[int, bytes] = {}  # decompressed content of recently read blocks, by position
        self._last_block = b""  # hash of the last block written
        self._forkchoice: StoredForkchoice | None = None  # the last forkchoice written in full
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise store_error(directory, error) from error
        self._lock = _lock(directory / "LOCK")
        self._sync_mark = SyncMark(directory / SYNC_MARK_FILE)
        try:
            check_format(directory / FORMAT_FILE)
            self._open_segments()
        except BaseException as error:
            self.close()
            if isinstance(error, OSError):
                raise store_error(directory, error) from error
            raise

    def close(self) -> None:
        """Release the files and the lock; idempotent."""
        while self._files:
            os.close(self._files.popitem()[1])
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    @property
    def start(self) -> int:
        """The position of the first segment. It is 0 unless the log was pruned."""
        return min(self._files) << _OFFSET_BITS

    @property
    def end(self) -> int:
        """The position after the last record."""
        return self._segment << _OFFSET_BITS | self._end

    def size_before(self, position: int) -> int:
        """Return the size of the log before a position, in bytes."""
        segment, offset = _split(position)
        return offset + sum(os.fstat(file).st_size for number, file in list(self._files.items()) if number < segment)

    def mark(self) -> int:
        """Return the end of the log, as a position from which `records_from` can continue."""
        self._last_block = b""
        return self.end

    def append_block(self, block: StoredBlock) -> int:
        """Append a block and return its position. Raises StoreFull or StoreError."""
        key = _BLOCK_KEY.pack(block.number, block.hash, block.parent_hash)
        content = _encode_content(block)
        base = self._next_delta_base()
        if base is None:
            position = self._append(KIND_BLOCK, key + zlib.compress(content, COMPRESSION_LEVEL))
            self._delta_bases = []
        else:
            packed = zlib.compressobj(COMPRESSION_LEVEL, zdict=base[1])
            payload = key + _POSITION.pack(base[0]) + packed.compress(content) + packed.flush()
            position = self._append(KIND_DELTA_BLOCK, payload)
        self._last_block = block.hash
        if len(content) <= DELTA_BASE_BYTES_MAX:
            self._delta_bases.append((position, content))
        else:
            self._delta_bases = []  # otherwise a run of large blocks would never end, and could not be pruned
        return position

    def _next_delta_base(self) -> tuple[int, bytes] | None:
        """Return the position and content of the next block's delta base, or None to start a new run.

        The base is the previous block, or the run's first block every `DELTA_DEPTH_MAX` blocks.
        """
        bases = self._delta_bases
        if not bases or len(bases) >= DELTA_RUN_BLOCKS_MAX:
            return None
        return bases[-1 if len(bases) % DELTA_DEPTH_MAX else 0]

    def append_forkchoice(self, forkchoice: StoredForkchoice) -> None:
        """Append the current forkchoice state. Raises StoreFull or StoreError."""
        if self._forkchoice is not None and forkchoice == _with_head(self._forkchoice, self._last_block):
            self._append(KIND_HEAD, b"")
            return
        self._append(KIND_FORKCHOICE, msgspec.msgpack.encode(forkchoice))
        self._forkchoice = forkchoice

    def read_block(self, position: int) -> StoredBlock:
        """Return the block at a position. Raises StoreCorrupt."""
        record, _ = self._read(position)
        if not isinstance(record, StoredBlock):
            raise self._corrupt(position)
        return record

    def read_key(self, position: int) -> BlockKey:
        """Return the number, hash and parent hash of the block at a position. Raises StoreCorrupt."""
        kind, payload, _ = self._read_frame(position)
        if kind not in (KIND_BLOCK, KIND_DELTA_BLOCK):
            raise self._corrupt(position)
        return BlockKey(*_BLOCK_KEY.unpack_from(payload))

    def is_self_contained(self, position: int) -> bool:
        """Return whether the record at a position is a block, and the log can be read from there without the rest."""
        return self._read_frame(position)[0] == KIND_BLOCK

    def records_from(
        self, position: int = 0, forkchoice: StoredForkchoice = NO_FORKCHOICE
    ) -> Iterator[tuple[int, Record]]:
        """Yield (position, record) from a block's position or a `mark` to the end. Raises StoreCorrupt.

        Args:
            forkchoice: The forkchoice state at `position`.
        """
        first, offset = _split(position)
        last_block = b""
        for segment in range(first, self._segment + 1):
            offset = max(offset, len(SEGMENT_MAGIC))
            size = os.fstat(self._file(segment)).st_size
            while offset < size:
                position = segment << _OFFSET_BITS | offset
                record, offset = self._read(position)
                if isinstance(record, StoredBlock):
                    last_block = record.hash
                else:
                    record = forkchoice = record or _with_head(forkchoice, last_block)
                yield position, record
            offset = 0

    def sync(self) -> None:
        """Flush the log to disk so that it survives a power loss. Raises StoreError.

        Written data survives a killed process without this. A failure is final: Linux discards the writes, and would
        report success the next time.
        """
        if self.sync_error is not None:
            raise self.sync_error
        end = self.end
        last = _split(end)[0]
        try:
            for segment, file in list(self._files.items()):
                if segment >= self._synced_segment:
                    os.fdatasync(file)
            if last != self._synced_segment:
                sync_path(self.directory)
        except OSError as error:
            self.sync_error = StoreError(
                f"{self.directory}: failed to flush the block log: {error.strerror}; check the disk. "
                "The next start keeps the blocks that reached it"
            )
            for file in list(self._files.values()):
                with suppress(OSError):  # so that the next opening reads the disk, not the cache
                    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            raise self.sync_error from error
        self._synced_segment = last
        self._sync_mark.write(max(end, self._sync_mark.position))

    def truncate_torn_tail(self, position: int = 0) -> None:
        """Check the records from `position` on, and truncate the log at the first bad one. Set `loss` if it was synced.

        Only the last segment is truncated, or the last two if `position` is in them: release 0.2.0 could tear both.

        Raises:
            StoreCorrupt: If the log ends before `position`.
        """
        if position > self.end:
            raise StoreCorrupt(f"{self.directory}: the block log has lost records that were already indexed")
        first = self._segment - 1 if position else self._segment
        first, offset = _split(max(position, max(first, 0) << _OFFSET_BITS))
        for segment in range(first, self._segment + 1):
            file = self._file(segment)
            size = os.fstat(file).st_size
            offset = max(offset, len(SEGMENT_MAGIC))
            while offset < size and (found := read_frame(file, offset, size)) is not None:
                offset = found[2]
            if offset < size:
                self.dropped_bytes = self.size_before(self.end) - self.size_before(segment << _OFFSET_BITS | offset)
                self._check_for_loss(segment << _OFFSET_BITS | offset)
                if segment != self._segment:
                    self._delete_segment(self._segment)
                os.ftruncate(file, offset)
                self._segment = segment
                self._end = offset
                return
            offset = 0
        self._check_for_loss(self.end)

    def _check_for_loss(self, end: int) -> None:
        if end < self._sync_mark.position:
            segment, offset = _split(end)
            path = self.directory / _segment_name(segment)
            self.loss = f"{path}: the records from byte {offset} on were synced, but are damaged or missing"
            with suppress(OSError):
                shutil.copyfile(path, self.directory / DAMAGED_SEGMENT_FILE)
            self._sync_mark.write(end)

    def delete_before(self, position: int) -> None:
        """Delete the segments that end before a position. Raises StoreError."""
        for segment in range(min(self._files), _split(position)[0]):
            self._delete_segment(segment)

    def write_format(self) -> None:
        """Mark the directory as having this release's data format. Raises StoreFull or StoreError."""
        path = self.directory / FORMAT_FILE
        if check_format(path) != DATA_FORMAT:
            try:
                write_file(path, f"{DATA_FORMAT}\n".encode())
            except OSError as error:
                raise store_error(path, error) from error

    def _delete_segment(self, segment: int) -> None:
        try:
            (self.directory / _segment_name(segment)).unlink()
        except OSError as error:
            raise store_error(self.directory, error) from error
        os.close(self._files.pop(segment))

    def _open_segments(self) -> None:
        paths = sorted(self.directory.glob(SEGMENT_PATTERN))
        if not paths:
            self._start_segment()
            return
        for segment, path in enumerate(paths, int(paths[0].stem.removeprefix("blocks-"))):
            if path.name != _segment_name(segment):
                raise StoreCorrupt(f"{self.directory}: segment {_segment_name(segment)} is missing")
            file = self._files[segment] = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            self._segment = segment
            self._end = os.fstat(file).st_size
            if (magic := os.pread(file, len(SEGMENT_MAGIC), 0)) != SEGMENT_MAGIC:
                if path != paths[-1] or (self._end > len(SEGMENT_MAGIC) and any(magic)):
                    raise StoreCorrupt(f"{path}: not a chain log")
                # The process died just after creating the file, or its first sector never reached the disk.
                self._end = max(self._end, _write_at(file, SEGMENT_MAGIC, 0))

    def _start_segment(self) -> None:
        path = self.directory / _segment_name(self._segment + 1)
        try:
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644)
        except OSError as error:
            raise store_error(path, error) from error
        try:
            _write_at(file, SEGMENT_MAGIC, 0)
        except OSError as error:
            os.close(file)
            path.unlink(missing_ok=True)
            raise store_error(path, error) from error
        self._files[self._segment + 1] = file
        self._end = len(SEGMENT_MAGIC)
        self._segment += 1

    def _append(self, kind: int, payload: bytes) -> int:
        if not self._files:
            raise StoreError(f"{self.directory}: the store is closed")
        if self._end >= self.segment_size_bytes_max:
            self.sync()  # so that a power loss can tear only the last segment
            self._start_segment()
        position = self.end
        file = self._files[self._segment]
        try:
            self._end = _write_at(file, frame_record(kind, payload), self._end)
        except OSError as error:
            with suppress(OSError):  # the next opening detects the torn record by its checksum
                os.ftruncate(file, self._end)
            raise store_error(self.directory, error) from error
        return position

    def _file(self, segment: int) -> int:
        file = self._files.get(segment)
        if file is None:
            if self._lock is None:
                raise StoreError(f"{self.directory}: the store is closed")
            raise StoreCorrupt(f"{self.directory}: segment {_segment_name(segment)} is missing")
        return file

    def _corrupt(self, position: int) -> StoreCorrupt:
        segment, offset = _split(position)
        self.damage = f"{self.directory / _segment_name(segment)}: corrupt record at byte {offset}"
        self.on_damage(self.damage)
        return StoreCorrupt(self.damage)

    def _read_frame(self, position: int) -> tuple[int, bytes, int]:
        segment, offset = _split(position)
        file = self._file(segment)
        try:
            found = read_frame(file, offset, 1 << _OFFSET_BITS)
        except OSError as error:
            raise store_error(self.directory, error) from error
        if found is None:
            raise self._corrupt(position)
        return found

    def _read(self, position: int) -> tuple[Record | None, int]:
        """Return the record at `position` (None for KIND_HEAD) and the offset of the next record."""
        kind, payload, next_offset = self._read_frame(position)
        if kind in (KIND_FORKCHOICE, KIND_HEAD):
            return None if kind == KIND_HEAD else _decode_forkchoice(payload), next_offset
        return _decode_block(payload, self._content_at(position, kind, payload)), next_offset

    def _content_at(self, position: int, kind: int, payload: bytes) -> bytes:
        """Return the decompressed content of a block record, without its key."""
        known = self._content_cache.get(position)
        if known is None:
            known = _decompress(
                payload, self._delta_base_content(position, payload) if kind == KIND_DELTA_BLOCK else None
            )
            if len(known) <= DELTA_BASE_BYTES_MAX:
                self._content_cache = {**dict(list(self._content_cache.items())[-DELTA_DEPTH_MAX:]), position: known}
        return known

    def _delta_base_content(self, position: int, payload: bytes) -> bytes:
        """Return the content of the earlier block that this record uses as its delta base."""
        try:
            (earlier,) = _POSITION.unpack_from(payload, _BLOCK_KEY.size)
        except struct.error as error:
            raise StoreCorrupt(f"{self.directory}: a record is too short: {error}") from error
        if earlier >= position:
            raise StoreCorrupt(f"{self.directory}: a block record names a later record as its delta base")
        found = self._read_frame(earlier)
        if found[0] not in (KIND_BLOCK, KIND_DELTA_BLOCK):
            raise StoreCorrupt(f"{self.directory}: the delta base of a block record is corrupt or not a block")
        return self._content_at(earlier, found[0], found[1])


def frame_record(kind: int, payload: bytes) -> bytes:
    """Encode a record for disk: length, CRC-32, kind and payload."""
    return _FRAME.pack(len(payload), zlib.crc32(payload, kind), kind) + payload


def read_frame(file: int, offset: int, size: int) -> tuple[int, bytes, int] | None:
    """Read the record at `offset`: its kind, its payload and the next offset. Return None if torn or corrupt."""
    head = os.pread(file, _FRAME.size, offset)
    if len(head) < _FRAME.size:
        return None
    length, checksum, kind = _FRAME.unpack(head)
    next_offset = offset + _FRAME.size + length
    if not kind or length > RECORD_SIZE_BYTES_MAX or next_offset > size:  # zeros would pass the checksum
        return None
    payload = os.pread(file, length, offset + _FRAME.size)
    if len(payload) < length or zlib.crc32(payload, kind) != checksum:
        return None
    return kind, payload, next_offset


def scan_segment(path: Path, offset: int) -> Iterator[tuple[int, BlockKey | StoredForkchoice | None]]:
    """Read a segment of a log that is not open, from a record's offset up to the first bad record. Raises OSError.

    Yields:
        The offset after each record, with its block's key, its forkchoice, or None for KIND_HEAD.
    """
    size = path.stat().st_size
    with path.open("rb") as file:
        while (frame := read_frame(file.fileno(), offset, size)) is not None:
            kind, payload, offset = frame
            if kind in (KIND_FORKCHOICE, KIND_HEAD):
                yield offset, None if kind == KIND_HEAD else _decode_forkchoice(payload)
            elif len(payload) >= _BLOCK_KEY.size:
                yield offset, BlockKey(*_BLOCK_KEY.unpack_from(payload))


def position_in(segment: Path, offset: int) -> int:
    """Return the position in the log of an offset in one of its segments."""
    return int(segment.stem.removeprefix("blocks-")) << _OFFSET_BITS | offset


def sync_path(path: Path) -> None:
    """Flush a file, or the entries of a directory, to disk. Raises OSError."""
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(file)
    finally:
        os.close(file)


def check_format(path: Path) -> int | None:
    """Return the format that a marker file names, if any. Raises StoreError if it is too new."""
    text = path.read_bytes().strip() if path.exists() else b""
    found = int(text) if text.isdigit() else None
    if found is not None and found > DATA_FORMAT:
        raise StoreError(
            f"{path.parent}: has data format {found}, but this release reads formats up to {DATA_FORMAT}; "
            "upgrade flashblocks, or use another data directory"
        )
    return found


def _split(position: int) -> tuple[int, int]:
    return position >> _OFFSET_BITS, position & ((1 << _OFFSET_BITS) - 1)


def _encode_content(block: StoredBlock) -> bytes:
    return msgspec.msgpack.encode((block.block, block.receipts, block.diff))


def _with_head(forkchoice: StoredForkchoice, head: bytes) -> StoredForkchoice:
    return msgspec.structs.replace(forkchoice, head=head)


def _decode_forkchoice(payload: bytes) -> StoredForkchoice:
    try:
        return msgspec.msgpack.decode(payload, type=StoredForkchoice)
    except msgspec.DecodeError as error:
        raise StoreCorrupt(f"chain log: cannot decode a forkchoice record with a valid checksum: {error}") from error


def _decompress(payload: bytes, base: bytes | None) -> bytes:
    begin = _BLOCK_KEY.size + (0 if base is None else _POSITION.size)
    unpacked = zlib.decompressobj() if base is None else zlib.decompressobj(zdict=base)
    try:
        return unpacked.decompress(memoryview(payload)[begin:]) + unpacked.flush()
    except zlib.error as error:
        raise StoreCorrupt(f"chain log: cannot decompress a block record with a valid checksum: {error}") from error


def _decode_block(payload: bytes, content: bytes) -> StoredBlock:
    try:
        number, block_hash, parent_hash = _BLOCK_KEY.unpack_from(payload)
        block, receipts, diff = msgspec.msgpack.decode(content, type=tuple[bytes, tuple[bytes, ...], StateDiff])
    except (msgspec.DecodeError, struct.error) as error:
        raise StoreCorrupt(f"chain log: cannot decode a block record with a valid checksum: {error}") from error
    return StoredBlock(number, block_hash, parent_hash, block, receipts, diff)


def _write_at(file: int, data: bytes, offset: int) -> int:
    """Write all of `data` and return the end offset. Raises OSError, also for a short write on a full disk."""
    view = memoryview(data)
    while view:
        written = os.pwrite(file, view, offset)
        if written == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        offset += written
        view = view[written:]
    return offset


def store_error(path: Path, error: OSError) -> StoreError:
    """Convert an error of the operating system into a StoreFull or StoreError that names the path."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StoreFull(f"{path}: no space left on the disk; the chain is intact up to the last block written")
    return StoreError(f"{path}: {error.strerror}")


def _segment_name(number: int) -> str:
    return f"blocks-{number:08d}.log"


def _lock(path: Path) -> int | None:
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise store_error(path, error) from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(file)
        raise StoreLocked(f"{path}: another process has this chain open") from error
    return file
