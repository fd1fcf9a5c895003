"""The websocket-proxy's core: one door, what upstreams do in, what subscribers get out.

How the streams become one is `ordering`'s business; here its last facts and decisions are kept.
"""

import msgspec

from flashblocks.story import Story
from flashblocks.websocket_proxy.ordering import Arrival, Decision, Ordering, OrderSettings
from flashblocks.wire.foreign import Foreign
from flashblocks.wire.frames import FlashblockFrame, RewindFrame


class UpstreamUp(msgspec.Struct, frozen=True):
    """A link is up; `resumable`: whoever is there understands `?from=`."""

    upstream: int
    resumable: bool


class UpstreamDown(msgspec.Struct, frozen=True):
    """A link is lost."""

    upstream: int


class Tick(msgspec.Struct, frozen=True):
    """The time has come that `wakes_at` named."""


Fact = Arrival | RewindFrame | UpstreamUp | UpstreamDown | Tick


class Core:
    """See the module's docstring."""

    def __init__(self, settings: OrderSettings) -> None:
        self.ordering = Ordering(settings)
        self.story = Story(self, _weight, omitted_fields=("item",))

    def step(self, event: Fact, now: float) -> list[Decision]:
        """Take in one fact at this time (seconds, of a clock that never jumps) and say what to do, in order."""
        if self.story.is_full:
            self.story.start_segment()
        decided = self._decide(event, now)
        self.story.record(now, event, None, decided)
        return decided

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        self.ordering.check()

    def _decide(self, fact: Fact, now: float) -> list[Decision]:
        ordering = self.ordering
        match fact:
            case Arrival():
                return ordering.arrive(fact, now)
            case RewindFrame():
                return ordering.rewound(fact, now)
            case UpstreamUp(upstream, resumable):
                ordering.upstream_up(upstream, resumable)
                return ordering.tick(now)  # it may be the one that can fill a gap
            case UpstreamDown(upstream):
                return ordering.upstream_down(upstream, now)
            case Tick():
                return ordering.tick(now)


def _weight(fact: Fact) -> int:
    """How many bytes of flashblocks a fact holds on to."""
    match fact:
        case Arrival(item=FlashblockFrame(body=body)):
            return len(body)
        case Arrival(item=Foreign(text=text)):
            return len(text)
    return 0
