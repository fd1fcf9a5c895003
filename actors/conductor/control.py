"""The I/O driver of the conductor's core: turns I/O into events and executes the resulting actions."""

import asyncio
import itertools
import time
from collections.abc import Callable

import msgspec

from flashblocks.actors.component.dev_chain import HeadArrival
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.conductor.diagnosis import Diagnosis
from flashblocks.actors.conductor.engine_calls import EngineCalls
from flashblocks.actors.conductor.metrics import ConductorMetrics
from flashblocks.actors.conductor.op_node_client import OpNodeClient, RewindOutcome
from flashblocks.actors.conductor.op_node_repair import OpNodeRepair
from flashblocks.actors.conductor.override import OverrideExecutor
from flashblocks.actors.conductor.rewind_check import RewindCheck
from flashblocks.actors.conductor.rollup_boost_client import RollupBoostClient
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.stream import StreamOutput
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.conductor import actions, events
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.context import NEVER
from flashblocks.conductor.control_table import Operation
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.external_build import read_streamed
from flashblocks.conductor.faults import FALLBACK_EL, OP_NODE, ROLLUP_BOOST, Fault
from flashblocks.conductor.health import HealthLimits
from flashblocks.conductor.health_poller import TICK_DELAY_S
from flashblocks.conductor.operations import CONTROL_LOOP_TOKEN
from flashblocks.conductor.outages import OutageDetector
from flashblocks.conductor.proposals import to_payload
from flashblocks.conductor.sealing_strategies import UpstreamStrategy
from flashblocks.raft.leader_loss import NO_HEARTBEAT, QUORUM_LOST, Cause, LeaderLoss
from flashblocks.raft.node import LeadershipTransferred
from flashblocks.replicated_state.commands import Accepted, ChainRewound, Claim, EpochClaimed, Rewind, StateChange
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import Envelope, envelope_to_bytes
from flashblocks.wire.frames import CONNECTION_LOST, FlashblockFrame, Frame, HealthFrame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

TICK_EARLY_S_MAX = 0.01  # events come in bursts, and only the first of a burst needs to move the timer
REQUESTED = "requested by an operator"
STANDALONE_PEER = LeaderLoss(Cause.TRANSFER, "", "another group led without a quorum")


