"""Events that the websocket-proxy's core takes as input."""

from typing import Any

from flashblocks.core_types import BaseEvent
from flashblocks.wire.frames import OverrideBase, RewindFrame, SealedFrame

Key = tuple[int, int]
"""A flashblock's position in the stream: (block number, flashblock index)."""


class FlashblockEvent(BaseEvent, frozen=True):
    """A flashblock arrived from an upstream.

    `epoch` is the leader epoch, or None if the stream has none. `block_hash` is the hash of the block up to this
    flashblock; it is empty if the upstream's hashes are meaningless (no state roots). `parent_hash` is empty if
    unknown. `item` is passed through untouched.
    """

    upstream: int
    epoch: int | None
    number: int
    index: int
    payload_id: bytes
    parent_hash: bytes
    block_hash: bytes
    digest: bytes
    item: Any = None
    replay: bool = False
    """Whether it arrived on a link opened to fill a gap, where frames of older epochs are expected."""
    foreign: bool = False
    """Whether it comes from a third-party stream, whose digest covers only the transactions."""
    previous: Key | None = None
    """The position of the preceding flashblock, if the stream provides it.

    A block in between may never be streamed: the first block of a fork, which holds only deposits.
    """
    override_base: OverrideBase | None = None
    """Set if a leader override has published it."""

    @property
    def key(self) -> Key:
        """The flashblock's position in the stream."""
        return self.number, self.index


def is_same_flashblock(known: FlashblockEvent, arrival: FlashblockEvent) -> bool:
    """Return whether two events at one position are the same flashblock, regardless of their dialects.

    Native and third-party flashblocks have different digests, so for such a pair the payload id and block hash decide.
    """
    if known.payload_id != arrival.payload_id:
        return False
    if known.block_hash and arrival.block_hash and known.block_hash != arrival.block_hash:
        return False
    return known.digest == arrival.digest or known.foreign != arrival.foreign


class UpstreamUpEvent(BaseEvent, frozen=True):
    """An upstream connected. `resumable` is whether it supports `?from=`."""

    upstream: int
    resumable: bool


class UpstreamDownEvent(BaseEvent, frozen=True):
    """An upstream disconnected."""

    upstream: int


class ReplayProgressEvent(BaseEvent, frozen=True):
    """More data arrived on a link that was opened to fill a gap, though perhaps not yet a whole flashblock."""

    upstream: int


class TickEvent(BaseEvent, frozen=True):
    """The time given by `StreamMerger.next_tick_at` has come."""


Event = (
    FlashblockEvent | RewindFrame | SealedFrame | UpstreamUpEvent | UpstreamDownEvent | ReplayProgressEvent | TickEvent
)
