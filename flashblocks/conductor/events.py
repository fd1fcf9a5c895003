"""Events (inputs) and actions (outputs) of the conductor's core. A result event carries its request."""

from __future__ import annotations

import msgspec

from flashblocks.conductor.candidates import PeerReport, Voter
from flashblocks.conductor.control_table import PlannedOperation
from flashblocks.conductor.health import Health
from flashblocks.replicated_state.commands import Command, ProposalOutcome, StateChange
from flashblocks.replicated_state.state import ReplicatedState, SealedBlock
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """This node's Raft role and replicated state at the time of an event.

    The last three fields describe an operator's leader override.
    """

    replicated_state: ReplicatedState
    """The state in effect: Raft's, or the standalone copy during an override."""
    is_raft_leader: bool
    """Whether this node is the Raft leader."""
    epoch_min: int
    """The lowest leader epoch above all epochs in which this node has published."""
    voters: tuple[Voter, ...] = ()
    """All other members; may be empty on a follower."""
    disk_slow: bool = False
    """Whether this node's disk is slow enough to delay every flashblock."""
    overridden: bool = False
    """Whether this node leads without a quorum under an operator override."""
    standalone: bool = False
    """Whether this node has built blocks without a quorum that no quorum has committed yet."""
    override_changing: bool = False
    """Whether an override is starting or ending; the control loop waits meanwhile."""

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as Raft leader or under an override."""
        return self.overridden or self.is_raft_leader


class OpNodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status reported by an op-node. Timestamps are in seconds on the conductor's clock."""

    head_number: int
    head_hash: bytes
    head_timestamp: float
    safe_timestamp: float
    finalized_number: int = 0
    """Number of the newest block finalized by derivation."""
    safe_number: int = 0
    safe_hash: bytes = b""
    """Hash of the safe head (the newest block derived from L1); empty if not reported."""
    peers: int | None
    """The p2p peer count; None if p2p is disabled and blocks arrive only from the conductor."""
    active: bool
    fork_schedule: str = ""
    """The fork activation times of its configuration; see `candidates.format_fork_schedule`."""


# Actions


class ProposeAction(msgspec.Struct, frozen=True):
    """Propose a command to Raft. `frame` is set if the command appends a flashblock submitted by rollup-boost."""

    command: Command
    timeout_s: float
    frame: FlashblockFrame | None = None


class PublishAction(msgspec.Struct, frozen=True):
    """Publish a committed flashblock on the public stream.

    Attributes:
        republished: An earlier leader may already have published it.
        known_duplicate: An earlier leader certainly published it. It is sent only to subscribers that drop duplicates,
            not to plain JSON subscribers.
    """

    frame: FlashblockFrame
    republished: bool = False
    known_duplicate: bool = False


class SendToRollupBoostAction(msgspec.Struct, frozen=True):
    """Send a frame to the local rollup-boost, if it is connected."""

    frame: Frame


class AnnounceRewindAction(msgspec.Struct, frozen=True):
    """Announce a committed rewind to all subscribers of the public stream, on leader and followers alike."""

    frame: RewindFrame


class QueryOpNodeAction(msgspec.Struct, frozen=True):
    """Query the op-node's status. `operation_count` is the number of control operations started so far."""

    operation_count: int


class QueryRollupBoostAction(msgspec.Struct, frozen=True):
    """Query rollup-boost's health."""


class StartSequencerAction(msgspec.Struct, frozen=True):
    """Start the op-node's sequencer on top of this block."""

    block_hash: bytes


class StopSequencerAction(msgspec.Struct, frozen=True):
    """Stop the op-node's sequencer."""


class CancelStopSequencerAction(msgspec.Struct, frozen=True):
    """Cancel the pending request to stop the sequencer."""


class PushBlockAction(msgspec.Struct, frozen=True):
    """Push a sealed block to the op-node.

    Attributes:
        batch_size: The number of blocks in the batch that this block starts; 0 for later blocks of a batch.
        ancestors: The blocks directly below `block`, sent in the same call. The engine has already executed them and
            only needs to be notified of the last block.
    """

    block: SealedBlock
    batch_size: int
    ancestors: tuple[SealedBlock, ...] = ()


