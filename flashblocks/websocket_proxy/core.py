"""The websocket-proxy's core: one door, what upstreams do in, what subscribers get out.

How the streams become one is `ordering`'s business; here its last facts and decisions are kept.
"""

import msgspec

from flashblocks.story import Story
from flashblocks.websocket_proxy.ordering import Action, FlashblockEvent, OrderSettings, StreamMerger
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame, RewindFrame


class UpstreamUpEvent(msgspec.Struct, frozen=True):
    """A link is up; `resumable`: whoever is there understands `?from=`."""

    upstream: int
    resumable: bool


class UpstreamDownEvent(msgspec.Struct, frozen=True):
    """A link is lost."""

    upstream: int


class TickEvent(msgspec.Struct, frozen=True):
    """The time has come that `wakes_at` named."""


Event = FlashblockEvent | RewindFrame | UpstreamUpEvent | UpstreamDownEvent | TickEvent


class WebsocketProxyCore:
    """See the module's docstring."""

    def __init__(self, settings: OrderSettings) -> None:
        self.ordering = StreamMerger(settings)
        self.story = Story(self, _retained_bytes, omitted_fields=("item",))

    def step(self, event: Event, now: float) -> list[Action]:
        """Take in one fact at this time (seconds, of a clock that never jumps) and say what to do, in order."""
        if self.story.is_full:
            self.story.start_segment()
        actions = self._dispatch(event, now)
        self.story.record(now, event, None, actions)
        return actions

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        self.ordering.check()

    def _dispatch(self, event: Event, now: float) -> list[Action]:
        ordering = self.ordering
        match event:
            case FlashblockEvent():
                return ordering.on_flashblock(event, now)
            case RewindFrame():
                return ordering.on_rewind(event, now)
            case UpstreamUpEvent(upstream, resumable):
                ordering.on_upstream_up(upstream, resumable)
                return ordering.tick(now)  # it may be the one that can fill a gap
            case UpstreamDownEvent(upstream):
                return ordering.on_upstream_down(upstream, now)
            case TickEvent():
                return ordering.tick(now)


def _retained_bytes(event: Event) -> int:
    """How many bytes of flashblocks a fact holds on to."""
    match event:
        case FlashblockEvent(item=FlashblockFrame(body=body)):
            return len(body)
        case FlashblockEvent(item=ExternalFlashblock(text=text)):
            return len(text)
    return 0
