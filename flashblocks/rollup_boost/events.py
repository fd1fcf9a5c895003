"""Events that the rollup-boost core consumes.

`payload_id` is always the id computed locally from the head and the attributes. `token` identifies a pending request in
the actor. Times are in seconds.
"""

import enum

import msgspec

from flashblocks.rollup_boost.health import Health
from flashblocks.rollup_boost.selection import ExecutionMode, PayloadCandidate, PayloadSource
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import FlashblockFrame


class EngineTarget(enum.Enum):
    """One of the two execution clients behind rollup-boost."""

    FALLBACK_EL = "l2"
    BUILDER = "builder"


class ApplyStatus(enum.Enum):
    """An execution client's response to a flashblock.

    UNREACHABLE means that there was no response. WORKING means that execution is still in progress; a repeated request
    continues it and returns the result when it is ready.
    """

    WORKING = "WORKING"
    VALID = "VALID"
    DUPLICATE = "DUPLICATE"
    INVALID = "INVALID"
    GAP = "GAP"
    UNKNOWN_PARENT = "UNKNOWN_PARENT"
    UNREACHABLE = "UNREACHABLE"


class ForkchoiceUpdatedEvent(msgspec.Struct, frozen=True):
    """op-node called engine_forkchoiceUpdated. `payload_id` is computed locally, and is empty without attributes."""

    token: int
    head: bytes
    attributes: PayloadAttributes | None
    payload_id: bytes


class PayloadIdReceivedEvent(msgspec.Struct, frozen=True):
    """A client responded to a forkchoice update with attributes. `client_id` is its payload id, if it gave one."""

    target: EngineTarget
    payload_id: bytes
    client_id: bytes | None


class EngineCallFinishedEvent(msgspec.Struct, frozen=True):
    """A forkchoiceUpdated or newPayload call to a client finished. An empty `failure` means success."""

    target: EngineTarget
    failure: str = ""


class ClientConnectionEvent(msgspec.Struct, frozen=True):
    """The connection that monitors a client's liveness opened or closed."""

    target: EngineTarget
    up: bool


class HeadPolledEvent(msgspec.Struct, frozen=True):
    """The periodic poll of a client's head finished. An empty `failure` means success."""

    target: EngineTarget
    timestamp_s: int = 0
    failure: str = ""
    number: int = 1


class FlashblockReceivedEvent(msgspec.Struct, frozen=True):
    """The builder sent a flashblock."""

    frame: FlashblockFrame
    flashblock: Flashblock


class MalformedMessageEvent(msgspec.Struct, frozen=True):
    """The builder sent a message that is not a flashblock."""

    detail: str


class BuilderBusyEvent(msgspec.Struct, frozen=True):
    """Heartbeat from the builder: its next flashblock is slow. Repeated until the flashblock is ready."""


class ApplyResultEvent(msgspec.Struct, frozen=True):
    """A client's response to an `ApplyFlashblockAction`."""

    target: EngineTarget
    payload_id: bytes
    index: int
    digest: bytes
    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    execution_result: bytes = b""  # from executing a committed flashblock


class FallbackBuildResultEvent(msgspec.Struct, frozen=True):
    """The fallback EL's response to a `BuildFallbackFlashblockAction`.

    On failure `frame` is None and `error` gives the reason. `in_progress` means that the build is still running and the
    request must be repeated.
    """

    payload_id: bytes
    index: int
    frame: FlashblockFrame | None = None
    flashblock: Flashblock | None = None
    error: str = ""
    in_progress: bool = False


class FlashblockCommittedEvent(msgspec.Struct, frozen=True):
    """The conductor committed this flashblock to the Raft log."""

    frame: FlashblockFrame


class FlashblockRejectedEvent(msgspec.Struct, frozen=True):
    """The conductor rejected a submitted flashblock."""

    payload_id: bytes
    index: int
    reason: str


class BlockSealedEvent(msgspec.Struct, frozen=True):
    """The conductor sealed block `number`."""

    number: int


class RewindEvent(msgspec.Struct, frozen=True):
    """The chain was rewound to block `number`, and new payloads use `era`. Applied once per leader epoch."""

    epoch: int
    number: int
    era: int


class LeadershipEvent(msgspec.Struct, frozen=True):
    """The conductor reported whether this group is the leader. Also sent whenever the conductor connects."""

    epoch: int
    leading: bool


class ConductorDisconnectedEvent(msgspec.Struct, frozen=True):
    """The connection to the conductor closed."""


class GetPayloadEvent(msgspec.Struct, frozen=True):
    """op-node called engine_getPayload with the payload id that the fallback EL returned."""

    token: int
    client_id: bytes


