"""Events: the inputs of the conductor's core. A result event carries the action that requested it."""

from enum import Enum, auto

import msgspec

from flashblocks.conductor import actions
from flashblocks.conductor.edge import EdgeCut
from flashblocks.conductor.successors import PeerReport, Voter
from flashblocks.core_types import BaseEvent
from flashblocks.replicated_state.commands import ProposalOutcome, StateChange
from flashblocks.replicated_state.standalone import StandaloneChain
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.wire.frames import FlashblockFrame


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """This node's Raft role and replicated state at the time of an event.

    The last two fields describe an operator's leader override.
    """

    replicated_state: ReplicatedState
    """The state in effect: Raft's, or the standalone copy during an override."""
    is_raft_leader: bool
    """Whether this node is the Raft leader."""
    epoch_min: int
    """The lowest leader epoch above all epochs in which this node has published."""
    voters: tuple[Voter, ...] = ()
    """All other members; may be empty on a follower."""
    had_applied_log: bool = False
    """Whether this leader had applied its whole log when elected, so that only its own proposals change the state."""
    disk_slow: bool = False
    """Whether this node's disk is slow enough to delay every flashblock."""
    is_sending: bool = False
    """Whether an entry is on its way to the quorum: its bytes are arriving, or its size explains the wait."""
    link_slow: bool = False
    """Whether this leader's link has fallen behind the slowest supported one."""
    link_was_fast: bool = False
    """Whether it has carried an entry like the late ones on time during this leadership."""
    stall_s: float = 0.0
    """How long this process has recently had to wait for a CPU; 0 on a host that keeps up."""
    shared_stall_s: float = 0.0
    """As much of that stall as the other voters have too."""
    onset_stall_s: float = 0.0
    """A stall that continues, and is too new for the other voters to have reported theirs."""
    starved_alone: bool = False
    """Whether other voters have no such stall."""
    clock_wrong: bool = False
    """Whether this node's clock is too far from the quorum's time for it to lead."""
    clocks_disagree: bool = False
    """Whether no majority of the clocks agrees, so that this one may be right despite `clock_wrong`."""
    overridden: bool = False
    """Whether this node leads without a quorum under an operator override."""
    standalone_chain: StandaloneChain | None = None

    @property
    def standalone(self) -> bool:
        """Whether this node has built blocks without a quorum that no quorum has committed yet."""
        return self.standalone_chain is not None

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
    """The fork activation times of its configuration; see `successors.format_fork_schedule`."""
    engine_syncing: bool = False
    """Whether its execution clients are fetching a large gap from their peers."""
    l1_origin_hash: bytes = b""
    """Hash of the head's L1 origin; empty if not reported."""
    is_upstream: bool = False
    """Whether it is upstream's op-node, which follows a real L1, and only queues the blocks that are pushed to it."""
    recover_mode: bool = False
    """Whether its blocks exclude the pool. Upstream's op-node does not report that."""


class TickEvent(BaseEvent, frozen=True):
    """A timer tick."""


class RunningChangedEvent(BaseEvent, frozen=True):
    """The conductor started or stopped running."""

    running: bool


class StateChangedEvent(BaseEvent, frozen=True):
    """The state machine applied a change. `replayed` means that it was committed before it reached this process."""

    change: StateChange
    replayed: bool


class LeadershipChangedEvent(BaseEvent, frozen=True):
    """This node gained or lost Raft leadership."""

    leading: bool
    after_outage: bool = False
    """Whether it was elected after an outage, so that a peer may be standalone without this node's knowledge."""


class ProposalResultEvent(BaseEvent, frozen=True):
    """The outcome of a Raft proposal."""

    request: actions.ProposeAction
    outcome: ProposalOutcome


class OpNodeConnectionEvent(BaseEvent, frozen=True):
    """The connection to the op-node opened or closed."""

    up: bool


class OpNodeStatusEvent(BaseEvent, frozen=True):
    """The op-node's response to a status query. `status` is None if it did not respond, or is `resetting`."""

    request: actions.QueryOpNodeAction
    status: OpNodeStatus | None
    resetting: bool = False
    """Whether it responded without a head, as upstream's does while it searches its engine's chain for one."""


class EngineHeadEvent(BaseEvent, frozen=True):
    """The number of the fallback EL's head, or None if it did not respond."""

    request: actions.QueryEngineHeadAction
    number: int | None


