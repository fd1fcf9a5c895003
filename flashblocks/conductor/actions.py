"""Actions: the outputs of the conductor's core, which its actor executes."""

from enum import Enum, auto

import msgspec

from flashblocks.conductor.control_table import PlannedOperation
from flashblocks.conductor.health import Health
from flashblocks.core_types import BaseAction
from flashblocks.replicated_state.commands import Command, StateChange
from flashblocks.replicated_state.state import CommittedFlashblocks, SealedBlock
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame, SealedFrame


class Payload(msgspec.Struct, frozen=True):
    """A complete block that is to be sealed.

    Attributes:
        is_open_block: Whether it equalled the open block's flashblocks, field by field, when it arrived.
        body: The envelope, as the Raft log stores it.
    """

    number: int
    parent_hash: bytes
    block_hash: bytes
    timestamp: int
    transaction_count: int
    is_open_block: bool
    body: bytes


class ProposeAction(BaseAction, frozen=True):
    """Propose a command to Raft. `frame` is set if the command appends a flashblock."""

    command: Command
    timeout_s: float
    frame: FlashblockFrame | None = None


class PublishAction(BaseAction, frozen=True):
    """Publish a committed flashblock on the public stream.

    Attributes:
        republished: An earlier leader may already have published it.
        known_duplicate: An earlier leader certainly published it. It is sent only to subscribers that drop duplicates,
            not to plain JSON subscribers.
    """

    frame: FlashblockFrame
    republished: bool = False
    known_duplicate: bool = False


class SendToRollupBoostAction(BaseAction, frozen=True):
    """Send a frame to the local rollup-boost, if it is connected."""

    frame: Frame


class AnnounceRewindAction(BaseAction, frozen=True):
    """Announce a committed rewind to all subscribers of the public stream, on leader and followers alike."""

    frame: RewindFrame


class AnnounceHeadAction(BaseAction, frozen=True):
    """Announce the committed head to all subscribers of the public stream, on leader and followers alike."""

    frame: SealedFrame


class StartBuildAction(BaseAction, frozen=True):
    """Start a build whose forced transactions are those of the open block. `no_tx_pool` allows no others.

    Attributes:
        unpublished: Further forced transactions, from a streamed block that is too large to be sealed whole.
    """

    block: CommittedFlashblocks
    no_tx_pool: bool
    unpublished: tuple[bytes, ...] = ()


class GetPayloadAction(BaseAction, frozen=True):
    """End a build and fetch its payload. The block's timestamp selects the version of the Engine API."""

    payload_id: bytes
    timestamp: int


class ValidatePayloadAction(BaseAction, frozen=True):
    """Have the engine execute a payload."""

    payload: Payload


EngineAction = StartBuildAction | GetPayloadAction | ValidatePayloadAction


class CompleteCommitRequestAction(BaseAction, frozen=True):
    """Respond to the commit request with this token. Without an error, its payload is sealed."""

    token: int
    error: str | None


class QueryOpNodeAction(BaseAction, frozen=True):
    """Query the op-node's status. `operation_count` is the number of control operations started so far."""

    operation_count: int


class QueryRollupBoostAction(BaseAction, frozen=True):
    """Query rollup-boost's health."""


class QueryEngineHeadAction(BaseAction, frozen=True):
    """Query the number of the fallback EL's head."""


class StartSequencerAction(BaseAction, frozen=True):
    """Start the op-node's sequencer on top of this block."""

    block_hash: bytes


class StopSequencerAction(BaseAction, frozen=True):
    """Stop the op-node's sequencer."""


class CancelStopSequencerAction(BaseAction, frozen=True):
    """Cancel the pending request to stop the sequencer."""


class RestartSequencerAction(BaseAction, frozen=True):
    """Stop the op-node's sequencer, and start it on top of this block. The next status shows the result."""

    block_hash: bytes


class PushBlockAction(BaseAction, frozen=True):
    """Push a sealed block to the op-node.

    Attributes:
        batch_size: The number of blocks in the batch that this block starts; 0 for later blocks of a batch.
        ancestors: The blocks directly below `block`, sent in the same call. The engine has already executed them and
            only needs to be notified of the last block.
        offered: Whether the block is far above the op-node's head, so that accepting it does not mean importing it.
    """

    block: SealedBlock
    batch_size: int
    ancestors: tuple[SealedBlock, ...] = ()
    offered: bool = False


class BackfillOpNodeAction(BaseAction, frozen=True):
    """Push the blocks that a stalled op-node lacks below `below_number`, after a reset if its engine lost blocks."""

    below_number: int


class RewindOpNodeAction(BaseAction, frozen=True):
    """Reset the op-node's head to this block, because the blocks above it were rewound."""

    number: int
    block_hash: bytes


