"""The conductor's sans-I/O core: `ConductorCore.step` takes an event and returns actions.

Leadership changes, claims, closed sockets and commits are all events. The core is level-triggered: after each event it
re-evaluates whether to claim an epoch, what the control table prescribes, and whether the op-node is in sync with the
replicated state. No step between losing a leader and publishing the next flashblock waits for a timer. A slow tick only
detects timeouts (unresponsive components, the watchdog).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from flashblocks.conductor.actions import (
    Action,
    CancelStopSequencerAction,
    CompleteTransferRequestAction,
    RecordOperationEndAction,
    RecordOperationStartAction,
    ScheduleTickAction,
    SetElectionPriorityAction,
    StopSequencerAction,
)
from flashblocks.conductor.candidates import PeerReports
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.control_table import ControlState, Operation, PlannedOperation
from flashblocks.conductor.epoch_claim import EpochClaimer
from flashblocks.conductor.events import (
    AdoptBlocksResultEvent,
    BackfillFinishedEvent,
    CommonAncestorResultEvent,
    ConductorPausedEvent,
    ConductorResumedEvent,
    ConductorStoppedEvent,
    Event,
    FlashblockSubmittedEvent,
    LeadershipChangedEvent,
    OpNodeConnectionEvent,
    OpNodeStatusEvent,
    OverrideEndedEvent,
    OverrideStartedEvent,
    PeerReportEvent,
    ProposalResultEvent,
    PushBlockResultEvent,
    RaftStatus,
    RewindOpNodeResultEvent,
    RollupBoostConnectionEvent,
    RollupBoostHealthEvent,
    RunningChangedEvent,
    StartSequencerResultEvent,
    StateChangedEvent,
    StopSequencerResultEvent,
    TickEvent,
    TransferRequestedEvent,
    TransferResultEvent,
)
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.health import (
    READINESS_BY_REASON,
    Health,
    HealthLimits,
    HealthMonitor,
    Readiness,
    UnhealthyReason,
)
from flashblocks.conductor.health_poller import FOLLOWER_TICK_S, TICK_S, HealthPoller
from flashblocks.conductor.op_node_sync import OpNodeSync
from flashblocks.conductor.reorgs import FORCED_REORG_REASON, ReorgRecovery
from flashblocks.conductor.sequencer import StartAttempt
from flashblocks.conductor.transfers import TransferQueue
from flashblocks.conductor.watchdog import ProgressWatchdog
from flashblocks.replicated_state.commands import (
    BlockSealed,
    ChainRewound,
    EpochClaimed,
    FlashblockAppended,
    SnapshotRestored,
    StateChange,
)
from flashblocks.story import Story

CONTROL_LOOP_TOKEN: Final = 0
"""The token of leadership transfers that the control loop requests itself."""
NEVER: Final = float("inf")


class ConductorCore:
    """The conductor's decision logic: leader epochs, health, sequencer control and publishing.

    Args:
        cadence_s: The flashblock time and the block time, in seconds.
        random: Returns random numbers from 0 to 1.
        rewindable: Whether this is a development chain, on which no block is ever finalized.
    """

    def __init__(
        self,
        node: str,
        peers: Iterable[str],
        raft_status: RaftStatus,
        limits: HealthLimits,
        cadence_s: tuple[float, float],
        check_interval_s: float,
        random: Callable[[], float],
        *,
        paused: bool = False,
        follows_reorgs: bool = False,
        rewindable: bool = False,
    ) -> None:
        self.context = StepContext(node, PeerReports(peers), raft_status)
        self.control = ControlState(paused=paused)
        self.health = HealthMonitor(limits)
        self.watchdog = ProgressWatchdog(*cadence_s)
        self.router = FlashblockRouter(self.context)
        self.transfers = TransferQueue(self.context)
        self._epoch_claimer = EpochClaimer(self.context)
        self._op_node_sync = OpNodeSync(self.context)
        self._reorgs = ReorgRecovery(self.context, enabled=follows_reorgs)
        self.story = Story(self, _retained_bytes, random, omitted_fields=("body",))
        """The record of recent events and actions."""
        self.poller = HealthPoller(self.context, check_interval_s, limits.silence_s_max)
        self._running = False
        self.op_node_up = self._rollup_boost_up = False
        self._start_attempt: StartAttempt | None = None
        self._pending_stop: StopSequencerAction | None = None
        self._unadopted_head_number = 0
        self._low_priority = False
        self._next_tick_at = NEVER
        self._rewinding = False
        self.fork_schedule = ""
        """The fork activation times reported by the local op-node."""
        self._rewindable = rewindable

    @property
    def epoch(self) -> int | None:
        """The leader epoch in which this node publishes, or None."""
        return self.router.publisher.epoch

    @property
    def tick_s(self) -> float:
        """Seconds until the next `TickEvent` is due."""
        return FOLLOWER_TICK_S if self._is_idle_follower else TICK_S

    @property
    def _is_idle_follower(self) -> bool:
        return not self.control.leader and self.control.is_steady

    @property
    def finalized_number(self) -> int:
        """The finalized block number to record in seals, as reported by the op-node; 0 on a rewindable chain."""
        return self.context.finalized_number

    @property
    def sealing_epoch(self) -> int | None:
        """The leader epoch in which the local op-node's payloads may be sealed, or None."""
        return None if self.context.rewinding else self.epoch

    def step(self, event: Event, raft_status: RaftStatus, now: float) -> list[Action]:
        """Handle one event at monotonic time `now` (seconds) and return the actions to execute, in order."""
        if self.story.is_full:
            self.story.start_segment()
        context = self.context
        context.raft_status = raft_status
        context.now = now
        actions = context.actions = []
        if self._handle_event(event, now):
            self._advance(now)
        self.story.record(now, event, raft_status, actions)
        return actions

    def check_invariants(self) -> None:
        """Assert the invariants that hold between steps."""
        in_progress = self.control.in_progress
        assert self._start_attempt is None or (in_progress is not None and in_progress.operation is Operation.START)
        assert self.epoch is None or self.epoch <= self.context.raft_status.replicated_state.epoch

    def _handle_event(self, event: Event, now: float) -> bool:
        """Dispatch an event to its handler and return whether the core must be re-evaluated."""
        match event:
            case TickEvent():
                pass
            case StateChangedEvent(change, replayed):
                self._on_state_change(change, replayed, now)
                return not replayed or isinstance(change, SnapshotRestored)
            case OpNodeStatusEvent():
                self._on_op_node_status(event, now)
            case PeerReportEvent(node, report):
                return self.context.peers.on_report(node, report)
            case RollupBoostHealthEvent():
                self._on_rollup_boost_health(event, now)
            case FlashblockSubmittedEvent(frame):
                self.router.on_submitted(frame)
                return False
            case ProposalResultEvent(request, outcome):
                if request.frame is not None:
                    self.router.on_proposal_result(event)
                    return False
                if not self._reorgs.on_proposal_result(request):
                    self._epoch_claimer.on_result(request, outcome)
            case CommonAncestorResultEvent():
                self._reorgs.on_common_ancestor(event, self.epoch)
            case LeadershipChangedEvent(leading):
                self._on_leadership(leading)
            case OpNodeConnectionEvent(up):
                self._on_op_node_connection(up, now)
            case RollupBoostConnectionEvent(up):
                self._on_rollup_boost_connection(up, now)
            case (
                StartSequencerResultEvent()
                | StopSequencerResultEvent()
                | PushBlockResultEvent()
                | BackfillFinishedEvent()
                | RewindOpNodeResultEvent()
                | AdoptBlocksResultEvent()
            ):
                self._on_op_node_result(event, now)
            case TransferRequestedEvent():
                self.transfers.enqueue(event)
            case TransferResultEvent():
                self._on_transfer_result(event)
            case _:
                self._on_operator_event(event)
        return True

    def _on_operator_event(self, event: Event) -> None:
        control = self.control
        match event:
            case RunningChangedEvent(running):
                self._running = running
                self._op_node_sync.needed = running
            case ConductorPausedEvent():
                control.paused = True
            case ConductorResumedEvent(active):
                if active is not None:
                    control.on_active(active)
                control.paused = False
            case ConductorStoppedEvent():
                control.stopped = True
            case OverrideStartedEvent():
                control.on_leadership(True)
            case OverrideEndedEvent(stopped):
                if stopped:
                    control.on_active(False)
                control.on_leadership(self.context.raft_status.is_raft_leader)
                self._become_follower()
                self._op_node_sync.needed = True

    # Replicated state and leadership

    def _on_state_change(self, change: StateChange, replayed: bool, now: float) -> None:
        self.router.on_state_change(change, replayed)
        if replayed and not isinstance(change, SnapshotRestored):
            return
        if isinstance(change, ChainRewound):
            self._op_node_sync.on_rewind()
            self._reorgs.adopting = change.reason == FORCED_REORG_REASON and change.node == self.context.node
            self.control.on_rewound(now)
        if isinstance(change, EpochClaimed | ChainRewound):
            self._on_epoch_claimed(change, now)
        elif isinstance(change, FlashblockAppended | BlockSealed):
            self.watchdog.on_commit(now, own=change.node == self.context.node)
        if isinstance(change, BlockSealed | SnapshotRestored):
            self._op_node_sync.needed = True

    def _on_epoch_claimed(self, change: EpochClaimed | ChainRewound, now: float) -> None:
        own = change.epoch == self.epoch
        self.watchdog.on_claim(now, own)
        if not own:
            return
        self.control.on_claimed()
        if self.context.raft_status.overridden:
            self.router.send_full_state()  # rollup-boost has not seen the uncommitted entries of this node's log

    def _on_leadership(self, leading: bool) -> None:
        self._epoch_claimer.on_leadership(leading)
        if self.context.raft_status.overridden:
            # The override takes precedence; an epoch is still claimed, so that a quorum commits the standalone blocks.
            return
        in_progress = self.control.in_progress
        if leading and in_progress is not None and in_progress.operation is Operation.STOP:
            self.context.actions.append(
                CancelStopSequencerAction()
            )  # do not wait for a hung op-node to time out; leading is more urgent
            self._pending_stop = None
            self._finish_operation(False)
        self.control.on_leadership(leading)
        if not leading:
            self._become_follower()

    def _become_follower(self) -> None:
        self.router.on_leadership_lost()
        self.watchdog.on_leadership_lost()

    # Op-node and rollup-boost

    def _on_op_node_connection(self, up: bool, now: float) -> None:
        self.op_node_up = up
        self._op_node_sync.observe_status(None)
        self.health.on_op_node_connection(now, up)
        if up:
            self.poller.on_op_node_connected()
            self._op_node_sync.needed = True
        else:
            self.control.on_active(False)  # a dead op-node does not sequence, and a restarted one starts stopped

    def _on_op_node_status(self, event: OpNodeStatusEvent, now: float) -> None:
        status = event.status
        self.poller.on_op_node_status(event.request)
        if status is not None and self.op_node_up:
            self.health.on_op_node_status(
                now, status.head_number, status.head_timestamp, status.peers, status.safe_timestamp
            )
            self.watchdog.on_head(status.head_timestamp)
            self.context.finalized_number = 0 if self._rewindable else status.finalized_number
            self.fork_schedule = status.fork_schedule
            self._reorgs.on_op_node_status(status, self.epoch)
            if self.control.in_progress is None and event.request.operation_count == self.control.operation_count:
                self.control.on_active(status.active)
        if event.request is not self._op_node_sync.pending:
            self._op_node_sync.observe_status(status)
            behind = status is not None and status.head_number < self.context.raft_status.replicated_state.head_number
            self._op_node_sync.needed = self._op_node_sync.needed or behind
        else:
            adopts = self._reorgs.adopting or not self.control.active
            epoch = self.epoch if adopts else None  # this node's committed claim proves that its state is up to date
            self._on_sync_result(self._op_node_sync.on_status(status, epoch, self.control.operation_count))

    def _on_op_node_result(self, event: Event, now: float) -> None:
        match event:
            case StartSequencerResultEvent():
                if self._start_attempt is not None:
                    ok = self._start_attempt.on_result(event)
                    if ok is not None:
                        self._on_start_finished(ok, timed_out=event.timed_out)
                    elif self._op_node_sync.pending is None:
                        self._op_node_sync.start_pass(self.control.operation_count)
            case StopSequencerResultEvent(request, ok):
                if request is self._pending_stop:
                    self._on_stop_finished(ok or not self.op_node_up)
            case PushBlockResultEvent(request, ok):
                if ok:
                    self.health.on_block_imported(now, request.block.number, now)
                if request is self._op_node_sync.pending:
                    self._on_sync_result(self._op_node_sync.on_push_result(event, self.control.operation_count))
            case BackfillFinishedEvent(request):
                if request is self._op_node_sync.pending:
                    self._op_node_sync.on_backfill_finished(self.control.operation_count)
            case RewindOpNodeResultEvent(request):
                if request is self._op_node_sync.pending:
                    self._op_node_sync.on_rewind_result(event, self.control.operation_count)
            case AdoptBlocksResultEvent(request, ok, final):
                if ok or final:
                    self._unadopted_head_number = 0 if ok else request.number
                if request is self._op_node_sync.pending:
                    self._on_sync_result(self._op_node_sync.on_adopt_result(event, self.control.operation_count))

    def _on_sync_result(self, in_sync: bool | None) -> None:
        if in_sync and self._reorgs.adopting:
            self._reorgs.adopting = False
            self.router.send_leadership()  # makes rollup-boost resubmit the flashblocks built in the meantime
        if in_sync is None or self._start_attempt is None or not self._start_attempt.awaiting_sync:
            return
        if in_sync:
            self._start_attempt.on_in_sync()
        else:
            self._on_start_finished(False)

    def _on_rollup_boost_connection(self, up: bool, now: float) -> None:
        self._rollup_boost_up = up
        if up:
            self.router.send_full_state()
        else:
            self.health.on_rollup_boost_health(now, None)

    def _on_rollup_boost_health(self, event: RollupBoostHealthEvent, now: float) -> None:
        self.poller.on_rollup_boost_health(event.request)
        if event.request is None:
            self.watchdog.no_flashblocks = event.no_flashblocks
            if event.no_flashblocks:
                self.watchdog.on_keepalive(now)
        if event.status is not None and self._rollup_boost_up:
            self.health.on_rollup_boost_health(now, event.status)
            self.watchdog.has_builder = event.status == 200

    # Control table operations

    def _start_operation(self, planned: PlannedOperation) -> None:
        self.context.actions.append(RecordOperationStartAction(planned))
        if planned.operation is Operation.START:
            self._start_attempt = StartAttempt(self.context, awaiting_sync=self._op_node_sync.on_fast_path)
        elif planned.operation is Operation.STOP:
            self._request_sequencer_stop()
        else:
            self.transfers.enqueue(TransferRequestedEvent(CONTROL_LOOP_TOKEN, planned.target))

    def _request_sequencer_stop(self) -> None:
        self._pending_stop = StopSequencerAction()
        self.context.actions.append(self._pending_stop)

    def _on_start_finished(self, ok: bool, *, timed_out: bool = False) -> None:
        self._start_attempt = None
        self._finish_operation(ok, timed_out=timed_out)

    def _on_stop_finished(self, ok: bool) -> None:
        self._pending_stop = None
        in_progress = self.control.in_progress
        if in_progress is not None and in_progress.operation is Operation.STOP_AND_TRANSFER:
            self.control.on_active(not ok)
            self._finish_operation(True)
        else:
            self._finish_operation(ok)

    def _on_transfer_result(self, event: TransferResultEvent) -> None:
        if event.request.before_claim:
            self._epoch_claimer.on_result(event.request, None)
            return
        token, ok = self.transfers.on_result(event)
        if not ok:
            self.router.send_full_state()  # this node still leads, but submissions were rejected during the attempt
        self._on_transfer_finished(token, ok)

    def _on_transfer_finished(self, token: int, ok: bool) -> None:
        in_progress = self.control.in_progress
        if token != CONTROL_LOOP_TOKEN:
            self.context.actions.append(CompleteTransferRequestAction(token, ok))
        elif ok and in_progress is not None and in_progress.operation is Operation.STOP_AND_TRANSFER:
            # Transfer first, then stop: the op-node can no longer commit, so the successor need not wait for it.
            self._request_sequencer_stop()
        else:
            self._finish_operation(ok)

    def _finish_operation(self, ok: bool, *, timed_out: bool = False) -> None:
        in_progress = self.control.in_progress
        assert in_progress is not None
        self.control.on_operation_finished(self.context.now, ok, self.story.random(), timed_out=timed_out)
        self.context.actions.append(RecordOperationEndAction(in_progress, ok))

    # Re-evaluation after an event

    def _advance(self, now: float) -> None:
        context = self.context
        raft_status = self.context.raft_status
        context.next_tick_at = NEVER
        if self._rewinding and not context.rewinding:
            self.router.send_leadership()  # makes rollup-boost resubmit the flashblocks rejected during the rewind
        self._rewinding = context.rewinding
        self.health.on_committed_head(now, raft_status.replicated_state.head_number)
        self.control.on_health(self._evaluate_health(now))
        self._update_election_priority()
        if self.transfers.requests:
            self._advance_transfers()
        if not self._running:
            return
        if self._epoch_claimer.needed:
            self._epoch_claimer.advance()
        control = self.control
        self.poller.poll_op_node(
            control.health, control.operation_count, is_up=self.op_node_up, is_follower=self._is_idle_follower
        )
        if self._rollup_boost_up:
            self.poller.poll_rollup_boost()
        if self._op_node_sync.needed and self.op_node_up:
            self._op_node_sync.advance(self.control.active and self.control.leader, self.control.operation_count)
        self._run_control_table(now)
        if context.next_tick_at != self._next_tick_at:
            self._next_tick_at = context.next_tick_at
            if self._next_tick_at < NEVER:
                context.actions.append(ScheduleTickAction(self._next_tick_at))

    def _evaluate_health(self, now: float) -> Health:
        health = self.health.evaluate(now)
        if self.context.peers.majority_disagrees_with(self.fork_schedule):
            # After a fork that it schedules differently, no peer would accept its blocks.
            reason = UnhealthyReason.OTHER_FORKS
        elif self.watchdog.is_stuck(now) and not self.control.paused:
            reason = UnhealthyReason.NO_PROGRESS
        elif self.context.raft_status.replicated_state.head_number < self._unadopted_head_number:
            # The op-node has blocks that the quorum rejected; lasts until the committed head passes them.
            reason = UnhealthyReason.LAGGING
        elif self.context.raft_status.disk_slow:
            reason = UnhealthyReason.DISK_SLOW
        else:
            return health
        return Health(reason, min(health.readiness, READINESS_BY_REASON[reason], key=lambda readiness: readiness.value))

    def _update_election_priority(self) -> None:
        unfit = (
            self.control.readiness in (Readiness.UNABLE, Readiness.BEHIND)
            or self.context.peers.standalone_node is not None
        )
        low_priority = unfit and not self.context.raft_status.standalone
        if low_priority != self._low_priority:
            self._low_priority = low_priority
            self.context.actions.append(SetElectionPriorityAction(low_priority))

    def _advance_transfers(self) -> None:
        for token, ok in self.transfers.advance():
            self._on_transfer_finished(token, ok)

    def _run_control_table(self, now: float) -> None:
        control = self.control
        context = self.context
        while not control.is_steady:
            if control.in_progress is not None or context.raft_status.override_changing:
                return
            ranked = []
            if control.leader and not context.raft_status.overridden:
                ranked = context.peers.ranked_candidates(now, context.raft_status.voters)
            planned = control.next_operation(now, ranked)
            if planned is None:
                return
            self._start_operation(planned)
            if self.transfers.requests:
                self._advance_transfers()


def _retained_bytes(event: Event) -> int:
    """Return the number of flashblock bytes that an event keeps in memory."""
    match event:
        case FlashblockSubmittedEvent(frame):
            return len(frame.body)
        case StateChangedEvent(FlashblockAppended(body=body)):
            return len(body)
    return 0
