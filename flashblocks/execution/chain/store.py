"""The chain on disk: an append-only log of blocks with their state diffs, plus snapshots that shorten the replay.

Records are atomic across crashes: each carries its length and a CRC-32, and reopening truncates the log at the first
record that fails the check. Writing a block costs one `write`; nothing is rewritten in place. Unlike the sans-I/O code
around it, this module does disk I/O. It knows nothing of consensus: blocks and receipts are bytes.

    <directory>/LOCK                      held with flock(2) while the store is open
    <directory>/blocks-00000000.log       magic, then records; a new segment starts when one is full
    <directory>/snapshot-000000000512.bin magic, then the accounts of one state in slices, then an end record
"""

import errno
import fcntl
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from flashblocks.execution.chain.block_index import BlockPositionIndex
from flashblocks.execution.state.world import StateDiff

SEGMENT_MAGIC = b"FBCHAIN2"
SEGMENT_SIZE_BYTES_MAX = 64 << 20
RECORD_SIZE_BYTES_MAX = 256 << 20  # far above any block; a larger length on disk means corruption
COMPRESSION_LEVEL = 1  # receipts and diffs shrink to a third; higher levels cost more than they save

KIND_BLOCK = 1
KIND_FORKCHOICE = 2
KIND_DELTA_BLOCK = 3  # a block compressed with an earlier block as the zlib dictionary
KIND_HEAD = 4  # an empty forkchoice: the last block written is the head; safe and finalized are unchanged

FULL_FORKCHOICE_EVERY_BLOCKS = 16
"""A full forkchoice is written at least this often, so that a replay from a (deeper) snapshot finds one."""

DELTA_RUN_BLOCKS_MAX = 64
"""Consecutive blocks that depend on one self-contained block. Blocks without user transactions shrink to a third."""
DELTA_DEPTH_MAX = 8  # base blocks that must be decompressed to read one block
DELTA_BASE_BYTES_MAX = 32 << 10  # the size of zlib's window

_FRAME = struct.Struct(">IIB")  # payload length in bytes, CRC-32 over kind and payload, kind
_BLOCK_KEY = struct.Struct(">Q32s32s")  # number, hash, parent hash: allows indexing old segments without decoding
_POSITION = struct.Struct(">Q")
_OFFSET_BITS = 40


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


class ParentLink(NamedTuple):
    """The number and parent hash of a stored block."""

    number: int
    parent_hash: bytes