class BackfillOpNodeAction(msgspec.Struct, frozen=True):
    """Reset a stalled op-node to its engine's head and push the blocks that it lacks below `below_number`."""

    below_number: int


class RewindOpNodeAction(msgspec.Struct, frozen=True):
    """Reset the op-node's head to this block, because the blocks above it were rewound."""

    number: int
    block_hash: bytes


class FindCommonAncestorAction(msgspec.Struct, frozen=True):
    """Find the newest block below `number` that the op-node's chain and the committed chain share."""

    number: int


class AdoptBlocksAction(msgspec.Struct, frozen=True):
    """Commit the op-node's blocks up to this one, which were built without a quorum."""

    epoch: int
    number: int
    block_hash: bytes


class TransferLeadershipAction(msgspec.Struct, frozen=True):
    """Transfer leadership to `target` (None: the most caught-up member) and wait for the result."""

    target: str | None
    timeout_s: float
    before_claim: bool = False
    """Whether the target is a standalone peer, which must lead before this node claims an epoch."""


class CompleteTransferRequestAction(msgspec.Struct, frozen=True):
    """Complete the transfer request with this token. `ok` means that this node no longer leads."""

    token: int
    ok: bool


class SetElectionPriorityAction(msgspec.Struct, frozen=True):
    """Set whether this node delays its candidacy in Raft elections so that other members win."""

    low_priority: bool


class RecordOperationStartAction(msgspec.Struct, frozen=True):
    """Record the start of a control operation in logs, traces and metrics."""

    planned: PlannedOperation


class RecordOperationEndAction(msgspec.Struct, frozen=True):
    """Record the end of a control operation in logs, traces and metrics."""

    planned: PlannedOperation
    ok: bool


class RecordHealthCheckAction(msgspec.Struct, frozen=True):
    """Record the result of one health check in the metrics."""

    health: Health


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Deliver a `TickEvent` at this time, replacing any tick scheduled earlier."""

    at_s: float


Action = (
    ProposeAction
    | PublishAction
    | SendToRollupBoostAction
    | AnnounceRewindAction
    | QueryOpNodeAction
    | QueryRollupBoostAction
    | StartSequencerAction
    | StopSequencerAction
    | CancelStopSequencerAction
    | PushBlockAction
    | BackfillOpNodeAction
    | RewindOpNodeAction
    | FindCommonAncestorAction
    | AdoptBlocksAction
    | TransferLeadershipAction
    | CompleteTransferRequestAction
    | SetElectionPriorityAction
    | RecordOperationStartAction
    | RecordOperationEndAction
    | RecordHealthCheckAction
    | ScheduleTickAction
)


# Events


class TickEvent(msgspec.Struct, frozen=True):
    """A timer tick."""


class RunningChangedEvent(msgspec.Struct, frozen=True):
    """The conductor started or stopped running."""

    running: bool


class StateChangedEvent(msgspec.Struct, frozen=True):
    """The state machine applied a change. `replayed` means that it was committed before it reached this process."""

    change: StateChange
    replayed: bool


class LeadershipChangedEvent(msgspec.Struct, frozen=True):
    """This node gained or lost Raft leadership."""

    leading: bool


class ProposalResultEvent(msgspec.Struct, frozen=True):
    """The outcome of a Raft proposal."""

    request: ProposeAction
    outcome: ProposalOutcome


class OpNodeConnectionEvent(msgspec.Struct, frozen=True):
    """The connection to the op-node opened or closed."""

    up: bool


class OpNodeStatusEvent(msgspec.Struct, frozen=True):
    """The op-node's response to a status query; `status` is None if it did not respond."""

    request: QueryOpNodeAction
    status: OpNodeStatus | None


class StartSequencerResultEvent(msgspec.Struct, frozen=True):
    """The result of starting the sequencer. `error` is None on success; `timed_out` means no response."""

    request: StartSequencerAction
    error: str | None
    timed_out: bool = False


class StopSequencerResultEvent(msgspec.Struct, frozen=True):
    """The result of stopping the sequencer. `ok` means that it is no longer running."""

    request: StopSequencerAction
    ok: bool