class ControlLoop:
    """Run a `ConductorCore` on the event loop."""

    def __init__(
        self,
        settings: Settings,
        state_selector: StateSelector,
        op_node: OpNodeClient,
        op_node_repair: OpNodeRepair,
        engine_calls: EngineCalls,
        stream: StreamOutput,
        rollup_boost: RollupBoostClient,
        execution: RpcClient,
        own_blocks: PayloadBackfill,
        rewind_check: RewindCheck,
        random: Callable[[], float],
        trace: ConductorTrace,
        metrics: ConductorMetrics,
        log: Logger,
        stream_cut_off_s: Callable[[], float] = lambda: 0.0,
        on_state_selected: Callable[[], None] = lambda: None,
    ) -> None:
        self.core = ConductorCore(
            settings.name,
            [node for node in settings.peer_urls if node != settings.name],
            state_selector.raft_status(),
            health_limits(settings),
            (settings.flashblock_time_ms / 1000, settings.block_time_s),
            settings.healthcheck_interval_s,
            random,
            paused=settings.paused,
            follows_reorgs=settings.reorg_recovery_enabled,
        )
        self._head_arrival = HeadArrival() if settings.rewindable else None
        self.adoption_failure = ""
        """Why the op-node's blocks were not adopted; empty once its head is committed."""
        self.tasks = Tasks()
        self.override_executor = OverrideExecutor(state_selector, self.dispatch, trace, log)
        self._outages = OutageDetector()
        self._own_blocks = own_blocks
        self._rewind_check = rewind_check
        self._state_selector = state_selector
        self._raft = state_selector.raft
        self._op_node = op_node
        self._op_node_repair = op_node_repair
        self._engine_calls = engine_calls
        self._settings = settings
        self._stream = stream
        self._stream_cut_off_s = stream_cut_off_s
        self._on_state_selected = on_state_selected
        self._trace = trace
        self._metrics = metrics
        self._log = log
        self._rollup_boost = rollup_boost
        probed = {ROLLUP_BOOST: rollup_boost.client, FALLBACK_EL: execution, OP_NODE: op_node.client}
        if not settings.execution_url:
            del probed[FALLBACK_EL]
        self._diagnosis = Diagnosis(self.core, probed, settings.flashblock_time_ms / 1000, self.tasks)
        self._tokens = itertools.count(1)
        self._transfers: dict[int, tuple[str, asyncio.Future[bool]]] = {}  # reason and result, by token
        self._commits: dict[int, asyncio.Future[str | None]] = {}  # the error, by token
        self._operator_requests: dict[int, asyncio.Future[actions.CompleteOperatorRequestAction]] = {}  # by token
        self._stop_task: asyncio.Task[None] | None = None
        self._restart_task: asyncio.Task[None] | None = None
        self._engine_move_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._ticker: asyncio.TimerHandle | None = None  # set while `run_ticker` runs
        self._tick_at = NEVER
        self._operation_started_at = 0.0
        self._health = self.core.control.health
        self._health_changed_at = 0.0

    async def run_ticker(self) -> None:
        """Send the core each tick that is due, until cancelled."""
        try:
            self._set_ticker()
            await asyncio.Event().wait()
        finally:
            if self._ticker is not None:
                self._ticker.cancel()
                self._ticker = None

    def _set_ticker(self) -> None:
        due_at = min(self.core.tick_due_at, self._diagnosis.probe_due_at + TICK_DELAY_S)
        if 0 <= due_at - self._tick_at < TICK_EARLY_S_MAX:
            return
        if self._ticker is not None:
            self._ticker.cancel()
        self._tick_at = due_at
        self._ticker = asyncio.get_running_loop().call_at(due_at, self._tick)

    def _tick(self) -> None:
        self._tick_at = NEVER
        try:
            self._diagnosis.probe_if_stalling(self._now())
            self.dispatch(events.TickEvent())
        except Exception as bug:
            self.tasks.fail(bug)

    async def close(self) -> None:
        """Cancel pending timers and tasks and close the connections."""
        if self._timer is not None:
            self._timer.cancel()
        await self.tasks.close()
        await asyncio.gather(self._rollup_boost.close(), self._own_blocks.close())

    def dispatch(self, event: events.Event) -> list[actions.Action]:
        """Pass an event to the core, execute the resulting actions and return them."""
        self._observe_leader()
        decided = self.core.step(event, self._state_selector.raft_status(), self._now())
        for action in decided:
            self._execute(action)
        self._stream.trace_published()
        self._record_state()
        if self._ticker is not None:
            self._set_ticker()
            self._raft.keep_alive(self.core.step_timeout_s, self.core.context.peers.slow_links)
        return decided

    @property
    def unhealthy_for_s(self) -> float:
        """How long the group has been unhealthy for its current reason."""
        return 0.0 if self._health.healthy else self._now() - self._health_changed_at

    @property
    def is_operating(self) -> bool:
        """Whether a control operation or a restart of the sequencer is in progress."""
        is_restarting = self._restart_task is not None and not self._restart_task.done()
        return is_restarting or self.core.control.in_progress is not None

    def _record_state(self) -> None:
        control = self.core.control
        self._metrics.record_control_flags(control.leader, control.health.healthy, control.active)
        if control.health.unhealthy_reason is not self._health.unhealthy_reason:
            self._health_changed_at = self._now()
            self._log.info(
                "health", sickness=control.health.unhealthy_reason.name, readiness=control.health.readiness.name
            )
        self._health = control.health
        if (
            self.adoption_failure
            and (head := self.core.op_node_head)
            and self._raft.replicated_state.is_canonical(*head)
        ):
            self.adoption_failure = ""
        is_silent = Fault.OP_NODE_SILENT in control.faults
        self._raft.set_group_head(None if is_silent else self.core.op_node_head)

    def _execute(self, action: actions.Action) -> None:
        match action:
            case actions.PublishAction():
                self._stream.publish(action)
            case actions.SendToRollupBoostAction(frame):
                self._stream.send_to_rollup_boost(frame)
            case actions.AnnounceRewindAction(frame) | actions.AnnounceHeadAction(frame):
                self._stream.announce(frame)
            case actions.ProposeAction():
                self.tasks.spawn(self._propose(action), "propose")
            case actions.StartBuildAction() | actions.GetPayloadAction() | actions.ValidatePayloadAction():
                self.tasks.spawn(self._call_engine(action), "call engine")
            case actions.CompleteCommitRequestAction(token, error):
                if not (response := self._commits.pop(token)).done():
                    response.set_result(error)
            case actions.CompleteOperatorRequestAction(token):
                if not (request := self._operator_requests.pop(token)).done():
                    request.set_result(action)
            case actions.OpenStandaloneAction():
                self.tasks.spawn(self.override_executor.open_standalone(action), "open standalone state")
            case actions.SelectStateAction():
                self.override_executor.select_state(action)
                self._on_state_selected()
            case actions.TransferLeadershipAction():
                self.tasks.spawn(
                    self._transfer_leadership(action, self._explain_transfer(action)), "transfer leadership"
                )
            case actions.QueryRollupBoostAction():
                self.tasks.spawn(self._query_rollup_boost(action), "query rollup-boost")
            case actions.QueryEngineHeadAction():
                self.tasks.spawn(self._query_engine_head(action), "query engine head")
            case actions.SetElectionPriorityAction(low_priority):
                self._raft.set_low_priority(low_priority)
            case actions.ScheduleTickAction(at_s):
                self._schedule_tick(at_s)
            case actions.CompleteTransferRequestAction(token, ok):
                _, waiting = self._transfers.pop(token)
                if not waiting.done():
                    waiting.set_result(ok)
            case (
                actions.RecordOperationStartAction()
                | actions.RecordOperationEndAction()
                | actions.RecordHealthCheckAction()
                | actions.RecordAdoptionAction()
            ):
                self._record(action)
            case _:
                self._execute_on_op_node(action)

    def _execute_on_op_node(self, action: actions.Action) -> None:
        match action:
            case actions.StartSequencerAction():
                self.tasks.spawn(self._start_sequencer(action), "start sequencer")
            case actions.StopSequencerAction():
                self._stop_task = self.tasks.spawn(self._stop_sequencer(action), "stop sequencer")
            case actions.CancelStopSequencerAction():
                if self._stop_task is not None:
                    self._stop_task.cancel()
            case actions.RestartSequencerAction(block_hash):
                self._restart_task = self.tasks.spawn(self._op_node.restart(block_hash), "restart sequencer")
            case actions.PushBlockAction():
                self.tasks.spawn(self._push_block(action), "push block")
            case actions.BackfillOpNodeAction():
                self.tasks.spawn(self._backfill_op_node(action), "backfill op-node")
            case actions.RewindOpNodeAction():
                self._engine_move_task = self.tasks.spawn(self._rewind_op_node(action), "rewind op-node")
            case actions.AlignEngineAction():
                self._engine_move_task = self.tasks.spawn(self._align_engine(action), "align engine")
            case actions.FindCommonAncestorAction():
                self.tasks.spawn(self._find_common_ancestor(action), "find common ancestor")
            case actions.FindRewindTargetAction():
                self.tasks.spawn(self._find_rewind_target(action), "find rewind target")
            case actions.AdoptBlocksAction():
                self.tasks.spawn(self.override_executor.continue_from(action), "adopt blocks")
            case actions.FetchBlockAction():
                self.tasks.spawn(self._fetch_block(action), "fetch block")
            case actions.QueryOpNodeAction():
                self.tasks.spawn(self._query_op_node(action), "query op-node")

    def _record(self, action: actions.Action) -> None:
        match action:
            case actions.RecordOperationStartAction(planned):
                self._operation_started_at = self._now()
                if planned.operation is Operation.START:
                    self._trace.failover.on_sequencer_starting(self._trace.monotonic())
                epoch = self._raft.replicated_state.epoch
                self._log.info(
                    "control operation started", action=planned.operation.value, target=planned.target, epoch=epoch
                )
            case actions.RecordOperationEndAction(planned, ok):
                self._metrics.record_operation_duration(self._now() - self._operation_started_at)
                if planned.operation is Operation.START:
                    self._trace.failover.on_sequencer_started(self._trace.monotonic())
                    self._metrics.record_sequencer_start(ok)
                if not ok:
                    self._log.warning("control operation failed", action=planned.operation.value, target=planned.target)
            case actions.RecordHealthCheckAction(health):
                self._metrics.record_health_check(health)
            case actions.RecordAdoptionAction(first, last, None):
                epoch = self._raft.replicated_state.epoch
                self._log.error("adopted blocks built without a quorum", first=first, last=last, epoch=epoch)
            case actions.RecordAdoptionAction(number, last, error):
                text = "failed to adopt a block ahead of the committed head"
                self._log.error(text, block=number, last=last, outcome=error)
                self.adoption_failure = f"at block {number}, {error}"

    def _schedule_tick(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(at_s, self.dispatch, events.TickEvent())

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    # Raft

    def _observe_leader(self) -> None:
        self._outages.observe(self._now(), has_leader=self._raft.leader() is not None)

    def on_raft_change(self, change: StateChange, replayed: bool) -> None:
        """Pass on a change that Raft committed. While this node has standalone blocks, the override decides on it."""
        if not replayed:
            self._outages.on_commit(self._now())
        if self._state_selector.standalone is None:
            self._state_selector.notify(change, replayed)
        else:
            self.dispatch(events.QuorumChangedEvent(change, replayed))

    def on_state_change(self, change: StateChange, replayed: bool) -> None:
        """Dispatch a change of the replicated state (or of the standalone state, during an override)."""
        if isinstance(change, ChainRewound) and not replayed:
            fields = {"above": change.number, "by": change.node, "epoch": change.epoch, "reason": change.reason}
            self._log.error("REWIND: committed; all later blocks are dropped", **fields)
            if self._engine_move_task is not None and self._op_node.is_upstream:
                self._engine_move_task.cancel()  # the core abandons it, and it would keep moving the client
        decided = self.dispatch(events.StateChangedEvent(change, replayed))
        if isinstance(change, EpochClaimed) and change.epoch == self.core.epoch:
            republished = sum(isinstance(action, actions.PublishAction) for action in decided)
            trace_id = self._trace.failover.trace_id(change.epoch)
            self._log.info("epoch claimed", epoch=change.epoch, republished=republished, trace_id=trace_id)

    def on_leadership(self, leading: bool, term: int) -> None:
        """Dispatch gaining or losing Raft leadership."""
        self._log.info("leadership", leading=leading, term=term, epoch=self._raft.replicated_state.epoch)
        self._observe_leader()
        after_outage = self._outages.suspects_override(is_paused=self.core.control.paused or self.core.control.stopped)
        self.dispatch(events.LeadershipChangedEvent(leading, leading and after_outage))

    def on_leader_loss(self, loss: LeaderLoss | None) -> None:
        """Record how a leadership has ended."""
        if loss in (NO_HEARTBEAT, QUORUM_LOST):
            self._outages.on_leader_silent(self._now())

    async def _propose(self, request: actions.ProposeAction) -> None:
        if request.frame is not None:
            self._stream.on_proposing(request.frame)
        elif isinstance(command := request.command, Rewind):
            head = self._raft.replicated_state.head_number
            self._log.error("REWIND requested", block=command.number, head=head, reason=command.reason)
        outcome = await self._state_selector.propose(request.command, request.timeout_s)
        self.dispatch(events.ProposalResultEvent(request, outcome))
        if request.frame is not None:
            self._stream.on_proposal_result(request.frame, outcome)
        elif isinstance(request.command, Claim | Rewind) and not isinstance(outcome, Accepted):
            self._log.info("epoch claim not accepted", epoch=request.command.epoch, outcome=str(outcome))

    def _explain_transfer(self, request: actions.TransferLeadershipAction) -> LeaderLoss:
        if request.before_claim:
            return STANDALONE_PEER
        token = self.core.transfers.current_token
        if token == CONTROL_LOOP_TOKEN:
            return self._diagnosis.explain()
        return LeaderLoss(Cause.TRANSFER, "", self._transfers[token][0])

    async def _transfer_leadership(self, request: actions.TransferLeadershipAction, why: LeaderLoss) -> None:
        self._raft.announce(msgspec.structs.replace(why, cut_off_s=self._stream_cut_off_s()))
        outcome = await self._raft.transfer_leadership(
            request.target, request.timeout_s, may_step_down=request.may_step_down
        )
        ok = isinstance(outcome, LeadershipTransferred) or not self._raft.is_leader
        if not ok:
            self._raft.announce(None)
        if request.before_claim:
            self._log.warning(
                "leadership transfer to standalone peer finished", node=request.target, outcome=str(outcome)
            )
        else:
            self._metrics.record_transfer(ok)
            fields = {"outcome": str(outcome), "failed_component": why.component, "reason": why.reason}
            self._log.info("leadership transfer finished", target=request.target, **fields)
        self.dispatch(events.TransferResultEvent(request, ok))

    async def transfer(self, target: str | None, reason: str = REQUESTED) -> bool:
        """Transfer leadership to `target` (None: the best successor) and return whether it has moved."""
        token = next(self._tokens)
        finished: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._transfers[token] = (reason, finished)
        self.dispatch(events.TransferRequestedEvent(token, target))
        return await finished

    # Rewinds and the leader override

    async def rewind(self, number: int, block_hash: bytes, reason: str) -> int:
        """Commit a rewind and return its epoch, or raise RpcError."""
        return await self._ask(lambda token: events.RewindRequestedEvent(token, number, block_hash, reason))

    async def set_override(self, is_set: bool) -> None:
        """Set or clear the leader override, and return once that has taken effect."""
        text = "LEADER OVERRIDE changed: while it is set, this node acts as leader without a quorum"
        self._log.error(text, override=is_set)
        await self._ask(lambda token: events.OverrideRequestedEvent(token, is_set))

    async def _ask(self, request: Callable[[int], events.Event]) -> int:
        token = next(self._tokens)
        future = self._operator_requests[token] = asyncio.get_running_loop().create_future()
        self.dispatch(request(token))
        response: actions.CompleteOperatorRequestAction = await future
        if response.error is not None:
            raise RpcError(SERVER_ERROR, response.error)
        return response.epoch

    # Sealing

    async def commit_unsafe_payload(self, obj: object) -> None:
        """Commit a payload. An error that starts with `prefix mismatch` asks our op-node to seal the block again."""
        payload = to_payload(Envelope.from_json(obj), self._state_selector.replicated_state.open_block)
        self._trace_seal(payload)
        token = next(self._tokens)
        response = self._commits[token] = asyncio.get_running_loop().create_future()
        self.dispatch(events.CommitRequestedEvent(token, payload))
        if (error := await response) is not None:
            traceparent = CALLER.get().traceparent
            self._log.warning("payload rejected", block=payload.number, reason=error, traceparent=traceparent)
            raise RpcError(SERVER_ERROR, error)

    async def _call_engine(self, request: actions.EngineAction) -> None:
        result = await self._engine_calls.execute(request)
        if isinstance(result, events.GetPayloadResultEvent) and result.payload is not None:
            self._trace_seal(result.payload)
        self.dispatch(result)

    def _trace_seal(self, payload: actions.Payload) -> None:
        if (
            self.core.sealer.epoch is not None
            and payload.number == self._state_selector.replicated_state.head_number + 1
        ):
            due_s = time.time() if self._settings.rewindable else payload.timestamp
            self._trace.on_seal_requested(payload.number, due_s - self._settings.block_time_s)

    # Op-node

    def on_op_node_connection(self, up: bool) -> None:
        """Dispatch the opening or closing of the op-node connection."""
        self._log.info("op-node up" if up else "op-node down")
        self._op_node.forget()
        self.dispatch(events.OpNodeConnectionEvent(up))

    async def _query_op_node(self, request: actions.QueryOpNodeAction) -> None:
        status = await self._op_node.status()
        if status is not None and self._head_arrival is not None:
            seen_at = self._head_arrival.seen_at(status.head_hash, self._now())
            safe_at = seen_at - (status.head_timestamp - status.safe_timestamp)
            # A development chain finalizes nothing, so that it can be rewound to any block.
            status = msgspec.structs.replace(status, head_timestamp=seen_at, safe_timestamp=safe_at, finalized_number=0)
        self.dispatch(events.OpNodeStatusEvent(request, status, self._op_node.is_resetting))

    async def _start_sequencer(self, request: actions.StartSequencerAction) -> None:
        self.dispatch(events.StartSequencerResultEvent(request, *await self._op_node.start(request.block_hash)))

    async def _stop_sequencer(self, request: actions.StopSequencerAction) -> None:
        self.dispatch(events.StopSequencerResultEvent(request, await self.stop_sequencer()))

    async def stop_sequencer(self) -> bool:
        """Stop the local sequencer and return whether it is stopped. A dead op-node counts as stopped."""
        ok = not self.core.observed.op_node_up or await self._op_node.stop()
        self._metrics.record_sequencer_stop(ok)
        return ok

    async def _push_block(self, request: actions.PushBlockAction) -> None:
        if request.batch_size > 1 and not request.ancestors:
            self._log.info("op-node is behind; pushing blocks", block=request.block.number, blocks=request.batch_size)
        ancestors = [envelope_of(block) for block in request.ancestors]
        self.dispatch(
            events.PushBlockResultEvent(
                request, await self._op_node.push_block(envelope_of(request.block), request.block.payload_id, ancestors)
            )
        )

    async def _backfill_op_node(self, request: actions.BackfillOpNodeAction) -> None:
        await self._op_node_repair.backfill(request.below_number, self.read_block)
        self.dispatch(events.BackfillFinishedEvent(request))

    async def _rewind_op_node(self, request: actions.RewindOpNodeAction) -> None:
        outcome = await self._op_node.rewind(request.number, request.block_hash)
        if outcome is RewindOutcome.UNSUPPORTED:
            outcome = await self._op_node_repair.rewind(request.number, request.block_hash, self.read_block)
        self.dispatch(
            events.RewindOpNodeResultEvent(request, outcome is RewindOutcome.DONE, outcome is RewindOutcome.TIMED_OUT)
        )

    async def _align_engine(self, request: actions.AlignEngineAction) -> None:
        ok = await self._op_node_repair.align(request.number, request.block_hash)
        self.dispatch(events.AlignEngineResultEvent(request, ok))

    async def read_block(self, number: int) -> Envelope | None:
        """Return a committed block from the replicated state, or else the execution client's block of that number."""
        block = self._state_selector.replicated_state.sealed_block(number)
        return await self._own_blocks.fetch(number) if block is None else envelope_of(block)

    async def _find_rewind_target(self, request: actions.FindRewindTargetAction) -> None:
        target = None
        if self._raft.caught_up:  # otherwise this node's log may be what is behind
            head = request.head_number, request.head_hash
            target = await self._op_node_repair.find_rewind_target(head, self._raft.replicated_state)
        self.dispatch(events.RewindTargetResultEvent(request, *(target or (0, None))))

    async def _find_common_ancestor(self, request: actions.FindCommonAncestorAction) -> None:
        self._log.error("op-node's safe chain conflicts with the committed chain", block=request.number)
        state = self._state_selector.replicated_state
        failure = "they branch off below the oldest block that a rewind can reach"
        tip = request.safe_head
        for number in range(request.number - 1, -1, -1):
            committed_hash = state.hash_at(number)
            if committed_hash is None:
                break
            local_hash = await self._op_node_repair.ancestor_hash(tip, number)
            if local_hash is None:
                failure = f"the execution client does not return op-node's block {number}"
                break
            if committed_hash == local_hash:
                if not await self._rewind_check.may_follow_reorg(number, committed_hash):
                    failure = self._rewind_check.refusal
                    break
                self.adoption_failure = ""
                self.dispatch(events.CommonAncestorResultEvent(request, number, committed_hash))
                return
            tip = number, local_hash
        self.adoption_failure = failure
        self.dispatch(events.CommonAncestorResultEvent(request))

    async def _fetch_block(self, request: actions.FetchBlockAction) -> None:
        if request.head is None:
            envelope = await self._own_blocks.fetch(request.number)
        else:
            block_hash = await self._op_node_repair.ancestor_hash(request.head, request.number)
            envelope = None if block_hash is None else await self._own_blocks.fetch(block_hash)
        self.dispatch(events.BlockFetchedEvent(request, None if envelope is None else envelope_to_bytes(envelope)))

    # Rollup-boost

    def on_rollup_boost_connection(self, up: bool, *, is_upstream: bool) -> None:
        """Dispatch the opening or closing of the rollup-boost connection."""
        self._log.info("rollup-boost up" if up else "rollup-boost down")
        if up:
            self._rollup_boost.is_upstream = is_upstream
        self.dispatch(events.RollupBoostConnectionEvent(up, up and is_upstream))

    def on_rollup_boost_json(self, message: str | bytes) -> None:
        """Dispatch a flashblock from upstream's rollup-boost."""
        if not message:
            return
        try:
            frame = read_streamed(message, self._state_selector.replicated_state)
        except WireError as error:
            self._log.warning("rollup-boost sent a message that is not a flashblock", error=str(error))
        else:
            self.dispatch(events.FlashblockSubmittedEvent(frame))

    def on_rollup_boost_frame(self, frame: Frame) -> None:
        """Dispatch a flashblock or health frame from rollup-boost."""
        if isinstance(frame, FlashblockFrame):
            self.dispatch(events.FlashblockSubmittedEvent(frame))
        elif isinstance(frame, HealthFrame):
            self._diagnosis.rollup_boost_detail = frame.detail
            is_lost = frame.detail.endswith(CONNECTION_LOST)
            self.dispatch(
                events.RollupBoostHealthEvent(frame.status, no_flashblocks=frame.stream_idle, lost_client=is_lost)
            )

    async def _query_rollup_boost(self, request: actions.QueryRollupBoostAction) -> None:
        if self._rollup_boost.is_upstream and self._rollup_boost.debug is not None:
            self.tasks.spawn(self._query_execution_mode(), "query execution mode")
        is_resetting = self.core.observed.op_node_resetting
        self.dispatch(await self._rollup_boost.health(request, is_op_node_resetting=is_resetting))

    async def _query_execution_mode(self) -> None:
        mode = await self._rollup_boost.execution_mode()
        strategy = self.core.sealer.strategy
        if mode and isinstance(strategy, UpstreamStrategy) and mode != strategy.execution_mode:
            self._log.info("rollup-boost execution mode", mode=mode)
            self.dispatch(events.ExecutionModeEvent(mode))

    async def _query_engine_head(self, request: actions.QueryEngineHeadAction) -> None:
        self.dispatch(events.EngineHeadEvent(request, await self._rollup_boost.engine_head_number()))


MISSED_CHECKS_MAX = 3
"""Consecutive unanswered health checks that count as a timeout; op-conductor's shortest interval is 1 s."""


def health_limits(settings: Settings) -> HealthLimits:
    """Build the health check thresholds from the settings."""
    return HealthLimits(
        unsafe_interval_s=settings.healthcheck_unsafe_interval_s,
        silence_s_max=max(settings.healthcheck_silence_s_max, MISSED_CHECKS_MAX * settings.healthcheck_interval_s),
        safe_interval_s=settings.healthcheck_safe_interval_s if settings.healthcheck_safe_enabled else None,
        min_peer_count=min(settings.healthcheck_min_peer_count, len(settings.raft_peers) - 1),
        partial_tolerance_limit=settings.healthcheck_rollup_boost_partial_healthiness_tolerance_limit,
        partial_tolerance_interval_s=settings.healthcheck_rollup_boost_partial_healthiness_tolerance_interval_s,
    )