class ClientPayloadsEvent(msgspec.Struct, frozen=True):
    """The response to a `FetchClientPayloadsAction`: each client's own payload, or None if it has none.

    `l2_flashblocks` is the fallback EL's payload as flashblocks; it is empty if the client cannot provide them.
    """

    token: int
    client_id: bytes
    l2: PayloadCandidate | None
    builder: PayloadCandidate | None
    l2_flashblocks: tuple[tuple[FlashblockFrame, Flashblock], ...] = ()


class ExecutionModeSetEvent(msgspec.Struct, frozen=True):
    """The operator changed the execution mode."""

    mode: ExecutionMode


class TickEvent(msgspec.Struct, frozen=True):
    """The time requested by a `ScheduleTickAction` has been reached."""


Event = (
    ForkchoiceUpdatedEvent
    | PayloadIdReceivedEvent
    | EngineCallFinishedEvent
    | ClientConnectionEvent
    | HeadPolledEvent
    | FlashblockReceivedEvent
    | MalformedMessageEvent
    | BuilderBusyEvent
    | ApplyResultEvent
    | FallbackBuildResultEvent
    | FlashblockCommittedEvent
    | FlashblockRejectedEvent
    | BlockSealedEvent
    | RewindEvent
    | LeadershipEvent
    | ConductorDisconnectedEvent
    | GetPayloadEvent
    | ClientPayloadsEvent
    | ExecutionModeSetEvent
    | TickEvent
)


class ForwardForkchoiceAction(msgspec.Struct, frozen=True):
    """Forward the forkchoice update to the fallback EL, and also to the builder if `to_builder` is set.

    `attributes` and `payload_id` are the ones to use; they may differ from those that op-node sent.
    """

    token: int
    to_builder: bool
    attributes: PayloadAttributes | None = None
    payload_id: bytes = b""


class ApplyFlashblockAction(msgspec.Struct, frozen=True):
    """Have a client execute a flashblock. The result is an `ApplyResultEvent`.

    `execution_result` is the fallback EL's result, which the builder can reuse.
    """

    target: EngineTarget
    payload_id: bytes
    frame: FlashblockFrame
    execution_result: bytes = b""


class BuildFallbackFlashblockAction(msgspec.Struct, frozen=True):
    """Have the fallback EL build this flashblock from its pool. The result is a `FallbackBuildResultEvent`."""

    payload_id: bytes
    index: int


class SubmitFlashblockAction(msgspec.Struct, frozen=True):
    """Submit a validated flashblock to the conductor to be committed."""

    frame: FlashblockFrame


class PublishFlashblockAction(msgspec.Struct, frozen=True):
    """Publish a committed flashblock to the public subscribers."""

    frame: FlashblockFrame


class RequestResendAction(msgspec.Struct, frozen=True):
    """Reconnect to the builder, which then resends the open block's flashblocks, including the missing one."""


class ResumeBuilderAction(msgspec.Struct, frozen=True):
    """Repeat this block's forkchoice update to a builder that has reconnected and caught up."""

    payload_id: bytes


class FetchClientPayloadsAction(msgspec.Struct, frozen=True):
    """Fetch the payloads of the fallback EL and the builder. The result is a `ClientPayloadsEvent`.

    The builder is queried only if `builder_id` is set. With `flashblocks`, the fallback EL's payload is also fetched as
    flashblocks.
    """

    token: int
    client_id: bytes
    builder_id: bytes | None
    flashblocks: bool = False


class ReturnEnvelopeAction(msgspec.Struct, frozen=True):
    """Respond to getPayload with the block assembled from the committed flashblocks."""

    token: int
    envelope: Envelope
    flashblocks: int


class ReturnClientPayloadAction(msgspec.Struct, frozen=True):
    """Respond to getPayload with the payload fetched from `source`, or with an error if `source` is None."""

    token: int
    source: PayloadSource | None


class StopBuilderJobAction(msgspec.Struct, frozen=True):
    """Call getPayload on the builder, so that it stops building the block."""

    builder_id: bytes


class SetHealthAction(msgspec.Struct, frozen=True):
    """Report the current health to the conductor."""

    health: Health


class IncrementCounterAction(msgspec.Struct, frozen=True):
    """Increment the counter `metric`. `detail` is only logged."""

    metric: str
    reason: str = ""
    detail: str = ""
    amount: int = 1


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any previously scheduled tick."""

    at_s: float


Action = (
    ForwardForkchoiceAction
    | ApplyFlashblockAction
    | BuildFallbackFlashblockAction
    | SubmitFlashblockAction
    | PublishFlashblockAction
    | RequestResendAction
    | ResumeBuilderAction
    | FetchClientPayloadsAction
    | ReturnEnvelopeAction
    | ReturnClientPayloadAction
    | StopBuilderJobAction
    | SetHealthAction
    | IncrementCounterAction
    | ScheduleTickAction
)
