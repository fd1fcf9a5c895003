"""The conductor's sans-I/O core: `ConductorCore.step` takes an event and returns actions.

Leadership changes, claims, closed sockets and commits are all events. The core is level-triggered: after each event it
re-evaluates whether to claim an epoch, what the control table prescribes, and whether the op-node is in sync with the
replicated state. No step between losing a leader and publishing the next flashblock waits for a timer. Ticks only start
polls and detect timeouts (unresponsive components, the watchdog).

`ConductorCore` routes each event to the parts that own the affected state. A failover passes through them in order:

1. `find_faults` derives the leader's faults from `Observations` and `ProgressWatchdog`.
2. `plan_transfer` chooses a successor, `ControlState` picks the operation, and `OperationRunner` runs it.
3. On the new leader, `EpochClaimer` commits a claim, and `FlashblockRouter` republishes and accepts flashblocks.
4. `OpNodeSync` brings the op-node to the committed head, and `OperationRunner` starts the sequencer. Before that,
   `Sealer` finishes the open block if the group's rollup-boost cannot resume it.

Every command for the Raft log is built in this package, and leaves it as a `ProposeAction`.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from msgspec.structs import replace

from flashblocks.conductor import events
from flashblocks.conductor.actions import Action, ScheduleTickAction, SetElectionPriorityAction
from flashblocks.conductor.adoption import AdoptionEvent
from flashblocks.conductor.catch_up import may_be_discarded
from flashblocks.conductor.context import NEVER, StepContext
from flashblocks.conductor.control_table import ControlState
from flashblocks.conductor.epoch_claim import EpochClaimer
from flashblocks.conductor.faults import Fault, FaultTracker
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY, HealthLimits, Readiness
from flashblocks.conductor.health_poller import STEADY_TICK_S, TICK_DELAY_S, TICK_S, HealthPoller
from flashblocks.conductor.idle_sequencer import IdleSequencer
from flashblocks.conductor.observations import Observations, find_faults
from flashblocks.conductor.op_node_sync import OpNodeSync, SyncPhase, SyncResult
from flashblocks.conductor.operations import OperationRunner, TransferQueue, ranked_successors
from flashblocks.conductor.operator_rewinds import OperatorRewinds
from flashblocks.conductor.orphaned_origins import OrphanedOriginRecovery
from flashblocks.conductor.override import LeaderOverride
from flashblocks.conductor.reorgs import ReorgRecovery
from flashblocks.conductor.sealing import Sealer
from flashblocks.conductor.sealing_strategies import UpstreamStrategy
from flashblocks.conductor.successors import PeerReports
from flashblocks.conductor.transfers import (
    SLOW_LINK_REMEMBERED_S,
    STALLS_MAX,
    Stay,
    StayReason,
    Transfer,
    TransferPlan,
    plan_transfer,
)
from flashblocks.conductor.upstream_health import UpstreamHealth
from flashblocks.conductor.watchdog import ProgressWatchdog
from flashblocks.replicated_state import commands
from flashblocks.story import Story

STORY_OMITS: Final = ("body", "payload")
"""The fields with the content of blocks. The core reads them only among upstream's programs."""


