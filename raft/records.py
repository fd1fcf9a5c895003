"""The journal's binary format: checksummed records in preallocated segments. This module does no I/O.

A record is `header · payload · trailer`. The header has its own checksum, so a corrupt length is never used, and the
trailer ends with a non-zero marker. Segments are preallocated with zeros. A reader can thus distinguish four cases:

- only zeros remain: the log ends here;
- a record ends in zeros and only zeros follow: the process died while writing it (a torn record). It was never
  acknowledged and is dropped;
- a record contains a sector of zeros: power failed before it was fully on disk, as disks write whole sectors in any
  order. Nothing from there on was acknowledged, and all of it is dropped;
- any other mismatch is corruption. The journal is rejected, so corrupt bytes are never applied.

A disk can also zero a sector that was synced long ago. The first write after each sync is therefore a sync record,
which says that all bytes before it were on disk. Zeros before a sync record are corruption too.
"""

import re
import struct
import zlib
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

import msgspec

MAGIC: Final = b"FBRLOG\x00\x01"
SECTOR_BYTES: Final = 512
_SEGMENT: Final = struct.Struct(">8sQQI")
_HEADER: Final = struct.Struct(">BIQQI")
_TRAILER: Final = struct.Struct(">I4s")
_END_MARK: Final = b"\xe7\x1e\xc0\xde"
_RECORD_START: Final = re.compile(rb"[\x01-\x04]")  # a `RecordKind`
_SYNC_INDEX: Final = 2**64 - 1
SEGMENT_HEADER_BYTES: Final = _SEGMENT.size
RECORD_OVERHEAD_BYTES: Final = _HEADER.size + _TRAILER.size


class CorruptSegment(ValueError):
    """A segment's bytes are corrupt."""


class RecordKind(IntEnum):
    """The operation that a record applies to the log."""

    ENTRY = 1
    """Append the entry (index, term, payload)."""
    TRUNCATE = 2
    """Remove all entries from `index` onward."""
    COMPACT = 3
    """Remove all entries before `index`."""
    COMMIT = 4
    """Mark the entries up to `index` as committed."""


class Record(msgspec.Struct, frozen=True):
    """One decoded record; `end` is the offset after it."""

    kind: RecordKind
    index: int
    term: int
    payload: bytes
    end: int


def segment_header(sequence: int, size: int) -> bytes:
    """Return the header of a segment file of `size` bytes. The size is stored so that truncation is detected."""
    head = _SEGMENT.pack(MAGIC, sequence, size, 0)[:-4]
    return head + zlib.crc32(head).to_bytes(4, "big")


def has_newer_format(data: bytes) -> bool:
    """Return whether a segment begins with an intact header whose format, the magic's last byte, is a later one."""
    head = data[: SEGMENT_HEADER_BYTES - 4]
    is_intact = data[len(head) : SEGMENT_HEADER_BYTES] == zlib.crc32(head).to_bytes(4, "big")
    return is_intact and head.startswith(MAGIC[:-1]) and head[: len(MAGIC)] > MAGIC


def encode_record(kind: RecordKind, index: int, term: int, payload: bytes = b"") -> tuple[bytes, bytes, bytes]:
    """Encode a record as (header, payload, trailer), to be written in this order."""
    head = _HEADER.pack(kind, len(payload), index, term, 0)[:-4]
    head_checksum = zlib.crc32(head)
    header = head + head_checksum.to_bytes(4, "big")
    return header, payload, _TRAILER.pack(zlib.crc32(payload, head_checksum), _END_MARK)


def encode_sync_record(offset: int) -> bytes:
    """Encode the record that says that a segment was synced up to `offset`.

    It is written at that offset, or as the first record of the next segment.
    It truncates the log at an index that no log reaches, so that earlier releases read it without effect.
    """
    return b"".join(encode_record(RecordKind.TRUNCATE, _SYNC_INDEX, offset))


def read_previous_end(data: bytes) -> int:
    """Return the offset up to which the segment before this one was synced, or 0 if this one does not say."""
    first = read_record(data, SEGMENT_HEADER_BYTES)
    return first.term if first is not None and (first.kind, first.index) == (RecordKind.TRUNCATE, _SYNC_INDEX) else 0


