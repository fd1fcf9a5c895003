"""What the conductor's core is told, and what it wants done. An answer carries the decision that it answers."""

from __future__ import annotations

import msgspec

from flashblocks.conductor.candidates import PeerReport, Voter
from flashblocks.conductor.control_table import PlannedOperation
from flashblocks.conductor.health import Health
from flashblocks.replicated_state.commands import Command, ProposalOutcome, StateChange
from flashblocks.replicated_state.state import ReplicatedState, SealedBlock
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Where this node stands at the moment of a fact. The last three fields are about an operator's override."""

    replicated_state: ReplicatedState
    """The ledger that counts here."""
    is_raft_leader: bool
    """Whether Raft says that this node leads."""
    epoch_min: int
    """The lowest epoch that is above everything published from here."""
    voters: tuple[Voter, ...] = ()
    """Every other member; a node that does not lead need not know them."""
    disk_slow: bool = False
    """The disk of this node holds up each flashblock."""
    overridden: bool = False
    """This node leads without a majority, by the operator's word."""
    standalone: bool = False
    """It has made blocks without a majority that none has taken in yet."""
    override_changing: bool = False
    """An override begins or ends just now: the control loop waits."""

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, by Raft's word or by the operator's."""
        return self.overridden or self.is_raft_leader


class OpNodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What an op-node says of itself; times on the conductor's clock, in seconds."""

    head_number: int
    head_hash: bytes
    head_timestamp: float
    safe_timestamp: float
    finalized_number: int = 0
    """The newest block that derivation made final."""
    safe_number: int = 0
    safe_hash: bytes = b""
    """The newest block that derivation found on L1; empty where it is not told."""
    peers: int | None
    """None where its p2p is off: blocks reach it through its conductor."""
    active: bool
    fork_schedule: str = ""
    """`flashblocks.conductor.candidates.forks_of` its configuration."""


# Decisions


class ProposeAction(msgspec.Struct, frozen=True):
    """Have a command committed. `frame` is the flashblock where it is one that rollup-boost offered."""

    command: Command
    timeout_s: float
    frame: FlashblockFrame | None = None


class PublishAction(msgspec.Struct, frozen=True):
    """Give a committed flashblock to the public stream. `repeated`: an earlier leader may have done so already.

    `known`: it certainly has. Only peers that tell repeats apart hear it again, not listeners of plain JSON.
    """

    frame: FlashblockFrame
    republished: bool = False
    known_duplicate: bool = False


class SendToRollupBoostAction(msgspec.Struct, frozen=True):
    """Say this to the own rollup-boost, if it is there."""

    frame: Frame


class AnnounceRewindAction(msgspec.Struct, frozen=True):
    """Tell every subscriber of the public stream, on whatever node, what a majority has withdrawn."""

    frame: RewindFrame


class QueryOpNodeAction(msgspec.Struct, frozen=True):
    """Ask the op-node how it is. `actions`: how many actions had begun by then."""

    operation_count: int


class QueryRollupBoostAction(msgspec.Struct, frozen=True):
    """Ask rollup-boost for its health."""


class StartSequencerAction(msgspec.Struct, frozen=True):
    """Have the op-node sequence upon this block."""

    block_hash: bytes


class StopSequencerAction(msgspec.Struct, frozen=True):
    """Have the op-node stop sequencing."""


class CancelStopSequencerAction(msgspec.Struct, frozen=True):
    """Do not wait for the sequencer to stop any longer."""


class PushBlockAction(msgspec.Struct, frozen=True):
    """Hand the op-node a sealed block, the first of `batch` (0: one of those that follow it).

    `before`: blocks right below it that go along. Its engine has executed them, and need hear of the last one alone.
    """

    block: SealedBlock
    batch_size: int
    ancestors: tuple[SealedBlock, ...] = ()


class BackfillOpNodeAction(msgspec.Struct, frozen=True):
    """The op-node stands still: have it look at its engine again, and hand it what it lacks below this block."""

    below_number: int


class RewindOpNodeAction(msgspec.Struct, frozen=True):
    """Have the op-node make this block its head again: what it has above it was withdrawn."""

    number: int
    block_hash: bytes


class FindCommonAncestorAction(msgspec.Struct, frozen=True):
    """Find the newest block below this one that the op-node's chain and the ledger have in common."""

    number: int


class AdoptBlocksAction(msgspec.Struct, frozen=True):
    """Take the op-node's blocks up to this one into the ledger: they were made without a majority."""

    epoch: int
    number: int
    block_hash: bytes


class TransferLeadershipAction(msgspec.Struct, frozen=True):
    """Hand leadership to `target` (None: to whoever is most level) and wait until it is elsewhere."""

    target: str | None
    timeout_s: float
    before_claim: bool = False
    """The target went on without a majority and leads first, before an epoch is claimed here."""


class CompleteTransferRequestAction(msgspec.Struct, frozen=True):
    """Answer who asked for a transfer: whether leadership is elsewhere."""

    token: int
    ok: bool