class AlignEngineAction(BaseAction, frozen=True):
    """Make sure that this block, the op-node's head, is on the canonical chain of its execution client."""

    number: int
    block_hash: bytes


class FindCommonAncestorAction(BaseAction, frozen=True):
    """Find the newest block below `number` that is committed, and an ancestor of the op-node's `safe_head`."""

    number: int
    safe_head: tuple[int, bytes] | None = None


class FindRewindTargetAction(BaseAction, frozen=True):
    """Find a committed ancestor of the op-node's head, if that head is not on the committed chain."""

    head_number: int
    head_hash: bytes


class AdoptBlocksAction(BaseAction, frozen=True):
    """Commit the op-node's blocks up to this one, which were built without a quorum.

    `BlockAdopter` does that. The actor gets this action only under an override, and continues from that block.
    """

    epoch: int
    number: int
    block_hash: bytes


class FetchBlockAction(BaseAction, frozen=True):
    """Fetch a block from the local execution client: `head` or its ancestor, or without one the canonical block."""

    number: int
    head: tuple[int, bytes] | None = None


class RecordAdoptionAction(BaseAction, frozen=True):
    """Log that blocks `first` to `last` were adopted or, with an `error`, that block `first` was not."""

    first: int
    last: int
    error: str | None


class CompleteOperatorRequestAction(BaseAction, frozen=True):
    """Respond to the request with this token. `epoch` is that of a rewind."""

    token: int
    error: str | None = None
    epoch: int = 0


class OpenStandaloneAction(BaseAction, frozen=True):
    """Make sure that there is no quorum, and create the standalone state from this node's log unless it exists."""


class OverrideTransition(Enum):
    """A step of a leader override that changes the state in effect, or discards the standalone one."""

    STARTED = auto()
    """The standalone state is in effect."""
    SUSPENDED = auto()
    """The sequencer has stopped, and Raft's state is in effect. The standalone blocks are kept."""
    REJOINED = auto()
    """A quorum has committed the standalone blocks, or has rejected the rest of them."""
    OUTVOTED = auto()
    """A quorum has committed something else."""


class SelectStateAction(BaseAction, frozen=True):
    """Take a step of the override, report that to the core, and then pass on `change` as one of the new state."""

    transition: OverrideTransition
    change: StateChange | None = None
    replayed: bool = False


class TransferLeadershipAction(BaseAction, frozen=True):
    """Transfer leadership to `target` (None: the most caught-up member) and wait for the result."""

    target: str | None
    timeout_s: float
    before_claim: bool = False
    """Whether the target is a standalone peer, which must lead before this node claims an epoch."""
    may_step_down: bool = False
    """Whether to let the others elect any successor if this leader's link is too slow for a transfer."""


class CompleteTransferRequestAction(BaseAction, frozen=True):
    """Complete the transfer request with this token. `ok` means that this node no longer leads."""

    token: int
    ok: bool


class SetElectionPriorityAction(BaseAction, frozen=True):
    """Set whether this node delays its candidacy in Raft elections so that other members win."""

    low_priority: bool


class RecordOperationStartAction(BaseAction, frozen=True):
    """Record the start of a control operation in logs, traces and metrics."""

    planned: PlannedOperation


class RecordOperationEndAction(BaseAction, frozen=True):
    """Record the end of a control operation in logs, traces and metrics."""

    planned: PlannedOperation
    ok: bool


class RecordHealthCheckAction(BaseAction, frozen=True):
    """Record the result of one health check in the metrics."""

    health: Health


class ScheduleTickAction(BaseAction, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any tick scheduled earlier."""

    at_s: float


Action = (
    ProposeAction
    | PublishAction
    | SendToRollupBoostAction
    | AnnounceRewindAction
    | AnnounceHeadAction
    | EngineAction
    | CompleteCommitRequestAction
    | QueryOpNodeAction
    | QueryRollupBoostAction
    | QueryEngineHeadAction
    | StartSequencerAction
    | StopSequencerAction
    | CancelStopSequencerAction
    | RestartSequencerAction
    | PushBlockAction
    | BackfillOpNodeAction
    | RewindOpNodeAction
    | AlignEngineAction
    | FindCommonAncestorAction
    | FindRewindTargetAction
    | AdoptBlocksAction
    | FetchBlockAction
    | RecordAdoptionAction
    | CompleteOperatorRequestAction
    | OpenStandaloneAction
    | SelectStateAction
    | TransferLeadershipAction
    | CompleteTransferRequestAction
    | SetElectionPriorityAction
    | RecordOperationStartAction
    | RecordOperationEndAction
    | RecordHealthCheckAction
    | ScheduleTickAction
)
