"""What rollup-boost's core is told, and what it decides: the types of its one door.

``payload_id`` is always our own (computed from head and attributes) where a block is meant; ``token`` names a waiting
caller of the shell.  Times are seconds.
"""

import enum

import msgspec

from flashblocks.rollup_boost.health import Health
from flashblocks.rollup_boost.selection import ExecutionMode, PayloadCandidate, PayloadSource
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import FlashblockFrame


class EngineTarget(enum.Enum):
    """The two execution clients behind us."""

    FALLBACK_EL = "l2"
    BUILDER = "builder"


class ApplyStatus(enum.Enum):
    """What an execution client said to a flashblock; UNREACHABLE when it said nothing.

    WORKING: it is still at it. Asked again, it goes on, and answers with the verdict when it has one.
    """

    WORKING = "WORKING"
    VALID = "VALID"
    DUPLICATE = "DUPLICATE"
    INVALID = "INVALID"
    GAP = "GAP"
    UNKNOWN_PARENT = "UNKNOWN_PARENT"
    UNREACHABLE = "UNREACHABLE"


class ForkchoiceUpdatedEvent(msgspec.Struct, frozen=True):
    """engine_forkchoiceUpdated arrived; ``payload_id`` is ours for these attributes, empty without any."""

    token: int
    head: bytes
    attributes: PayloadAttributes | None
    payload_id: bytes


class PayloadIdReceivedEvent(msgspec.Struct, frozen=True):
    """A client answered a forkchoice update with attributes by its own id for the payload, or by none."""

    target: EngineTarget
    payload_id: bytes
    client_id: bytes | None


class EngineCallFinishedEvent(msgspec.Struct, frozen=True):
    """A forkchoice update or newPayload to a client ended; empty ``failure`` means it succeeded."""

    target: EngineTarget
    failure: str = ""


class ClientConnectionEvent(msgspec.Struct, frozen=True):
    """A client's lifeline opened or closed."""

    target: EngineTarget
    up: bool


class HeadPolledEvent(msgspec.Struct, frozen=True):
    """The periodic look at a client's head; empty ``failure`` means it answered."""

    target: EngineTarget
    timestamp_s: int = 0
    failure: str = ""
    number: int = 1


class FlashblockReceivedEvent(msgspec.Struct, frozen=True):
    """The builder sent a flashblock."""

    frame: FlashblockFrame
    flashblock: Flashblock


class MalformedMessageEvent(msgspec.Struct, frozen=True):
    """The builder sent something that is not a flashblock."""

    detail: str


class BuilderBusyEvent(msgspec.Struct, frozen=True):
    """The builder says that its next flashblock needs longer; it goes on saying so as long as that lasts."""


class ApplyResultEvent(msgspec.Struct, frozen=True):
    """A client's answer to ``Apply``."""

    target: EngineTarget
    payload_id: bytes
    index: int
    digest: bytes
    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    execution_result: bytes = b""  # by executing a committed one


class FallbackBuildResultEvent(msgspec.Struct, frozen=True):
    """The execution client's answer to ``StandIn``; ``frame`` is None where it could not, and ``error`` says why.

    ``working``: it is still at it, and to be asked again.
    """

    payload_id: bytes
    index: int
    frame: FlashblockFrame | None = None
    flashblock: Flashblock | None = None
    error: str = ""
    in_progress: bool = False


class FlashblockCommittedEvent(msgspec.Struct, frozen=True):
    """The ledger holds this flashblock."""

    frame: FlashblockFrame


class FlashblockRejectedEvent(msgspec.Struct, frozen=True):
    """The ledger did not take an offered flashblock."""

    payload_id: bytes
    index: int
    reason: str


class BlockSealedEvent(msgspec.Struct, frozen=True):
    """The block of this number is sealed."""

    number: int


class RewindEvent(msgspec.Struct, frozen=True):
    """The ledger withdrew what came after this block, once per epoch; payloads are begun in another era now."""

    epoch: int
    number: int
    era: int


class LeadershipEvent(msgspec.Struct, frozen=True):
    """The conductor says whether this group leads; also sent whenever its link comes up."""

    epoch: int
    leading: bool


class ConductorDisconnectedEvent(msgspec.Struct, frozen=True):
    """The conductor's link closed."""


class GetPayloadEvent(msgspec.Struct, frozen=True):
    """engine_getPayload arrived, with the id that the execution client gave out."""

    token: int
    client_id: bytes


class ClientPayloadsEvent(msgspec.Struct, frozen=True):
    """The answer to ``AskForBlocks``: complete blocks of the clients, None where there is none.

    ``l2_flashblocks`` is the execution client's block as flashblocks, empty where it cannot give them.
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
    """The time asked for by ``WakeAt`` has come."""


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
    """Send the forkchoice update to the execution client, and to the builder if so said.

    ``attributes`` go along, under ``payload_id``; they need not be those that came.
    """

    token: int
    to_builder: bool
    attributes: PayloadAttributes | None = None
    payload_id: bytes = b""


class ApplyFlashblockAction(msgspec.Struct, frozen=True):
    """Have a client execute a flashblock and answer with ``Applied``; ``found`` is what the other one found in it."""

    target: EngineTarget
    payload_id: bytes
    frame: FlashblockFrame
    execution_result: bytes = b""


class BuildFallbackFlashblockAction(msgspec.Struct, frozen=True):
    """Have the execution client make this flashblock of the block, from its pool, and answer with ``StoodIn``."""

    payload_id: bytes
    index: int


class SubmitFlashblockAction(msgspec.Struct, frozen=True):
    """Hand a judged flashblock to the conductor for commit."""

    frame: FlashblockFrame


class PublishFlashblockAction(msgspec.Struct, frozen=True):
    """Give a promised flashblock to the public subscribers."""

    frame: FlashblockFrame


class RequestResendAction(msgspec.Struct, frozen=True):
    """Connect to the builder anew: it greets with the open block's flashblocks, the missing one among them."""


class ResumeBuilderAction(msgspec.Struct, frozen=True):
    """Send the builder this block's forkchoice update once more: it came back and stands where the block stands."""

    payload_id: bytes


class FetchClientPayloadsAction(msgspec.Struct, frozen=True):
    """Ask the execution client (and the builder) for their own blocks and answer with ``BlocksOffered``.

    ``flashblocks``: ask for the execution client's block as flashblocks too.
    """

    token: int
    client_id: bytes
    builder_id: bytes | None
    flashblocks: bool = False


class ReturnEnvelopeAction(msgspec.Struct, frozen=True):
    """Answer getPayload with the block of the promised flashblocks."""

    token: int
    envelope: Envelope
    flashblocks: int


class ReturnClientPayloadAction(msgspec.Struct, frozen=True):
    """Answer getPayload with the block got from this client; None: there is none."""

    token: int
    source: PayloadSource | None


class StopBuilderJobAction(msgspec.Struct, frozen=True):
    """Tell the builder, by getPayload, that its block is closed."""

    builder_id: bytes


class SetHealthAction(msgspec.Struct, frozen=True):
    """The health changed."""

    health: Health


class IncrementCounterAction(msgspec.Struct, frozen=True):
    """Count an event under the metric's name; ``detail`` is for the log."""

    metric: str
    reason: str = ""
    detail: str = ""
    amount: int = 1


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Call ``step`` with a Tick at this time; replaces an earlier request."""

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
