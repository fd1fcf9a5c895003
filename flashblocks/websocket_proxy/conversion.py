"""Conversion of native frames and third-party flashblocks to the `FlashblockEvent` that the merger takes."""

from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.wire.external_stream import UNKNOWN_HASH, ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame


def event_from_frame(upstream: int, frame: FlashblockFrame, *, replay: bool = False) -> FlashblockEvent:
    """Convert a native frame to an event whose `item` is the frame.

    Epoch 0 becomes None: it marks an upstream before the commit (a builder's or rollup-boost's port), which has no
    epoch to compare.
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
        override_base=frame.override_base,
    )


def event_from_foreign(upstream: int, foreign: ExternalFlashblock) -> FlashblockEvent:
    """Convert a third-party flashblock, which has no epoch, to an event whose `item` is `foreign`."""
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
