"""Find the head of a store whose client is not running, from the end of its block log.

Unlike opening the store, this repairs and writes nothing. It does not read the database, which can kill the process if
it is damaged.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from flashblocks.execution.chain.store import (
    FORMAT_FILE,
    SEGMENT_MAGIC,
    SEGMENT_PATTERN,
    BlockKey,
    check_format,
    position_in,
    read_frame,
    scan_segment,
)

TAIL_BYTES = (16 << 10, 512 << 10, 16 << 20)
"""How much of the last segment is read in each attempt. A whole segment of empty blocks takes seconds."""
_BLOCK_START = re.compile(rb"\x00(?=.{7}[\x01\x03])", re.DOTALL)  # a length below 16 MiB, a checksum and a kind


class StoredHead(NamedTuple):
    """The number of a store's head, and the position at which its block log ends."""

    number: int
    log_end: int


def read_stored_head(directory: Path) -> StoredHead | None:
    """Return the head with which a client would start, or None if it has never set one.

    Raises:
        StoreError: If the store has a newer format.
    """
    check_format(directory / FORMAT_FILE)
    segments = sorted(directory.glob(SEGMENT_PATTERN))
    if not segments:
        return None
    size = segments[-1].stat().st_size
    for tail_bytes in (each for each in TAIL_BYTES if each < size):
        found = _scan(segments[-1:], _find_block(segments[-1], size - tail_bytes, size))
        # Bytes inside a block may look like a record, but do not lead to the end of the file.
        if found is not None and found.log_end == position_in(segments[-1], size):
            return found
    for count in (1, 2, len(segments))[: len(segments)]:
        if (found := _scan(segments[-count:], len(SEGMENT_MAGIC))) is not None:
            return found
    return None


def _find_block(segment: Path, start: int, size: int) -> int:
    """Return the offset of the first block record from `start` on, or `size` if there is none."""
    with segment.open("rb") as file:
        offsets = (start + each.start() for each in _BLOCK_START.finditer(os.pread(file.fileno(), size - start, start)))
        return next((each for each in offsets if read_frame(file.fileno(), each, size) is not None), size)


def _scan(segments: Sequence[Path], offset: int) -> StoredHead | None:
    """Read from an offset in the first of `segments`. Return None unless the last head is among the blocks read."""
    numbers: dict[bytes, int] = {}
    head = last_block = b""
    end = offset
    for segment in segments:
        end = offset
        for after, found in scan_segment(segment, offset):
            end = after
            if isinstance(found, BlockKey):
                last_block = found.hash
                numbers[last_block] = found.number
            else:
                head = last_block if found is None else found.head
        offset = len(SEGMENT_MAGIC)
    return StoredHead(numbers[head], position_in(segments[-1], end)) if head in numbers else None
