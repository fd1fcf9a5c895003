"""What happens on the live page, live or replayed: each is one JSON object with its `kind`; `at` is Unix seconds."""

from __future__ import annotations

import msgspec


class FlashblockEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="flashblock", omit_defaults=True):
    """One flashblock of the public stream.

    `transactions` are those of users; `gas_used` is the block's so far; only index 0 tells `gas_limit`. `whole`: it is
    all of its block, one of several to a second.
    """

    at: float
    epoch: int
    number: int
    index: int
    transactions: int
    gas_used: int
    gas_limit: int = 0
    whole: bool = False


class GapEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="gap"):
    """The proxy said that these flashblocks of a block cannot be had."""

    at: float
    number: int
    index_from: int
    index_to: int


class RewindEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="rewound"):
    """A majority took the chain back to this block, on somebody's word."""

    at: float
    number: int
    reason: str


class LeaderEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="leads"):
    """A group leads since then, in this epoch."""

    at: float
    group: str
    epoch: int


class ComponentStateEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="component"):
    """A component is now so: `state` is well, unwell, hung, down or starting; `words` are its own."""

    at: float
    name: str
    state: str
    words: str


class FaultEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="deed", omit_defaults=True):
    """Something was done to components; `number` names it, `until` is when it is undone, 0 for what is not."""

    at: float
    number: int
    text: str
    hurt: tuple[str, ...] = ()
    until: float = 0.0


class DrillEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="drill"):
    """A drill that was started here: `state` is runs, pass, fail or given up; `kept` names its history, if any."""

    at: float
    name: str
    state: str
    text: str
    kept: str


class LatencyEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="latency"):
    """So many transactions were preconfirmed since the last one, so long after they were sent (mean)."""

    at: float
    transactions: int
    mean_ms: float


class GuaranteeEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="promise"):
    """A promise of the system is kept since then, or was broken then, by what `text` says."""

    at: float
    number: int
    kept: bool
    text: str


class MonitoringEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="watching"):
    """Somebody looks, or nobody does any more: what happens in between is not written down."""

    at: float
    on: bool


Event = (
    FlashblockEvent
    | GapEvent
    | RewindEvent
    | LeaderEvent
    | ComponentStateEvent
    | FaultEvent
    | DrillEvent
    | LatencyEvent
    | GuaranteeEvent
    | MonitoringEvent
)


def state_key(event: Event) -> tuple[str, str | int] | None:
    """What an event says the present state of; None for one that only happened."""
    if isinstance(event, ComponentStateEvent):
        return "component", event.name
    if isinstance(event, GuaranteeEvent):
        return "promise", event.number
    if isinstance(event, LeaderEvent):
        return "leads", ""
    if isinstance(event, DrillEvent):
        return "drill", ""
    return None