class SetElectionPriorityAction(msgspec.Struct, frozen=True):
    """Say to Raft whether other members had better lead."""

    low_priority: bool


class RecordOperationStartAction(msgspec.Struct, frozen=True):
    """The control loop acts, for logs, traces and metrics."""

    planned: PlannedOperation


class RecordOperationEndAction(msgspec.Struct, frozen=True):
    """What it did is through."""

    planned: PlannedOperation
    ok: bool


class RecordHealthCheckAction(msgspec.Struct, frozen=True):
    """One turn of the health check, for the metrics."""

    health: Health


class ScheduleTickAction(msgspec.Struct, frozen=True):
    """Call `step` with a Tick at this time; replaces an earlier request."""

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


# Facts


class TickEvent(msgspec.Struct, frozen=True):
    """Time has passed."""


class RunningChangedEvent(msgspec.Struct, frozen=True):
    """The conductor begins to act, or ends."""

    running: bool


class StateChangedEvent(msgspec.Struct, frozen=True):
    """The ledger applied something. `replayed`: it was committed before it reached this process."""

    change: StateChange
    replayed: bool


class LeadershipChangedEvent(msgspec.Struct, frozen=True):
    """Raft gave or took leadership."""

    leading: bool


class ProposalResultEvent(msgspec.Struct, frozen=True):
    """What became of a proposal."""

    request: ProposeAction
    outcome: ProposalOutcome


class OpNodeConnectionEvent(msgspec.Struct, frozen=True):
    """The op-node is there, or gone."""

    up: bool


class OpNodeStatusEvent(msgspec.Struct, frozen=True):
    """The op-node's answer; None where it gave none."""

    request: QueryOpNodeAction
    status: OpNodeStatus | None


class StartSequencerResultEvent(msgspec.Struct, frozen=True):
    """The op-node's answer to a start: its refusal, or None. `silent`: it gave no answer at all."""

    request: StartSequencerAction
    error: str | None
    timed_out: bool = False


class StopSequencerResultEvent(msgspec.Struct, frozen=True):
    """Whether the sequencer stands still."""

    request: StopSequencerAction
    ok: bool


class PushBlockResultEvent(msgspec.Struct, frozen=True):
    """Whether the op-node took the block."""

    request: PushBlockAction
    ok: bool


class BackfillFinishedEvent(msgspec.Struct, frozen=True):
    """What could be done is done."""

    request: BackfillOpNodeAction


class RewindOpNodeResultEvent(msgspec.Struct, frozen=True):
    """Whether the op-node did."""

    request: RewindOpNodeAction
    ok: bool


class CommonAncestorResultEvent(msgspec.Struct, frozen=True):
    """The block after which the two differ; None where that cannot be told."""

    request: FindCommonAncestorAction
    number: int = 0
    block_hash: bytes | None = None


class AdoptBlocksResultEvent(msgspec.Struct, frozen=True):
    """Whether the ledger has the op-node's blocks now. `final`: it refused them for good."""

    request: AdoptBlocksAction
    ok: bool
    permanent: bool = False


class RollupBoostConnectionEvent(msgspec.Struct, frozen=True):
    """The link to rollup-boost came up or was lost."""

    up: bool


class RollupBoostHealthEvent(msgspec.Struct, frozen=True):
    """Rollup-boost's health (200, 206, 503); None where it did not answer. `asked`: the question, if there was one.

    `silent`: there are no flashblocks of the block being built; told by itself alone, not as an answer.
    """

    status: int | None
    request: QueryRollupBoostAction | None = None
    no_flashblocks: bool = False


class FlashblockSubmittedEvent(msgspec.Struct, frozen=True):
    """Rollup-boost offers a judged flashblock."""

    frame: FlashblockFrame


class PeerReportEvent(msgspec.Struct, frozen=True):
    """Another conductor's report on its group; None where it did not answer."""

    node: str
    report: PeerReport | None


class TransferRequestedEvent(msgspec.Struct, frozen=True):
    """Somebody wants leadership handed to `target`, or to the fittest; answered with the same token, above 0."""

    token: int
    target: str | None


class TransferResultEvent(msgspec.Struct, frozen=True):
    """A hand-over ended; `ok`: another member leads."""

    request: TransferLeadershipAction
    ok: bool


class ConductorPausedEvent(msgspec.Struct, frozen=True):
    """An operator wants the control loop to act on nothing."""


class ConductorResumedEvent(msgspec.Struct, frozen=True):
    """It may act again. `active`: whether the op-node sequences, None where it does not say."""

    active: bool | None


class ConductorStoppedEvent(msgspec.Struct, frozen=True):
    """It is never to act again."""


class OverrideStartedEvent(msgspec.Struct, frozen=True):
    """This node leads by the operator's word, and the ledger that counts is its own."""


class OverrideEndedEvent(msgspec.Struct, frozen=True):
    """Raft's word counts again. `stopped`: the op-node was stopped before."""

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
