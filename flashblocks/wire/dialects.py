"""What today's streams of flashblocks differ in: whether they tell the block's hashes, and whom a flashblock followed.

Flashblocks tell every hash of the block so far, Subblocks (OP Labs' successor) none, Base's stream a hash that is no
block's. Base's names the flashblock before each one, over the borders of blocks too; so do ours.
"""

from __future__ import annotations

import re
from typing import Any, Literal

import msgspec
import orjson

from flashblocks.wire.flashblock import FlashblockDiff

Dialect = Literal["flashblocks", "subblocks"]
FlashblockPosition = tuple[int, int]
"""(block number, index)."""

OMITTED_HASH = bytes(32)
BLOCKS_TRACKED_MAX = 32
POSITION_PATTERN = re.compile("([0-9]{1,20})-([0-9]{1,20})")


def has_hashes(state_root: bytes) -> bool:
    """Whether a flashblock's hashes mean something: without the state root none of them can."""
    return state_root != OMITTED_HASH


def fill_omitted_hashes(claimed: FlashblockDiff, computed: FlashblockDiff) -> FlashblockDiff:
    """What is claimed, with the hashes that the stream does not tell taken from own execution."""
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
    """The same flashblock's JSON text as a stream of Subblocks has it; all that it does not zero stays as it is."""
    message: dict[str, Any] = orjson.loads(text)
    zero = "0x" + OMITTED_HASH.hex()
    message["diff"] |= {"state_root": zero, "block_hash": zero, "withdrawals": [], "withdrawals_root": zero}
    return orjson.dumps(message)


def format_position(position: FlashblockPosition) -> str:
    """A place as `metadata.prev_flashblock_id` spells it."""
    return f"{position[0]}-{position[1]}"


def parse_position(text: object) -> FlashblockPosition | None:
    """Read a `prev_flashblock_id`; None where nothing is told, which "0-0" says too."""
    parts = POSITION_PATTERN.fullmatch(text) if isinstance(text, str) else None
    if parts is None or int(parts[1]) == 0:
        return None
    return int(parts[1]), int(parts[2])


class PredecessorTracker:
    """Which flashblock each one followed, as far as the stream's last blocks tell."""

    def __init__(self) -> None:
        self._last_index: dict[int, int] = {}

    def record(self, number: int, index: int) -> None:
        """A block has a flashblock of this index, given out or announced as missing."""
        self._last_index[number] = max(index, self._last_index.get(number, 0))
        if len(self._last_index) > BLOCKS_TRACKED_MAX:
            del self._last_index[min(self._last_index)]

    def rewind_to(self, number: int) -> None:
        """The stream went back to this block."""
        self._last_index = {each: index for each, index in self._last_index.items() if each <= number}

    def predecessor(self, number: int, index: int) -> FlashblockPosition | None:
        """The place before this one; None before the first block that is known."""
        if index > 0:
            return number, index - 1
        return None if number - 1 not in self._last_index else (number - 1, self._last_index[number - 1])
