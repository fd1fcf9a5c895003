"""The websocket-proxy's sans-I/O core: one entry point that takes upstream events and returns actions.

The `ordering` module merges the streams. The core dispatches to it and records recent events and actions in a story.
"""

from flashblocks.story import Story
from flashblocks.websocket_proxy.actions import Action
from flashblocks.websocket_proxy.events import (
    Event,
    FlashblockEvent,
    ReplayProgressEvent,
    TickEvent,
    UpstreamDownEvent,
    UpstreamUpEvent,
)
from flashblocks.websocket_proxy.ordering import OrderSettings, StreamMerger
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame, RewindFrame, SealedFrame


class WebsocketProxyCore:
    """Dispatches events to the stream merger and records each step for incident analysis."""

    def __init__(self, settings: OrderSettings) -> None:
        self.ordering = StreamMerger(settings)
        self.story = Story(self, _retained_bytes, omitted_fields=("item",))

    def step(self, event: Event, now: float) -> list[Action]:
        """Handle one event at monotonic time `now` (seconds), and return the actions to execute, in order."""
        if self.story.is_full:
            self.story.start_segment()
        actions = self._dispatch(event, now)
        self.story.record(now, event, None, actions)
        return actions

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self.ordering.check()

    def _dispatch(self, event: Event, now: float) -> list[Action]:
        ordering = self.ordering
        match event:
            case FlashblockEvent():
                return ordering.on_flashblock(event, now)
            case RewindFrame():
                return ordering.on_rewind(event, now)
            case SealedFrame():
                return ordering.on_head(event)
            case UpstreamUpEvent(upstream, resumable):
                ordering.on_upstream_up(upstream, resumable)
                return ordering.tick(now)  # the new upstream may be able to fill an open gap
            case UpstreamDownEvent(upstream):
                return ordering.on_upstream_down(upstream, now)
            case ReplayProgressEvent(upstream):
                return ordering.on_replay_progress(upstream, now)
            case TickEvent():
                return ordering.tick(now)


def _retained_bytes(event: Event) -> int:
    """Return the number of flashblock bytes that an event keeps in memory."""
    match event:
        case FlashblockEvent(item=FlashblockFrame(body=body)):
            return len(body)
        case FlashblockEvent(item=ExternalFlashblock(text=text)):
            return len(text)
    return 0
