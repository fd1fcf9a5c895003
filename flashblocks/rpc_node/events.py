"""Inputs of the rpc-node's pending state machine."""

from typing import Literal

import msgspec

from flashblocks.core_types import BaseEvent
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import OverrideBase


class BlockRef(msgspec.Struct, frozen=True):
    """A block by number and hash."""

    number: int
    hash: bytes


class FlashblockEvent(BaseEvent, frozen=True):
    """A flashblock arrived from a proxy. Its frame has already been checked against its body.

    `transactions` are the hashes of this flashblock's own transactions (not cumulative). `block_hash` is the streamed
    hash of the block so far. `epoch` is the leader epoch, or 0 if the stream carries none.
    """

    epoch: int
    number: int
    index: int
    payload_id: bytes
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    transactions: tuple[bytes, ...]
    flashblock: Flashblock | None = None
    traceparent: str = ""
    is_single_flashblock: bool = False
    """Whether this flashblock is the entire block, and therefore also seals it."""
    may_continue: bool = False
    """Whether the commit of such a flashblock is not known to have sealed it, as behind upstream's rollup-boost."""
    override_base: OverrideBase | None = None


class CanonicalBlockEvent(BaseEvent, frozen=True):
    """A sealed block was fetched from an execution client and imported. `transactions` are its hashes in order."""

    number: int
    hash: bytes
    parent_hash: bytes
    transactions: tuple[bytes, ...]
    rewind_epoch: int = 0  # of the request


ExecutionStatus = Literal["VALID", "DUPLICATE", "INVALID", "GAP", "UNKNOWN_PARENT"]
