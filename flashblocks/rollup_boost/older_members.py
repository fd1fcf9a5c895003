"""Keeps the flashblocks that rollup-boost submits readable for the Raft members of an earlier release.

Every member stores the same bytes, so a body must lose its newer fields before it is validated and committed.
"""

from __future__ import annotations

from msgspec.structs import replace

from flashblocks.rollup_boost import events
from flashblocks.wire.frames import frame_for_protocol


def event_for_protocol(event: events.Event, protocol: int) -> events.Event:
    """Return *event* with any new flashblock in a form that members of this protocol version can decode."""
    if isinstance(event, events.FlashblockReceivedEvent | events.FallbackBuildResultEvent) and event.frame is not None:
        return replace(event, frame=frame_for_protocol(event.frame, protocol))
    if isinstance(event, events.ClientPayloadsEvent):
        flashblocks = tuple((frame_for_protocol(frame, protocol), decoded) for frame, decoded in event.l2_flashblocks)
        return replace(event, l2_flashblocks=flashblocks)
    return event