class ChainStore:
    """The append-only block log of one execution client. Not thread-safe, except for `sync`."""

    def __init__(self, directory: Path, *, segment_size_bytes_max: int = SEGMENT_SIZE_BYTES_MAX) -> None:
        """Open or create the store. Raises StoreLocked, StoreCorrupt, StoreFull or StoreError."""
        self.directory = directory
        self.dropped_bytes = 0  # torn or corrupt bytes truncated from the end of the log at opening
        self._segment_size_bytes_max = segment_size_bytes_max
        self._positions = BlockPositionIndex(lambda position: self._key_at(position)[1])
        self._files: list[int] = []
        self._end = 0
        self._delta_bases: list[
            tuple[int, bytes]
        ] = []  # (position, content) of the blocks since the last self-contained one
        self._content_cache: dict[int, bytes] = {}  # decompressed content of recently read blocks, by position
        self._last_block = b""  # hash of the last block written
        self._forkchoice: StoredForkchoice | None = None  # the last forkchoice written in full
        self._blocks_since_forkchoice = 0
        self._last_key_read: tuple[int, tuple[int, bytes, bytes]] = -1, (0, b"", b"")
        directory.mkdir(parents=True, exist_ok=True)
        self._lock = _lock(directory / "LOCK")
        try:
            self._open_segments()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the files and the lock; idempotent."""
        for file in self._files:
            os.close(file)
        self._files = []
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __contains__(self, block_hash: bytes) -> bool:
        return block_hash in self._positions

    def __len__(self) -> int:
        """Return the number of distinct blocks in the log."""
        return len(self._positions)

    def append_block(self, block: StoredBlock) -> None:
        """Append a block unless it is already stored. Raises StoreFull or StoreError."""
        if block.hash in self._positions:
            return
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
        self._positions.add(block.hash, position)
        self._last_block = block.hash
        self._blocks_since_forkchoice += 1
        if len(content) <= DELTA_BASE_BYTES_MAX:
            self._delta_bases.append((position, content))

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
        last = self._forkchoice
        if (
            last is not None
            and self._blocks_since_forkchoice < FULL_FORKCHOICE_EVERY_BLOCKS
            and forkchoice == _with_head(last, self._last_block)
        ):
            self._append(KIND_HEAD, b"")
            return
        self._append(KIND_FORKCHOICE, msgspec.msgpack.encode(forkchoice))
        self._forkchoice = forkchoice
        self._blocks_since_forkchoice = 0

    def read_block(self, block_hash: bytes) -> StoredBlock | None:
        """Return the block, or None if it was never written. Raises StoreCorrupt if its record is corrupt."""
        position = self._positions.get(block_hash)
        if position is None:
            return None
        record, _ = self._read(position)
        if not isinstance(record, StoredBlock) or record.hash != block_hash:
            raise StoreCorrupt(
                f"{self.directory}: found a different record at the position of block {block_hash.hex()}"
            )
        return record

    def parent_link(self, block_hash: bytes) -> ParentLink | None:
        """Return the number and parent hash of a stored block without decoding it, or None."""
        position = self._positions.get(block_hash)
        if position is None:
            return None
        number, _, parent_hash = self._key_at(position)
        return ParentLink(number, parent_hash)

    def _key_at(self, position: int) -> tuple[int, bytes, bytes]:
        """Return the number, hash and parent hash of the block record at `position`."""
        latest, found = self._last_key_read  # an index lookup has usually just read this key
        if latest != position:
            segment = position >> _OFFSET_BITS
            offset = position & ((1 << _OFFSET_BITS) - 1)
            found = _BLOCK_KEY.unpack(os.pread(self._files[segment], _BLOCK_KEY.size, offset + _FRAME.size))
            self._last_key_read = position, found
        return found

    def position_of(self, block_hash: bytes) -> int | None:
        """Return the block's position in the log, for `records_from`, or None."""
        return self._positions.get(block_hash)

    def size_before(self, block_hash: bytes) -> int | None:
        """Return the approximate size of the log, in bytes, before a block's record, or None."""
        position = self._positions.get(block_hash)
        if position is None:
            return None
        return (position >> _OFFSET_BITS) * self._segment_size_bytes_max + (position & ((1 << _OFFSET_BITS) - 1))

    def records_from(self, position: int = 0) -> Iterator[Record]:
        """Yield the records from `position` (0: the start) to the end, in write order. Raises StoreCorrupt."""
        segment = position >> _OFFSET_BITS
        offset = position & ((1 << _OFFSET_BITS) - 1)
        offset = max(offset, len(SEGMENT_MAGIC))
        last_block = b""
        forkchoice = StoredForkchoice(b"", bytes(32), bytes(32))
        while segment < len(self._files):
            size = os.fstat(self._files[segment]).st_size
            while offset < size:
                record, offset = self._read(segment << _OFFSET_BITS | offset)
                if isinstance(record, StoredBlock):
                    last_block = record.hash
                else:
                    record = forkchoice = record or _with_head(forkchoice, last_block)
                yield record
            segment = segment + 1
            offset = len(SEGMENT_MAGIC)

    def sync(self) -> None:
        """Flush the log to disk so that it survives a power loss. May run in another thread.

        Written data survives a killed process without this.
        """
        if self._files:
            os.fdatasync(self._files[-1])

    def _open_segments(self) -> None:
        paths = sorted(self.directory.glob("blocks-*.log"))
        for number, path in enumerate(paths):
            if path.name != _segment_name(number):
                raise StoreCorrupt(f"{self.directory}: segment {_segment_name(number)} is missing")
            self._files.append(os.open(path, os.O_RDWR | os.O_CLOEXEC))
            last = number == len(paths) - 1
            self._end = self._index_segment(number, last)
        if not paths:
            self._start_segment()

    def _index_segment(self, segment: int, is_last: bool) -> int:
        """Index a segment's blocks and return its end offset.

        The last segment is also checksummed, and truncated at the first bad record.
        """
        file = self._files[segment]
        size = os.fstat(file).st_size
        if os.pread(file, len(SEGMENT_MAGIC), 0) != SEGMENT_MAGIC:
            if not is_last or size > len(SEGMENT_MAGIC):
                raise StoreCorrupt(f"{self.directory / _segment_name(segment)}: not a chain log")
            _write_at(file, SEGMENT_MAGIC, 0)  # the process died between creating the file and writing its magic
            return len(SEGMENT_MAGIC)
        data = _read_all(file, size)
        offset = len(SEGMENT_MAGIC)
        while offset < size:
            key = _scan_record(data, offset, checked=is_last)
            if key is None:
                if not is_last:
                    raise StoreCorrupt(f"{self.directory / _segment_name(segment)}: corrupt record at byte {offset}")
                self.dropped_bytes = size - offset
                os.ftruncate(file, offset)
                break
            next_offset, block = key
            if block is not None and block not in self._positions:
                self._positions.add(block, segment << _OFFSET_BITS | offset)
            offset = next_offset
        return offset

    def _start_segment(self) -> None:
        path = self.directory / _segment_name(len(self._files))
        try:
            file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644)
        except OSError as error:
            raise _store_error(path, error) from error
        try:
            _write_at(file, SEGMENT_MAGIC, 0)
        except OSError as error:
            os.close(file)
            path.unlink(missing_ok=True)
            raise _store_error(path, error) from error
        if self._files:
            os.fdatasync(self._files[-1])
        self._files.append(file)
        self._end = len(SEGMENT_MAGIC)

    def _append(self, kind: int, payload: bytes) -> int:
        if not self._files:
            raise StoreError(f"{self.directory}: the store is closed")
        if self._end >= self._segment_size_bytes_max:
            self._start_segment()
        file = self._files[-1]
        offset = self._end
        try:
            self._end = _write_at(file, frame_record(kind, payload), offset)
        except OSError as error:
            try:
                os.ftruncate(file, offset)
            except OSError:
                pass  # the next opening detects the torn record by its checksum
            raise _store_error(self.directory, error) from error
        return (len(self._files) - 1) << _OFFSET_BITS | offset

    def _read(self, position: int) -> tuple[Record | None, int]:
        """Return the record at `position` (None for KIND_HEAD) and the offset of the next record."""
        segment = position >> _OFFSET_BITS
        offset = position & ((1 << _OFFSET_BITS) - 1)
        file = self._files[segment]
        found = read_frame(file, offset, os.fstat(file).st_size)
        if found is None:
            raise StoreCorrupt(f"{self.directory / _segment_name(segment)}: corrupt record at byte {offset}")
        kind, payload, next_offset = found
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
            if len(self._content_cache) >= DELTA_DEPTH_MAX:
                self._content_cache.pop(next(iter(self._content_cache)), None)
            self._content_cache[position] = known
        return known

    def _delta_base_content(self, position: int, payload: bytes) -> bytes:
        """Return the content of the earlier block that this record uses as its delta base."""
        try:
            (earlier,) = _POSITION.unpack_from(payload, _BLOCK_KEY.size)
        except struct.error as error:
            raise StoreCorrupt(f"{self.directory}: a record is too short: {error}") from error
        if earlier >= position:
            raise StoreCorrupt(f"{self.directory}: a block record names a later record as its delta base")
        segment = earlier >> _OFFSET_BITS
        offset = earlier & ((1 << _OFFSET_BITS) - 1)
        found = read_frame(self._files[segment], offset, os.fstat(self._files[segment]).st_size)
        if found is None or found[0] not in (KIND_BLOCK, KIND_DELTA_BLOCK):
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
    if length > RECORD_SIZE_BYTES_MAX or next_offset > size:
        return None
    payload = os.pread(file, length, offset + _FRAME.size)
    if len(payload) < length or zlib.crc32(payload, kind) != checksum:
        return None
    return kind, payload, next_offset


