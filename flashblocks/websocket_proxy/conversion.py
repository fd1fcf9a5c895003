"""From a flashblock of a stream, ours or foreign, to the `Arrival` that the ordering takes."""

from flashblocks.websocket_proxy.ordering import FlashblockEvent
from flashblocks.wire.external_stream import UNKNOWN_HASH, ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame


def event_from_frame(upstream: int, frame: FlashblockFrame, *, replay: bool = False) -> FlashblockEvent:
    """Make the arrival of one of our own frames; its item is the frame.

    Epoch 0 is that of an upstream before any commit (a builder's or rollup-boost's port): it has no epoch to compare.
    """
    return FlashblockEvent(
        upstream,
        frame.epoch or None,
        frame.number,
        frame.index,
        frame.payload_id,
        frame.parent_hash,
        frame.block_hash,
        frame.digest,
        frame,
        replay,
        previous=frame.previous,
    )


def event_from_foreign(upstream: int, foreign: ExternalFlashblock) -> FlashblockEvent:
    """Make the arrival of a foreign flashblock, which has no epoch; its item is the `Foreign`."""
    return FlashblockEvent(
        upstream,
        None,
        foreign.number,
        foreign.index,
        foreign.payload_id,
        b"" if foreign.parent_hash == UNKNOWN_HASH else foreign.parent_hash,
        foreign.block_hash,
        foreign.digest,
        foreign,
        foreign=True,
        previous=foreign.previous,
    )
