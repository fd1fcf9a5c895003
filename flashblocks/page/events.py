"""Events shown on the live page, live or replayed. Each is a JSON object tagged by `kind`; `at` is Unix seconds."""

import msgspec


class FlashblockEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="flashblock", omit_defaults=True):
    """A flashblock was published on the public stream.

    `transactions` counts user transactions. `gas_used` is cumulative for the block, and `gas_limit` is set only at
    index 0. `whole` marks a single-flashblock block, of which there are several per second.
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
    """The proxy announced that a range of a block's flashblocks is unavailable."""

    at: float
    number: int
    index_from: int
    index_to: int


class RewindEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="rewound"):
    """A quorum of conductors rewound the chain to block `number`."""

    at: float
    number: int
    reason: str


class LeaderEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="leads"):
    """A group became the leader in the given leader epoch."""

    at: float
    group: str
    epoch: int


class LeadershipEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="leadership"):
    """The conductors report that `group` leads now, or that none does if it is empty.

    `quorum_problem` says why there is no quorum, and is empty if there is one.
    """

    at: float
    group: str
    epoch: int
    quorum_problem: str


class FailoverCauseEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="cause"):
    """The leader of `epoch` reported why it took over. `component` is the one that failed, or empty.

    `took_ms` is the failover pause, or None if there was no earlier leader.
    """

    at: float
    epoch: int
    component: str
    reason: str
    trace_id: str
    took_ms: float | None = None


class ComponentStateEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="component"):
    """A component changed state. `state` is well, unwell, hung, down or starting; `words` is its status text."""

    at: float
    name: str
    state: str
    words: str


class FaultEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="deed", omit_defaults=True):
    """A fault was injected into the components in `hurt`. `number` is its id; it is lifted at `until` (0: never)."""

    at: float
    number: int
    text: str
    hurt: tuple[str, ...] = ()
    until: float = 0.0


class DrillEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="drill"):
    """Progress of a drill started from the page.

    `state` is runs, pass, fail or given up. `kept` is the name of the saved history, if there is one.
    """

    at: float
    name: str
    state: str
    text: str
    kept: str


class LatencyEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="latency"):
    """Count and mean send-to-preconfirmation latency of the transactions since the previous such event."""

    at: float
    transactions: int
    mean_ms: float


class GuaranteeEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="promise"):
    """Guarantee `number` holds (`kept`), or was violated as described in `text`.

    If it is `kept` and has a `text`, it cannot be checked for that reason. The observations began at `since`, if that
    was before `at`.
    """

    at: float
    number: int
    kept: bool
    text: str
    since: float | None = None


class MonitoringEvent(msgspec.Struct, frozen=True, tag_field="kind", tag="watching"):
    """Monitoring started or stopped. No events are recorded while it is off."""

    at: float
    on: bool


Event = (
    FlashblockEvent
    | GapEvent
    | RewindEvent
    | LeaderEvent
    | LeadershipEvent
    | FailoverCauseEvent
    | ComponentStateEvent
    | FaultEvent
    | DrillEvent
    | LatencyEvent
    | GuaranteeEvent
    | MonitoringEvent
)


def state_key(event: Event) -> tuple[str, str | int] | None:
    """Return the key of the state that an event updates, or None for an event that carries no lasting state."""
    if isinstance(event, ComponentStateEvent):
        return "component", event.name
    if isinstance(event, GuaranteeEvent):
        return "promise", event.number
    if isinstance(event, LeaderEvent | LeadershipEvent | FailoverCauseEvent | DrillEvent | MonitoringEvent):
        return str(event.__struct_config__.tag), ""
    return None
