"""The input events of `BuilderCore`. Times are Unix seconds."""

from flashblocks.core_types import BaseEvent


class PayloadAttributesEvent(BaseEvent, frozen=True):
    """A forkchoice update with payload attributes arrived.

    ``followed_index`` is the last index of this payload that was already executed here, or None.
    """

    payload_id: bytes
    timestamp_s: float
    no_tx_pool: bool = False
    followed_index: int | None = None
    single_flashblock: bool = False
    on_demand: bool = False


class CandidateBuiltEvent(BaseEvent, frozen=True):
    """The requested flashblock has its final candidate."""

    payload_id: bytes
    index: int
    execution_s: float = 0.0  # the time that its transactions took, without waits for a CPU


class BuildFailedEvent(BaseEvent, frozen=True):
    """The requested flashblock could not be built."""

    payload_id: bytes
    index: int


class FlashblockCommittedEvent(BaseEvent, frozen=True):
    """A committed flashblock was executed here. ``foreign`` is true if it differs from this builder's own."""

    payload_id: bytes
    index: int
    foreign: bool


class GetPayloadEvent(BaseEvent, frozen=True):
    """getPayload was called: the published flashblocks are the block, and no more may follow."""

    payload_id: bytes


class FlushEvent(BaseEvent, frozen=True):
    """A caller on a development chain waits for a transaction in the pool, so the next flashblock is due now."""


class TickEvent(BaseEvent, frozen=True):
    """The time requested by ``ScheduleTickAction`` has come."""


Event = (
    PayloadAttributesEvent
    | CandidateBuiltEvent
    | BuildFailedEvent
    | FlashblockCommittedEvent
    | GetPayloadEvent
    | FlushEvent
    | TickEvent
)
