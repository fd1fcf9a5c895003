"""Events that the rollup-boost core consumes.

`payload_id` is always the id computed locally from the head and the attributes. `token` identifies a pending request in
the actor. Times are in seconds.
"""

import enum

from flashblocks.core_types import BaseEvent
from flashblocks.rollup_boost.selection import ExecutionMode, PayloadSummary
from flashblocks.wire.engine import PayloadAttributes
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


class ForkchoiceUpdatedEvent(BaseEvent, frozen=True):
    """op-node called engine_forkchoiceUpdated. `payload_id` is computed locally, and is empty without attributes."""

    token: int
    head: bytes
    attributes: PayloadAttributes | None
    payload_id: bytes


class PayloadIdReceivedEvent(BaseEvent, frozen=True):
    """A client responded to a forkchoice update with attributes. `client_id` is its payload id, if it gave one."""

    target: EngineTarget
    payload_id: bytes
    client_id: bytes | None


class EngineCallFinishedEvent(BaseEvent, frozen=True):
    """A forkchoiceUpdated or newPayload call to a client finished. An empty `failure` means success."""

    target: EngineTarget
    failure: str = ""


class ClientConnectionEvent(BaseEvent, frozen=True):
    """The connection that monitors a client's liveness opened or closed. An external builder streams JSON on it."""

    target: EngineTarget
    up: bool
    is_external: bool = False


class HeadPolledEvent(BaseEvent, frozen=True):
    """The periodic poll of a client's head finished. An empty `failure` means success."""

    target: EngineTarget
    timestamp_s: float = 0
    failure: str = ""
    number: int = 1
    """The head's number, or 0 for the genesis block even if the chain begins later."""


class FlashblockReceivedEvent(BaseEvent, frozen=True):
    """The builder sent a flashblock."""

    frame: FlashblockFrame
    flashblock: Flashblock


class MalformedMessageEvent(BaseEvent, frozen=True):
    """The builder sent a message that is not a flashblock."""

    detail: str


class BuilderBusyEvent(BaseEvent, frozen=True):
    """Heartbeat from the builder: its next flashblock is slow. Repeated until the flashblock is ready."""


class ApplyResultEvent(BaseEvent, frozen=True):
    """A client's response to an `ApplyFlashblockAction`."""

    target: EngineTarget
    payload_id: bytes
    index: int
    digest: bytes
    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    execution_result: bytes = b""  # from executing a committed flashblock


class FallbackBuildResultEvent(BaseEvent, frozen=True):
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


class FlashblockCommittedEvent(BaseEvent, frozen=True):
    """The conductor committed this flashblock to the Raft log."""

    frame: FlashblockFrame


class FlashblockRejectedEvent(BaseEvent, frozen=True):
    """The conductor rejected a submitted flashblock."""

    payload_id: bytes
    index: int
    reason: str


class BlockSealedEvent(BaseEvent, frozen=True):
    """The conductor sealed block `number` in this leader epoch."""

    number: int
    epoch: int = 0


class RewindEvent(BaseEvent, frozen=True):
    """The chain was rewound to block `number`, and new payloads use `era`. Applied once per leader epoch.

    With `block_hash`, the forkchoice update that selects this block tells the execution clients the era.
    """

    epoch: int
    number: int
    era: int
    block_hash: bytes = b""


class LeadershipEvent(BaseEvent, frozen=True):
    """The conductor reported whether this group is the leader. Also sent whenever the conductor connects."""

    epoch: int
    leading: bool


class ConductorDisconnectedEvent(BaseEvent, frozen=True):
    """The connection to the conductor closed."""


class GetPayloadEvent(BaseEvent, frozen=True):
    """op-node called engine_getPayload with the payload id that the fallback EL returned."""

    token: int
    client_id: bytes


class ClientPayloadsEvent(BaseEvent, frozen=True):
    """The response to a `FetchClientPayloadsAction`: each client's own payload, or None if it has none.

    `l2_flashblocks` is the fallback EL's payload as flashblocks; it is empty if the client cannot provide them.
    """

    token: int
    client_id: bytes
    l2: PayloadSummary | None
    builder: PayloadSummary | None
    l2_flashblocks: tuple[tuple[FlashblockFrame, Flashblock], ...] = ()


class ExecutionModeSetEvent(BaseEvent, frozen=True):
    """The operator changed the execution mode."""

    mode: ExecutionMode


class TickEvent(BaseEvent, frozen=True):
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