class StartSequencerResultEvent(BaseEvent, frozen=True):
    """The result of starting the sequencer. `error` is None on success; `timed_out` means no response."""

    request: actions.StartSequencerAction
    error: str | None
    timed_out: bool = False


class StopSequencerResultEvent(BaseEvent, frozen=True):
    """The result of stopping the sequencer. `ok` means that it is no longer running."""

    request: actions.StopSequencerAction
    ok: bool


class PushBlockResultEvent(BaseEvent, frozen=True):
    """The result of pushing a block. `ok` means that the op-node accepted it."""

    request: actions.PushBlockAction
    ok: bool


class BackfillFinishedEvent(BaseEvent, frozen=True):
    """The op-node backfill finished, successfully or not."""

    request: actions.BackfillOpNodeAction


class AlignEngineResultEvent(BaseEvent, frozen=True):
    """Whether the op-node's head is now on the canonical chain of its execution client."""

    request: actions.AlignEngineAction
    ok: bool


class RewindOpNodeResultEvent(BaseEvent, frozen=True):
    """The result of rewinding the op-node.

    `ok` means that its head is now the requested block. `timed_out` means that the rewind may still be running.
    """

    request: actions.RewindOpNodeAction
    ok: bool
    timed_out: bool = False


class CommonAncestorResultEvent(BaseEvent, frozen=True):
    """The last block shared by the op-node's chain and the committed chain; `block_hash` is None if not found."""

    request: actions.FindCommonAncestorAction
    number: int = 0
    block_hash: bytes | None = None


class RewindTargetResultEvent(BaseEvent, frozen=True):
    """The committed block to rewind the op-node to; `block_hash` is None if it needs no rewind or none was found."""

    request: actions.FindRewindTargetAction
    number: int = 0
    block_hash: bytes | None = None


class AdoptBlocksResultEvent(BaseEvent, frozen=True):
    """The result of committing the op-node's blocks. `permanent` means that a retry cannot succeed."""

    request: actions.AdoptBlocksAction
    ok: bool
    permanent: bool = False


class BlockFetchedEvent(BaseEvent, frozen=True):
    """A block of the local execution client, as an encoded envelope; None if it is not available."""

    request: actions.FetchBlockAction
    payload: bytes | None


class RollupBoostConnectionEvent(BaseEvent, frozen=True):
    """The connection to rollup-boost opened or closed. `is_upstream` means that it streams plain JSON."""

    up: bool
    is_upstream: bool = False


class BuilderState(Enum):
    """What the conductor knows of an external builder. It is UNKNOWN without `--builder-url`."""

    UNKNOWN = "unknown"
    DOWN = "down"
    BEHIND = "behind"
    IN_SYNC = "in sync"


class BuilderStateEvent(BaseEvent, frozen=True):
    """The state of the builder has changed."""

    state: BuilderState


class RollupBoostHealthEvent(BaseEvent, frozen=True):
    """A health report from rollup-boost.

    Attributes:
        status: The HTTP health status (200, 206 or 503), or None if rollup-boost did not respond.
        request: The query that this responds to, or None for an unsolicited report.
        no_flashblocks: The block being built has no flashblocks. Set only in unsolicited reports.
        engine_head_number: The fallback EL's head, if it responded although upstream's rollup-boost reports 503.
        lost_client: The status is due to a client's closed connection. Set only in unsolicited reports.
    """

    status: int | None
    request: actions.QueryRollupBoostAction | None = None
    no_flashblocks: bool = False
    engine_head_number: int | None = None
    lost_client: bool = False


class ExecutionModeEvent(BaseEvent, frozen=True):
    """Upstream's rollup-boost has a new execution mode."""

    mode: str


class FlashblockSubmittedEvent(BaseEvent, frozen=True):
    """Rollup-boost sent a flashblock. Only ours has validated it."""

    frame: FlashblockFrame


class CommitRequestedEvent(BaseEvent, frozen=True):
    """The op-node asks for a payload to be sealed. The core replies with a `CompleteCommitRequestAction`."""

    token: int
    payload: actions.Payload


class FailureKind(Enum):
    """What a failed call to the engine says about the block."""

    INVALID = auto()
    """It cannot be built or executed."""
    SYNCING = auto()
    """The engine lacks its parent."""
    UNKNOWN = auto()


class EngineFailure(msgspec.Struct, frozen=True):
    """Why a call to the engine failed."""

    kind: FailureKind
    message: str