class PushBlockResultEvent(msgspec.Struct, frozen=True):
    """The result of pushing a block. `ok` means that the op-node accepted it."""

    request: PushBlockAction
    ok: bool


class BackfillFinishedEvent(msgspec.Struct, frozen=True):
    """The op-node backfill finished, successfully or not."""

    request: BackfillOpNodeAction


class RewindOpNodeResultEvent(msgspec.Struct, frozen=True):
    """The result of rewinding the op-node. `ok` means that its head is now the requested block."""

    request: RewindOpNodeAction
    ok: bool


class CommonAncestorResultEvent(msgspec.Struct, frozen=True):
    """The last block shared by the op-node's chain and the committed chain; `block_hash` is None if not found."""

    request: FindCommonAncestorAction
    number: int = 0
    block_hash: bytes | None = None


class AdoptBlocksResultEvent(msgspec.Struct, frozen=True):
    """The result of committing the op-node's blocks. `permanent` means that a retry cannot succeed."""

    request: AdoptBlocksAction
    ok: bool
    permanent: bool = False


class RollupBoostConnectionEvent(msgspec.Struct, frozen=True):
    """The connection to rollup-boost opened or closed."""

    up: bool


class RollupBoostHealthEvent(msgspec.Struct, frozen=True):
    """A health report from rollup-boost.

    Attributes:
        status: The HTTP health status (200, 206 or 503), or None if rollup-boost did not respond.
        request: The query that this responds to, or None for an unsolicited report.
        no_flashblocks: The block being built has no flashblocks. Set only in unsolicited reports.
    """

    status: int | None
    request: QueryRollupBoostAction | None = None
    no_flashblocks: bool = False


class FlashblockSubmittedEvent(msgspec.Struct, frozen=True):
    """Rollup-boost submitted a validated flashblock for commit."""

    frame: FlashblockFrame


class PeerReportEvent(msgspec.Struct, frozen=True):
    """Another conductor's health report; `report` is None if it did not respond."""

    node: str
    report: PeerReport | None


class TransferRequestedEvent(msgspec.Struct, frozen=True):
    """A request to transfer leadership to `target` (None: the best candidate).

    The core replies with a `CompleteTransferRequestAction` that carries the same `token`, which must be above 0.
    """

    token: int
    target: str | None


class TransferResultEvent(msgspec.Struct, frozen=True):
    """The result of a leadership transfer. `ok` means that another member leads."""

    request: TransferLeadershipAction
    ok: bool


class ConductorPausedEvent(msgspec.Struct, frozen=True):
    """An operator paused the control loop."""


class ConductorResumedEvent(msgspec.Struct, frozen=True):
    """An operator resumed the control loop. `active` is whether the op-node is sequencing, or None if unknown."""

    active: bool | None


class ConductorStoppedEvent(msgspec.Struct, frozen=True):
    """An operator stopped the control loop permanently."""


class OverrideStartedEvent(msgspec.Struct, frozen=True):
    """A leader override started: this node leads without a quorum, using its standalone state."""


class OverrideEndedEvent(msgspec.Struct, frozen=True):
    """The leader override ended, so Raft decides leadership again.

    `sequencer_stopped` means that the op-node was stopped beforehand.
    """

    sequencer_stopped: bool


Event = (
    TickEvent
    | RunningChangedEvent
    | StateChangedEvent
    | LeadershipChangedEvent
    | ProposalResultEvent
    | OpNodeConnectionEvent
    | OpNodeStatusEvent
    | StartSequencerResultEvent
    | StopSequencerResultEvent
    | PushBlockResultEvent
    | BackfillFinishedEvent
    | RewindOpNodeResultEvent
    | CommonAncestorResultEvent
    | AdoptBlocksResultEvent
    | RollupBoostConnectionEvent
    | RollupBoostHealthEvent
    | FlashblockSubmittedEvent
    | PeerReportEvent
    | TransferRequestedEvent
    | TransferResultEvent
    | ConductorPausedEvent
    | ConductorResumedEvent
    | ConductorStoppedEvent
    | OverrideStartedEvent
    | OverrideEndedEvent
)