def _read_all(file: int, size: int) -> bytes:
    parts = []
    offset = 0
    while offset < size and (part := os.pread(file, size - offset, offset)):
        parts.append(part)
        offset += len(part)
    return b"".join(parts)


def _scan_record(data: bytes, offset: int, *, checked: bool) -> tuple[int, bytes | None] | None:
    """Return the next offset and, for a block record, its hash.

    Returns None if the record is torn or, with `checked`, fails its checksum.
    """
    begin = offset + _FRAME.size
    if begin > len(data):
        return None
    length, checksum, kind = _FRAME.unpack_from(data, offset)
    next_offset: int = begin + length
    if length > RECORD_SIZE_BYTES_MAX or next_offset > len(data):
        return None
    if checked and zlib.crc32(memoryview(data)[begin:next_offset], kind) != checksum:
        return None
    if kind not in (KIND_BLOCK, KIND_DELTA_BLOCK):
        return next_offset, None
    return (next_offset, data[begin + 8 : begin + 40]) if length >= _BLOCK_KEY.size else None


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


def _store_error(path: Path, error: OSError) -> StoreError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StoreFull(f"{path}: no space left on the disk; the chain is intact up to the last block written")
    return StoreError(f"{path}: {error.strerror}")


def _segment_name(number: int) -> str:
    return f"blocks-{number:08d}.log"


def _lock(path: Path) -> int | None:
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise _store_error(path, error) from error
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(file)
        raise StoreLocked(f"{path}: another process has this chain open") from error
    return file
