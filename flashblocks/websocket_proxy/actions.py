"""Actions that the websocket-proxy's core returns for its actor to execute."""

from flashblocks.core_types import BaseAction
from flashblocks.websocket_proxy.events import FlashblockEvent, Key
from flashblocks.wire.frames import RewindFrame, SealedFrame


class DeliverAction(BaseAction, frozen=True):
    """Send this flashblock to all subscribers now, under the epoch in `arrival`."""

    arrival: FlashblockEvent


class AnnounceGapAction(BaseAction, frozen=True):
    """Notify subscribers that these indices of this block (both ends inclusive) will not be delivered.

    If the number missing is unknown (the tail of a block, or entire blocks), only the first missing index is named.
    """

    number: int
    index_from: int
    index_to: int


class RequestReplayAction(BaseAction, frozen=True):
    """Request the stream from `start` on from this upstream, on a second link next to the live one."""

    upstream: int
    start: Key


class RestartAction(BaseAction, frozen=True):
    """Discard everything kept from the old chain, because the upstreams' chain has restarted."""

    epoch: int
    number: int


class RewindAction(BaseAction, frozen=True):
    """Notify subscribers of a rewind, and discard the flashblocks after the block from which the chain continues."""

    rewind: RewindFrame


class AnnounceHeadAction(BaseAction, frozen=True):
    """Notify the subscribers that expect it of a newer committed head."""

    head: SealedFrame


Action = DeliverAction | AnnounceGapAction | AnnounceHeadAction | RequestReplayAction | RestartAction | RewindAction