def read_segment(data: bytes, sequence: int, last: bool, *, has_sync_records: bool = True) -> Iterator[Record]:
    """Yield all records of a segment. Only the `last` segment may end in a torn record.

    Unless the segment is known to have sync records, any intact record after a torn one may have been synced.

    Raises:
        CorruptSegment: If the segment is corrupt.
    """
    if data[:SEGMENT_HEADER_BYTES] != segment_header(sequence, len(data)):
        raise CorruptSegment("segment header is damaged, or the file's size has changed")
    offset = SEGMENT_HEADER_BYTES
    while True:
        record = read_record(data, offset)
        if record is None:
            break
        yield record
        offset = record.end
    if _all_zeros(data, offset):
        return
    if not (last and (_is_torn(data, offset) or _has_unwritten_sector(data, offset))):
        raise CorruptSegment(f"record at offset {offset} is damaged")
    for start in _find_intact_records(data, offset):
        if not has_sync_records or data.startswith(encode_sync_record(start), start):
            raise CorruptSegment(f"record at offset {offset} is damaged, but a later one at {start} is intact")


def _find_intact_records(data: bytes, offset: int) -> Iterator[int]:
    """Yield the start of every intact record after `offset`, without relying on the lengths before it."""
    for found in _RECORD_START.finditer(data, offset):
        if read_record(data, found.start()) is not None:
            yield found.start()


def read_record(data: bytes, offset: int) -> Record | None:
    """Return the record at `offset`, or None if there is no intact one."""
    body = offset + _HEADER.size
    if body > len(data):
        return None
    kind, length, index, term, head_checksum = _HEADER.unpack_from(data, offset)
    if kind == 0 or zlib.crc32(data[offset : body - 4]) != head_checksum:
        return None
    end = body + length + _TRAILER.size
    if end > len(data):
        return None
    payload = data[body : body + length]
    checksum, mark = _TRAILER.unpack_from(data, body + length)
    if mark != _END_MARK or zlib.crc32(payload, head_checksum) != checksum:
        return None
    try:
        return Record(RecordKind(kind), index, term, payload, end)
    except ValueError as error:
        raise CorruptSegment(f"record at offset {offset} is of unknown kind {kind}") from error


def _is_torn(data: bytes, offset: int) -> bool:
    """Return whether the bytes at `offset` are an incomplete record followed only by zeros."""
    body = offset + _HEADER.size
    if body > len(data):
        return False
    kind, length, _, _, head_checksum = _HEADER.unpack_from(data, offset)
    expected = zlib.crc32(data[offset : body - 4])
    if expected != head_checksum:
        return _is_zero_padded_prefix(data[body - 4 : body], expected.to_bytes(4, "big")) and _all_zeros(data, body)
    end = body + length + _TRAILER.size
    return kind != 0 and _is_zero_padded_prefix(data[end - len(_END_MARK) : end], _END_MARK) and _all_zeros(data, end)


def _has_unwritten_sector(data: bytes, offset: int) -> bool:
    """Return whether the record at `offset` has an all-zero sector, counting its part of the first sector."""
    body = offset + _HEADER.size
    if body > len(data):
        return False
    _, length, _, _, head_checksum = _HEADER.unpack_from(data, offset)
    second = offset + SECTOR_BYTES - offset % SECTOR_BYTES
    if _all_zeros(data, offset, second):
        # If only one byte lies in that sector, a corrupted kind byte would look the same, so rule that out.
        return all(zlib.crc32(bytes([kind]) + data[offset + 1 : body - 4]) != head_checksum for kind in RecordKind)
    whole_header = zlib.crc32(data[offset : body - 4]) == head_checksum
    end = body + length + _TRAILER.size if whole_header else body
    sectors = range(second, min(end, len(data)), SECTOR_BYTES)
    return any(_all_zeros(data, sector, sector + SECTOR_BYTES) for sector in sectors)


def _is_zero_padded_prefix(found: bytes, whole: bytes) -> bool:
    """Return whether `found` is a proper prefix of `whole` followed by zeros."""
    return any(found == whole[:length] + bytes(len(whole) - length) for length in range(len(whole)))


def _all_zeros(data: bytes, start: int, end: int | None = None) -> bool:
    part = data[start:end]
    return part.count(0) == len(part)