class StartBuildResultEvent(BaseEvent, frozen=True):
    """The result of starting a build. `due_at` is the block's timestamp on the conductor's clock."""

    request: actions.StartBuildAction
    failure: EngineFailure | None
    payload_id: bytes = b""
    timestamp: int = 0
    due_at: float = 0.0


class GetPayloadResultEvent(BaseEvent, frozen=True):
    """The result of fetching a payload."""

    request: actions.GetPayloadAction
    failure: EngineFailure | None
    payload: actions.Payload | None = None


class ValidatePayloadResultEvent(BaseEvent, frozen=True):
    """The result of executing a payload."""

    request: actions.ValidatePayloadAction
    failure: EngineFailure | None


EngineResultEvent = StartBuildResultEvent | GetPayloadResultEvent | ValidatePayloadResultEvent


class PeersChangedEvent(BaseEvent, frozen=True):
    """The cluster was scaled: `nodes` are the other conductors, and a healthy op-node has `min_peer_count` peers."""

    nodes: tuple[str, ...]
    min_peer_count: int


class PeerReportEvent(BaseEvent, frozen=True):
    """Another conductor's health report; `report` is None if it did not respond."""

    node: str
    report: PeerReport | None


class EdgeCutsEvent(BaseEvent, frozen=True):
    """The ports of this group that are cut off from the edge have changed."""

    cuts: tuple[EdgeCut, ...]


class TransferRequestedEvent(BaseEvent, frozen=True):
    """A request to transfer leadership to `target` (None: the best successor).

    The core replies with a `CompleteTransferRequestAction` that carries the same `token`, which must be above 0.
    """

    token: int
    target: str | None


class TransferResultEvent(BaseEvent, frozen=True):
    """The result of a leadership transfer. `ok` means that another member leads."""

    request: actions.TransferLeadershipAction
    ok: bool


class ConductorPausedEvent(BaseEvent, frozen=True):
    """An operator paused the control loop."""


class ConductorResumedEvent(BaseEvent, frozen=True):
    """An operator resumed the control loop. `active` is whether the op-node is sequencing, or None if unknown."""

    active: bool | None


class ConductorStoppedEvent(BaseEvent, frozen=True):
    """An operator stopped the control loop. It can be resumed only after a restart."""


class RewindRequestedEvent(BaseEvent, frozen=True):
    """An operator asks for a rewind to this block. The core replies with a `CompleteOperatorRequestAction`."""

    token: int
    number: int
    block_hash: bytes
    reason: str


class OverrideRequestedEvent(BaseEvent, frozen=True):
    """An operator sets or clears the leader override. The core replies with a `CompleteOperatorRequestAction`."""

    token: int
    is_set: bool


class StandaloneOpenedEvent(BaseEvent, frozen=True):
    """The result of opening the standalone state. It is not opened while the cluster has a quorum."""

    request: actions.OpenStandaloneAction
    ok: bool
    error: str | None = None


class QuorumChangedEvent(BaseEvent, frozen=True):
    """Raft applied a change while this node has standalone blocks. It is a `StateChangedEvent` only if it ends that."""

    change: StateChange
    replayed: bool


class OverrideStartedEvent(BaseEvent, frozen=True):
    """A leader override started: this node leads without a quorum, using its standalone state."""


class OverrideEndedEvent(BaseEvent, frozen=True):
    """The leader override ended, so Raft decides leadership again.

    `sequencer_stopped` means that the op-node was stopped beforehand.
    """

    sequencer_stopped: bool


Event = (
    TickEvent
    | RunningChangedEvent
    | BuilderStateEvent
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
    | AlignEngineResultEvent
    | CommonAncestorResultEvent
    | RewindTargetResultEvent
    | AdoptBlocksResultEvent
    | RollupBoostConnectionEvent
    | RollupBoostHealthEvent
    | ExecutionModeEvent
    | EngineHeadEvent
    | FlashblockSubmittedEvent
    | CommitRequestedEvent
    | EngineResultEvent
    | PeersChangedEvent
    | PeerReportEvent
    | EdgeCutsEvent
    | TransferRequestedEvent
    | TransferResultEvent
    | ConductorPausedEvent
    | ConductorResumedEvent
    | ConductorStoppedEvent
    | BlockFetchedEvent
    | RewindRequestedEvent
    | OverrideRequestedEvent
    | StandaloneOpenedEvent
    | QuorumChangedEvent
    | OverrideStartedEvent
    | OverrideEndedEvent
)
