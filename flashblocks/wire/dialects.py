"""Differences between flashblock stream formats: omitted hashes and the reference to the previous flashblock.

Flashblocks carry every hash of the block so far. Subblocks (OP Labs' successor format) carry none, and Base's stream
carries a hash that belongs to no block. Base's stream names the predecessor of each flashblock, also across block
boundaries, and so does ours.
"""

import re
from typing import Any, Literal

import msgspec
import orjson

from flashblocks.wire.flashblock import FlashblockDiff

Dialect = Literal["flashblocks", "subblocks"]
FlashblockPosition = tuple[int, int]
"""Position of a flashblock in the stream: (block number, index)."""

OMITTED_HASH = bytes(32)
BLOCKS_TRACKED_MAX = 32
POSITION_PATTERN = re.compile("([0-9]{1,20})-([0-9]{1,20})")


def has_hashes(state_root: bytes) -> bool:
    """Return whether a flashblock's hashes are meaningful. Without the state root, none of them is."""
    return state_root != OMITTED_HASH


def fill_omitted_hashes(claimed: FlashblockDiff, computed: FlashblockDiff) -> FlashblockDiff:
    """Return the claimed diff with the hashes that the stream omits filled in from local execution."""
    if has_hashes(claimed.state_root):
        return claimed
    has_withdrawals_root = claimed.withdrawals_root != OMITTED_HASH
    return msgspec.structs.replace(
        claimed,
        state_root=computed.state_root,
        block_hash=computed.block_hash,
        withdrawals_root=claimed.withdrawals_root if has_withdrawals_root else computed.withdrawals_root,
    )


def as_subblock(text: bytes) -> bytes:
    """Convert a flashblock's JSON to the Subblocks format by zeroing its hashes. Other fields are unchanged."""
    message: dict[str, Any] = orjson.loads(text)
    zero = "0x" + OMITTED_HASH.hex()
    message["diff"] |= {"state_root": zero, "block_hash": zero, "withdrawals": [], "withdrawals_root": zero}
    return orjson.dumps(message)


def format_position(position: FlashblockPosition) -> str:
    """Format a position as the value of `metadata.prev_flashblock_id`."""
    return f"{position[0]}-{position[1]}"


def parse_position(text: object) -> FlashblockPosition | None:
    """Parse a `prev_flashblock_id`. Return None if it is absent, malformed or "0-0" (no predecessor)."""
    parts = POSITION_PATTERN.fullmatch(text) if isinstance(text, str) else None
    if parts is None or int(parts[1]) == 0:
        return None
    return int(parts[1]), int(parts[2])


class PredecessorTracker:
    """Tracks the last index of recent blocks, to find the flashblock that precedes a given one."""

    def __init__(self) -> None:
        self._last_index: dict[int, int] = {}

    def record(self, number: int, index: int) -> None:
        """Record that block `number` has a flashblock at `index`, whether published or announced as missing."""
        self._last_index[number] = max(index, self._last_index.get(number, 0))
        if len(self._last_index) > BLOCKS_TRACKED_MAX:
            del self._last_index[min(self._last_index)]

    def rewind_to(self, number: int) -> None:
        """Discard all blocks above `number` after a rewind."""
        self._last_index = {each: index for each, index in self._last_index.items() if each <= number}

    def predecessor(self, number: int, index: int) -> FlashblockPosition | None:
        """Return the position of the preceding flashblock, or None if the previous block is not tracked."""
        if index > 0:
            return number, index - 1
        return None if number - 1 not in self._last_index else (number - 1, self._last_index[number - 1])


def is_resumable(last_block_hash: bytes) -> bool:
    """Return whether our rollup-boost can continue an open block whose last committed flashblock has this hash.

    It seals exactly the committed flashblocks, and those without hashes do not form a payload. The conductor has such a
    block built again from its transactions before the sequencer starts.
    """
    return last_block_hash != OMITTED_HASH