class ConductorCore:
    """The conductor's decision logic: leader epochs, health, sequencer control and publishing.

    Args:
        cadence_s: The flashblock time and the block time, in seconds.
        random: Returns random numbers from 0 to 1.
    """

    def __init__(
        self,
        node: str,
        peers: Iterable[str],
        raft_status: events.RaftStatus,
        limits: HealthLimits,
        cadence_s: tuple[float, float],
        check_interval_s: float,
        random: Callable[[], float],
        *,
        paused: bool = False,
        follows_reorgs: bool = False,
    ) -> None:
        self.context = StepContext(node, PeerReports(peers), raft_status)
        self.control = ControlState(paused=paused)
        self.observed = Observations(limits)
        self._faults = FaultTracker(limits.recovery_s)
        self._upstream_health = UpstreamHealth(self.context)
        self.watchdog = ProgressWatchdog(*cadence_s)
        self.history = self.watchdog.history
        self._link_was_slow_until = -math.inf
        self.transfer_plan: TransferPlan = Stay(StayReason.NOT_LEADER)
        """The latest decision on leadership. It does not change while the transfer that it began is in progress."""
        self.override = LeaderOverride(self.context)
        self._operator_rewinds = OperatorRewinds(self.context)
        self.router = FlashblockRouter(self.context)
        self.poller = HealthPoller(self.context, check_interval_s, limits.silence_s_max)
        self._epoch_claimer = EpochClaimer(self.context)
        self._sync = OpNodeSync(self.context, self.control)
        self.sealer = Sealer(self.context, self._upstream_health, self.router, self._sync, cadence_s[1])
        self._operations = OperationRunner(self.context, self.control, self._sync, self.sealer)
        self._idle_sequencer = IdleSequencer(self.context, cadence_s[1])
        self.follows_reorgs = follows_reorgs
        self._reorgs = ReorgRecovery(self.context, enabled=follows_reorgs)
        self._orphaned_origins = OrphanedOriginRecovery(self.context)
        # The replicated state holds the newest of these flashblocks anyway.
        self.story = Story(self, _retained_bytes, random, omitted_fields=STORY_OMITS, segment_bytes_max=2 << 20)
        """The record of recent events and actions."""
        self._running = False
        self._rollup_boost_up = False
        self.builder_state = events.BuilderState.UNKNOWN
        self.op_node_head: tuple[int, bytes] | None = None
        """The number and hash of the op-node's head, or None while the op-node is not connected."""
        self.derived_head: tuple[int, bytes] | None = None
        """The number and hash of the newest block that upstream's op-node has derived from L1."""
        self.fork_schedule = ""
        """The fork activation times of the op-node's configuration."""
        self._on_committed_chain_at = float("-inf")
        """When the op-node's head was last found not to contradict the replicated state."""
        self._evaluated_at = 0.0
        # The previous re-evaluation's results; an action is emitted only when one changes.
        self._rewind_was_pending = False
        self._low_priority = False
        self._next_tick_at = NEVER

    @property
    def epoch(self) -> int | None:
        """The leader epoch in which this node publishes, or None."""
        return self.router.publisher.epoch

    @property
    def withholds_claim(self) -> bool:
        """Whether this paused leader has no epoch because a peer that does not respond may be leading alone."""
        return self._epoch_claimer.is_withheld

    @property
    def may_rewind(self) -> bool:
        """Whether this node leads with a quorum. A rewind begins its own epoch, so the claim may be withheld."""
        return (self.epoch is not None or self.withholds_claim) and not self.context.raft_status.overridden

    @property
    def tick_due_at(self) -> float:
        """When the next `TickEvent` is due. Any step may change this, since most events do a tick's work too."""
        evaluated_at = self._evaluated_at
        if not self.control.is_steady or self._epoch_claimer.needed:
            return evaluated_at + TICK_S
        due_at = evaluated_at + STEADY_TICK_S
        polls = self.poller.deadlines(is_follower=not self.control.leader)
        for deadline in (*polls, *self.observed.deadlines, self.watchdog.deadline):
            if deadline is not None and deadline >= evaluated_at:
                due_at = min(due_at, deadline + TICK_DELAY_S)
        return due_at

    @property
    def link_was_slow(self) -> bool:
        """Whether this group's link was slow when it recently led."""
        return self.context.now < self._link_was_slow_until

    @property
    def step_timeout_s(self) -> float:
        """How long this conductor may go without a step before it counts as hung, like any other component."""
        stall_s = self.context.raft_status.shared_stall_s
        return STEADY_TICK_S + self.observed.limits.silence_s_max + STALLS_MAX * stall_s

    @property
    def _is_idle_follower(self) -> bool:
        return not self.control.leader and self.control.is_steady

    @property
    def transfers(self) -> TransferQueue:
        """The queue of leadership transfers."""
        return self._operations.transfers

    def step(self, event: events.Event, raft_status: events.RaftStatus, now: float) -> list[Action]:
        """Handle one event at monotonic time `now` (seconds) and return the actions to execute, in order."""
        if self.story.is_full:
            self.story.start_segment()
        context = self.context
        context.start_step(raft_status, now, self.story.random)
        if self._handle_event(event, now) and not self.override.advance():
            self._advance(now)
        self.story.record(now, event, raft_status, context.actions)
        return context.actions

    def check_invariants(self) -> None:
        """Assert the invariants that hold between steps."""
        self._sync.check_invariants()
        self._operations.check_invariants()
        self.sealer.check_invariants()
        assert self.epoch is None or self.epoch <= self.context.raft_status.replicated_state.epoch

    def _handle_event(self, event: events.Event, now: float) -> bool:
        """Dispatch an event to its handler and return whether the core must be re-evaluated."""
        match event:
            case events.TickEvent():
                pass
            case events.StateChangedEvent(change, replayed):
                self._on_state_change(change, replayed, now)
                return not replayed or isinstance(change, commands.SnapshotRestored)
            case events.OpNodeStatusEvent():
                self._on_op_node_status(event, now)
            case events.PeerReportEvent(node, report):
                return self.context.peers.on_report(node, report, now)
            case events.RollupBoostHealthEvent():
                self._on_rollup_boost_health(event, now)
            case events.FlashblockSubmittedEvent(frame):
                return self.sealer.on_flashblock(frame)
            case events.CommitRequestedEvent(payload=payload):
                self._idle_sequencer.on_submitted(payload.block_hash, payload.parent_hash)
                self.sealer.on_commit_requested(event)
            case events.StartBuildResultEvent() | events.GetPayloadResultEvent() | events.ValidatePayloadResultEvent():
                self.sealer.on_engine_result(event)
            case events.ProposalResultEvent():
                return self._on_proposal_result(event)
            case events.BlockFetchedEvent():
                return self._on_adoption_event(event)
            case events.QuorumChangedEvent():
                return self._on_quorum_changed(event)
            case events.StandaloneOpenedEvent() | events.StopSequencerResultEvent() if self.override.on_result(event):
                return False
            case events.CommonAncestorResultEvent():
                self._reorgs.on_common_ancestor(event, self.epoch)
            case events.EngineHeadEvent():
                self._orphaned_origins.on_engine_head(event)
            case events.ExecutionModeEvent(mode):
                if isinstance(self.sealer.strategy, UpstreamStrategy):
                    self.sealer.strategy.on_execution_mode(mode)
            case events.EdgeCutsEvent(cuts):
                self.context.peers.edge_cuts = cuts
            case events.BuilderStateEvent(state):
                self.builder_state = state
                if state is events.BuilderState.IN_SYNC:
                    self._upstream_health.excuse_partial()
            case events.LeadershipChangedEvent(leading, after_outage):
                self._on_leadership(leading, after_outage=after_outage)
            case events.OpNodeConnectionEvent(up):
                self._on_op_node_connection(up)
            case events.RollupBoostConnectionEvent():
                self._on_rollup_boost_connection(event)
            case (
                events.StartSequencerResultEvent()
                | events.StopSequencerResultEvent()
                | events.PushBlockResultEvent()
                | events.BackfillFinishedEvent()
                | events.RewindTargetResultEvent()
                | events.RewindOpNodeResultEvent()
                | events.AlignEngineResultEvent()
                | events.AdoptBlocksResultEvent()
            ):
                self._on_op_node_result(event, now)
            case events.TransferRequestedEvent():
                self.transfers.enqueue(event)
            case events.TransferResultEvent():
                self._on_transfer_result(event)
            case _:
                self._on_operator_event(event)
        return True

    def _on_operator_event(self, event: events.Event) -> None:
        control = self.control
        match event:
            case events.RunningChangedEvent(running):
                self._running = running
                self._sync.request_pass()
            case events.PeersChangedEvent(nodes, min_peer_count):
                self.context.peers.set_nodes(nodes)
                self.observed.limits = replace(self.observed.limits, min_peer_count=min_peer_count)
            case events.ConductorPausedEvent():
                control.paused = True
            case events.ConductorResumedEvent(active):
                if active is not None:
                    control.on_active(active)
                if control.paused or control.stopped:
                    self.watchdog.on_resumed(self.context.now)
                control.paused = False
                control.stopped = False
            case events.ConductorStoppedEvent():
                control.stopped = True
            case events.RewindRequestedEvent():
                self._operator_rewinds.on_requested(event, is_allowed=self.may_rewind)
            case events.OverrideRequestedEvent():
                self.override.on_requested(event)
            case events.OverrideStartedEvent():
                control.on_leadership(True)
                self._sync.request_pass()
            case events.OverrideEndedEvent(stopped):
                if stopped:
                    control.on_active(False)
                control.on_leadership(self.context.raft_status.is_raft_leader)
                self._become_follower()
                self._sync.request_pass()

    # Replicated state and leadership

    def _on_quorum_changed(self, event: events.QuorumChangedEvent) -> bool:
        if isinstance(event.change, commands.ChainRewound):
            self.router.on_state_change(event.change, replayed=True)  # it is passed on with the next live change
        return not self.override.on_quorum_changed(event)

    def _on_proposal_result(self, event: events.ProposalResultEvent) -> bool:
        if self.sealer.on_proposal_result(event) or self._operator_rewinds.on_proposal_result(event):
            return True
        if self._reorgs.on_proposal_result(event.request) or self._orphaned_origins.on_proposal_result(event.request):
            return True
        if event.request.frame is not None:
            self.router.on_proposal_result(event)
            return False
        if self._epoch_claimer.on_result(event.request, event.outcome):
            self.router.set_pipelined_epoch(None)
            if self.epoch is None:
                self.control.on_claim_failed()
        return self._on_adoption_event(event)

    def _on_adoption_event(self, event: AdoptionEvent) -> bool:
        if self.override.rejoin.awaits(event):
            return not self.override.on_rejoin_event(event)
        if self._sync.adopter.awaits(event) and (result := self._sync.adopter.on_result(event)) is not None:
            self._on_op_node_result(result, self.context.now)
        return True

    def _on_state_change(self, change: commands.StateChange, replayed: bool, now: float) -> None:
        self.router.on_state_change(change, replayed)
        self._record_progress(change, now)
        if replayed and isinstance(change, commands.ChainRewound):
            self._sync.request_pass()  # a follower outside the quorum gets the entry when it is already committed
        if replayed and not isinstance(change, commands.SnapshotRestored):
            return
        if isinstance(change, commands.ChainRewound):
            self._sync.on_chain_rewound()
            self._reorgs.on_chain_rewound(change)
            self.control.forget_failures()  # the discarded head may have caused them
            if self._rollup_boost_up and self._upstream_health.lacked_only_blocks_after(change.number):
                self.observed.on_rollup_boost_health(now, ROLLUP_BOOST_HEALTHY)
        if isinstance(change, commands.EpochClaimed | commands.ChainRewound):
            self._on_epoch_claimed(change, now)
        if isinstance(change, commands.BlockSealed | commands.SnapshotRestored):
            self._sync.request_pass()

    def _record_progress(self, change: commands.StateChange, now: float) -> None:
        if isinstance(change, commands.FlashblockAppended | commands.BlockSealed):
            fallback = isinstance(change, commands.BlockSealed) and change.fallback
            self.watchdog.on_commit(now, own=change.node == self.context.node, fallback=fallback)
        elif isinstance(change, commands.EpochClaimed):
            self.history.on_claim(now, change.node)
        elif isinstance(change, commands.ChainRewound):
            self.history.on_rewind(now, change.node)

    def _on_epoch_claimed(self, change: commands.EpochClaimed | commands.ChainRewound, now: float) -> None:
        own = change.epoch == self.epoch
        self.watchdog.on_claim(now, own)
        if not own:
            return
        self.control.on_claimed()
        if self.context.raft_status.overridden:
            self.router.send_full_state()  # rollup-boost has not seen the uncommitted entries of this node's log

    def _on_leadership(self, leading: bool, *, after_outage: bool) -> None:
        self._epoch_claimer.on_leadership(leading, after_outage=after_outage)
        if leading:
            self.context.peers.on_elected(self.context.now, after_outage=after_outage)
            self.history.on_elected(self.context.now, self.context.node)
            self.watchdog.on_elected(self.context.now)
        if self.context.raft_status.overridden:
            # The override takes precedence; an epoch is still claimed, so that a quorum commits the standalone blocks.
            return
        if leading:
            self._operations.cancel_stop()
        self.control.on_leadership(leading)
        if not leading:
            self._become_follower()

    def _become_follower(self) -> None:
        self.router.on_leadership_lost()
        self.watchdog.on_leadership_lost()

    def _on_transfer_result(self, event: events.TransferResultEvent) -> None:
        if event.request.before_claim:
            self._epoch_claimer.on_result(event.request, None)
            return
        moved = event.ok or not self.context.raft_status.is_raft_leader
        if not moved:
            self.router.send_full_state()  # this node still leads, but submissions were rejected during the attempt
        if (target := event.request.target) is not None:
            (self.history.on_elected if moved else self.history.on_transfer_failed)(self.context.now, target)
        self._operations.on_transfer_result(event, moved=moved)

    # Op-node

    def _on_op_node_connection(self, up: bool) -> None:
        self._sync.on_op_node_connection(up)
        self.observed.on_op_node_connection(up)
        if up:
            self.poller.on_op_node_connected()
        else:
            self.op_node_head = None
            self.control.on_active(False)  # a dead op-node does not sequence, and a restarted one starts stopped

    def _on_op_node_status(self, event: events.OpNodeStatusEvent, now: float) -> None:
        status = event.status
        observed = self.observed
        self.poller.on_op_node_status(event.request)
        if status is not None and observed.op_node_up:
            self._orphaned_origins.on_op_node_status(status, self.epoch)
        elif event.resetting:
            self._orphaned_origins.on_op_node_resetting()
        is_withheld = status is not None and self._orphaned_origins.withholds_blocks
        is_known = observed.op_node_up and observed.op_node_status is not None
        observed.op_node_resetting = (event.resetting or is_withheld) and is_known
        if observed.op_node_resetting:
            observed.op_node_responded_at = now
            self.watchdog.on_op_node_resetting(now)
            event = events.OpNodeStatusEvent(event.request, None)
        elif status is not None and observed.op_node_up:
            observed.on_op_node_status(now, status)
            self.op_node_head = status.head_number, status.head_hash
            if self.context.raft_status.replicated_state.is_canonical(*self.op_node_head):
                observed.unadopted_head_number = 0
            self.watchdog.on_head(status.head_timestamp)
            self.sealer.finalized_number = status.finalized_number
            self.derived_head = (status.safe_number, status.safe_hash) if status.is_upstream else None
            self.fork_schedule = status.fork_schedule
            self._reorgs.on_op_node_status(status, self.epoch)
            if self.control.in_progress is None and event.request.operation_count == self.control.operation_count:
                self.control.on_active(status.active)
                is_controlled = self.sealer.epoch is not None and not (self.control.paused or self.control.stopped)
                self._idle_sequencer.on_op_node_status(status, may_restart=is_controlled)
        # Adopting needs this node's committed claim, which proves that its replicated state is up to date.
        # Under an override, the op-node may still be sequencing on blocks that this process lost when it restarted.
        may_adopt = self._reorgs.adopting or self.context.raft_status.overridden or not self.control.active
        self._on_sync_result(self._sync.on_status(event, self.epoch if may_adopt else None))

    def _on_op_node_result(self, event: events.Event, now: float) -> None:
        match event:
            case events.StartSequencerResultEvent():
                self._operations.on_start_result(event)
            case events.StopSequencerResultEvent():
                self._operations.on_stop_result(event, op_node_up=self.observed.op_node_up)
            case events.PushBlockResultEvent(request, ok):
                self._idle_sequencer.on_pushed(request.block.block_hash)
                if ok and not request.offered and not self._sync.pushes_are_queued:
                    self.observed.on_block_imported(now, request.block.number)
                self._on_sync_result(self._sync.on_push_result(event))
            case events.BackfillFinishedEvent():
                self._on_sync_result(self._sync.on_backfill_finished(event))
            case events.AlignEngineResultEvent():
                self._on_sync_result(self._sync.on_align_result(event))
            case events.RewindTargetResultEvent():
                self._on_sync_result(self._sync.on_rewind_target(event))
            case events.RewindOpNodeResultEvent():
                self._upstream_health.excuse_partial()  # the rewind may have had a block built
                self._on_sync_result(self._sync.on_rewind_result(event))
            case events.AdoptBlocksResultEvent(request, ok, permanent):
                if ok or permanent:
                    self.observed.unadopted_head_number = 0 if ok else request.number
                self._on_sync_result(self._sync.on_adopt_result(event))

    def _on_sync_result(self, result: SyncResult) -> None:
        if result is SyncResult.IN_SYNC and self._reorgs.adopting:
            self._reorgs.on_blocks_adopted()
            self.router.send_leadership()  # makes rollup-boost resubmit the flashblocks built in the meantime
        self._operations.on_sync_result(result)

    # Rollup-boost

    @property
    def _has_upstream_boost(self) -> bool:
        return isinstance(self.sealer.strategy, UpstreamStrategy)

    def _on_rollup_boost_connection(self, event: events.RollupBoostConnectionEvent) -> None:
        self._rollup_boost_up = event.up
        if not event.up:
            self.observed.rollup_boost_status = None
            return
        self.sealer.on_rollup_boost_connected(is_upstream=event.is_upstream)
        if self.builder_state is events.BuilderState.IN_SYNC:
            self._upstream_health.excuse_partial()
        else:
            self._upstream_health.trust_partial()
        self.router.send_full_state()

    def _on_rollup_boost_health(self, event: events.RollupBoostHealthEvent, now: float) -> None:
        self.poller.on_rollup_boost_health(event.request)
        if self._sync.phase is SyncPhase.REWINDING:
            self._upstream_health.excuse_partial()
        self.sealer.strategy.on_health(event)
        status = event.status
        if self._has_upstream_boost:
            status = self._upstream_health.interpret(event, partial(self.observed.is_recent, now))
            if self._upstream_health.has_call_failed and (op_node := self.observed.op_node_status) is not None:
                self.sealer.on_rollup_boost_call_failed(op_node.head_timestamp)
        if event.request is None:
            self.observed.has_lost_client = event.lost_client
        if not self._rollup_boost_up:
            status = None
        if status is not None:
            self.observed.on_rollup_boost_health(now, status)
        self.watchdog.on_rollup_boost_health(now, status, is_keepalive=event.no_flashblocks)

    # Re-evaluation after an event

    def _advance(self, now: float) -> None:
        control = self.control
        self._evaluated_at = now
        self.sealer.track_open_block()
        self._resume_after_rewind()
        self._update_observations(now)
        health = self._faults.update(now, find_faults(self.context, self.observed, control, self.watchdog))
        control.on_faults(self._faults.current, health)
        self._update_election_priority()
        self._operations.advance_transfers()
        if self._running:
            self._run_control_loop()
        is_abandoned = self.sealer.progress.has_get_payload_failed if control.active else control.paused
        if is_abandoned and control.in_progress is None:
            self.sealer.seal_abandoned_block()
        if (finished := self.sealer.advance()) is not None:  # a conductor that is shutting down still seals
            self._operations.on_open_block_finished(finished.error)
        if self._running:
            self._update_timer()

    def _run_control_loop(self) -> None:
        control = self.control
        is_paused = (control.paused or control.stopped) and self.epoch is None and not control.active
        epoch = self._epoch_claimer.advance(is_paused=is_paused) if self._epoch_claimer.needed else None
        if epoch and self._may_build_before_claim:
            self.router.set_pipelined_epoch(epoch)
            control.on_claimed()
        self._poll_health()
        if self.observed.op_node_up:
            self._sync.advance()
        if not self.transfers.has_own_request:
            self.transfer_plan = plan = self._plan_transfer()
            if not self.override.holds_control_loop:
                self._operations.run_control_table(plan.target if isinstance(plan, Transfer) else None)

    def _poll_health(self) -> None:
        control, observed, now = self.control, self.observed, self.context.now
        is_follower = self._is_idle_follower
        is_starved = self.context.raft_status.shared_stall_s > 0
        # Only a poll shows that upstream's op-node has imported a block.
        may_pause = is_starved and is_follower and control.health.healthy and not self._sync.pushes_are_queued
        observed.update_poll_pause(now, may_pause=may_pause)
        if now < observed.polls_resume_at:
            return
        self.poller.poll_op_node(
            control.health, control.operation_count, is_up=observed.op_node_up, is_follower=is_follower
        )
        if self._rollup_boost_up:
            self.poller.poll_rollup_boost()

    def _plan_transfer(self) -> TransferPlan:
        context = self.context
        control = self.control
        raft_status = context.raft_status
        if not control.leader:
            return Stay(StayReason.NOT_LEADER)
        ranked = ranked_successors(context) if control.faults and raft_status.is_raft_leader else []
        stall_s = max(raft_status.shared_stall_s, raft_status.onset_stall_s)
        if context.now >= control.faults.get(Fault.LINK_SLOW, NEVER) + STALLS_MAX * stall_s:
            self._link_was_slow_until = context.now + SLOW_LINK_REMEMBERED_S
        is_upstream = self._has_upstream_boost or self._sync.pushes_are_queued
        return plan_transfer(
            context.now,
            control.faults,
            self.history,
            [each for each in ranked if not context.peers.is_outdated(each.node)],
            stall_s,
            is_pinned=control.is_left_to_operator or raft_status.overridden or self.override.holds_control_loop,
            block_bytes=self.sealer.block_bytes if ranked and is_upstream else 0,
            link_was_fast=raft_status.link_was_fast,
        )

    @property
    def _may_build_before_claim(self) -> bool:
        """Whether the sequencer can simply continue. Adopting blocks, and finishing one for upstream, need an epoch."""
        head = self.op_node_head
        is_committed = head is not None and self.context.raft_status.replicated_state.is_canonical(*head)
        return is_committed and not self.router.is_replaying and not self._has_upstream_boost

    def _resume_after_rewind(self) -> None:
        if self._rewind_was_pending and not self._sync.rewind_pending:
            self.router.send_leadership()  # makes rollup-boost resubmit the flashblocks rejected during the rewind
        self._rewind_was_pending = self._sync.rewind_pending

    def _is_on_other_branch(self) -> bool:
        """Return whether the op-node's head contradicts the replicated state, whatever its height."""
        raft_status = self.context.raft_status
        state = raft_status.replicated_state
        if self.op_node_head is None or raft_status.standalone:
            return False
        number, block_hash = self.op_node_head
        if number > state.head_number:  # a leader adopts or rewinds such blocks at once
            return not raft_status.is_leader and may_be_discarded(number, block_hash, state)
        return state.hash_at(number) not in (None, block_hash)

    def _update_observations(self, now: float) -> None:
        """Pass on what the sync and the sealer know."""
        observed = self.observed
        sync = self._sync
        strategy = self.sealer.strategy
        self.watchdog.observe(
            now,
            is_stream_idle=strategy.is_stream_idle,
            is_starting=self.control.claimed and not self.control.active,
            awaits_reset=sync.phase is SyncPhase.REWINDING and sync.pushes_are_queued,  # it begins at the next L1 block
        )
        raft_status = self.context.raft_status
        if raft_status.is_sending:
            self.watchdog.on_sending(now)
        observed.committed_heads.record(now, raft_status.replicated_state.head_number)
        observed.diverged_at = sync.rewound_at if observed.op_node_up and sync.rewind_pending else NEVER
        if self._is_on_other_branch():
            observed.diverged_at = min(observed.diverged_at, self._on_committed_chain_at)
        elif self.op_node_head is not None:
            self._on_committed_chain_at = now
        if isinstance(strategy, UpstreamStrategy):
            is_relevant = not strategy.withholds_flashblocks
        else:
            is_relevant = self.builder_state is events.BuilderState.BEHIND  # our rollup-boost reports a dead builder
        observed.builder_state = self.builder_state if is_relevant else events.BuilderState.UNKNOWN

    def _update_election_priority(self) -> None:
        unfit = (
            self.control.readiness in (Readiness.UNABLE, Readiness.BEHIND)
            or self.context.peers.standalone_node is not None
            or self.link_was_slow
        )
        low_priority = unfit and not self.context.raft_status.standalone
        if low_priority != self._low_priority:
            self._low_priority = low_priority
            self.context.emit(SetElectionPriorityAction(low_priority))

    def _update_timer(self) -> None:
        if self.context.next_tick_at != self._next_tick_at:
            self._next_tick_at = self.context.next_tick_at
            if self._next_tick_at < NEVER:
                self.context.emit(ScheduleTickAction(self._next_tick_at))


def _retained_bytes(event: events.Event) -> int:
    """Return the number of flashblock and payload bytes that an event keeps in memory."""
    match event:
        case events.FlashblockSubmittedEvent(frame):
            return len(frame.body)
        case events.StateChangedEvent(commands.FlashblockAppended(body=body)):
            return len(body)
        case events.CommitRequestedEvent(payload=payload) | events.GetPayloadResultEvent(payload=payload) if (
            payload is not None
        ):
            return len(payload.body)
        case events.BlockFetchedEvent(payload=bytes(encoded)):
            return len(encoded)
    return 0
