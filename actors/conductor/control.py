"""The door of the conductor's core: what happens becomes a fact, what the core decides is done."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.conductor.adoption import Adoption
from flashblocks.actors.conductor.ledger import Ledgers
from flashblocks.actors.conductor.metrics import ConductorMetrics
from flashblocks.actors.conductor.sequencer import OpNodeClient
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.stream import Stream
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.conductor.upkeep import Upkeep
from flashblocks.actors.links.rpc_client import RpcClient, RpcUnknown
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.conductor.control_table import Operation
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.events import (
    Action,
    AdoptBlocksAction,
    AdoptBlocksResultEvent,
    AnnounceRewindAction,
    BackfillFinishedEvent,
    BackfillOpNodeAction,
    CancelStopSequencerAction,
    CommonAncestorResultEvent,
    CompleteTransferRequestAction,
    Event,
    FindCommonAncestorAction,
    FlashblockSubmittedEvent,
    LeadershipChangedEvent,
    OpNodeConnectionEvent,
    OpNodeStatusEvent,
    ProposalResultEvent,
    ProposeAction,
    PublishAction,
    PushBlockAction,
    PushBlockResultEvent,
    QueryOpNodeAction,
    QueryRollupBoostAction,
    RecordHealthCheckAction,
    RecordOperationEndAction,
    RecordOperationStartAction,
    RewindOpNodeAction,
    RewindOpNodeResultEvent,
    RollupBoostConnectionEvent,
    RollupBoostHealthEvent,
    ScheduleTickAction,
    SendToRollupBoostAction,
    SetElectionPriorityAction,
    StartSequencerAction,
    StartSequencerResultEvent,
    StateChangedEvent,
    StopSequencerAction,
    StopSequencerResultEvent,
    TickEvent,
    TransferLeadershipAction,
    TransferRequestedEvent,
    TransferResultEvent,
)
from flashblocks.conductor.health import HealthLimits
from flashblocks.raft.node import Transferred
from flashblocks.replicated_state.commands import Accepted, ChainRewound, EpochClaimed, StateChange
from flashblocks.wire.frames import FlashblockFrame, Frame, HealthFrame


class ControlLoop:
    """Runs one core on the event loop."""

    def __init__(
        self,
        settings: Settings,
        ledgers: Ledgers,
        op_node: OpNodeClient,
        upkeep: Upkeep,
        stream: Stream,
        boost: RpcClient,
        adoption: Adoption,
        draw: Callable[[], float],
        trace: ConductorTrace,
        metrics: ConductorMetrics,
        log: Any,
    ) -> None:
        self.core = ConductorCore(
            settings.name,
            [node for node in settings.peer_urls if node != settings.name],
            ledgers.standing(),
            health_limits(settings),
            (settings.flashblock_time_ms / 1000, settings.block_time_s),
            settings.healthcheck_interval_s,
            draw,
            paused=settings.paused,
            follows_reorgs=settings.reorg_recovery_enabled,
            rewindable=settings.rewindable,
        )
        self.tasks = Tasks()
        self.adoption = adoption
        self._ledgers, self._raft = ledgers, ledgers.raft
        self._op_node, self._upkeep, self._stream = op_node, upkeep, stream
        self._trace, self._metrics, self._log = trace, metrics, log
        self._boost = boost
        self._tokens = itertools.count(1)
        self._transfers: dict[int, asyncio.Future[bool]] = {}
        self._stopping: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._acting_since = 0.0
        self._health = self.core.control.health

    async def keep_ticking(self) -> None:
        """Tell the core that time passes, for ever."""
        while True:
            await asyncio.sleep(self.core.tick_s)
            self.tell(TickEvent())

    async def close(self) -> None:
        """End what is under way."""
        if self._timer is not None:
            self._timer.cancel()
        await self.tasks.close()
        await asyncio.gather(self._boost.close(), self.adoption.close())

    def tell(self, fact: Event) -> list[Action]:
        """Give the core a fact and carry out what it decides."""
        decisions = self.core.step(fact, self._ledgers.standing(), self._now())
        for decision in decisions:
            self._carry_out(decision)
        self._stream.trace_published()
        self._note_state()
        return decisions

    def _note_state(self) -> None:
        control = self.core.control
        self._metrics.looked(control.leader, control.health.healthy, control.active)
        if control.health.unhealthy_reason is not self._health.unhealthy_reason:
            self._log.info(
                "health", sickness=control.health.unhealthy_reason.name, readiness=control.health.readiness.name
            )
        self._health = control.health

    def _carry_out(self, decision: Action) -> None:
        match decision:
            case PublishAction():
                self._stream.publish(decision)
            case SendToRollupBoostAction(frame):
                self._stream.tell_boost(frame)
            case AnnounceRewindAction(frame):
                self._stream.announce(frame)
            case ProposeAction():
                self.tasks.spawn(self._propose(decision), "propose")
            case StartSequencerAction():
                self.tasks.spawn(self._start_sequencer(decision), "start sequencer")
            case StopSequencerAction():
                self._stopping = self.tasks.spawn(self._stop_sequencer(decision), "stop sequencer")
            case CancelStopSequencerAction():
                if self._stopping is not None:
                    self._stopping.cancel()
            case TransferLeadershipAction():
                self.tasks.spawn(self._hand_over(decision), "hand leadership over")
            case PushBlockAction():
                self.tasks.spawn(self._push(decision), "push a block")
            case BackfillOpNodeAction():
                self.tasks.spawn(self._fill_up(decision), "fill the op-node up")
            case RewindOpNodeAction():
                self.tasks.spawn(self._go_back(decision), "go back")
            case FindCommonAncestorAction():
                self.tasks.spawn(self._find_fork(decision), "find the fork")
            case AdoptBlocksAction():
                self.tasks.spawn(self._adopt(decision), "adopt blocks")
            case QueryOpNodeAction():
                self.tasks.spawn(self._ask_op_node(decision), "ask the op-node")
            case QueryRollupBoostAction():
                self.tasks.spawn(self._ask_rollup_boost(decision), "ask rollup-boost")
            case SetElectionPriorityAction(reluctant):
                self._raft.stand_back(reluctant)
            case ScheduleTickAction(at_s):
                self._wake_at(at_s)
            case CompleteTransferRequestAction(token, ok):
                waiting = self._transfers.pop(token)
                if not waiting.done():
                    waiting.set_result(ok)
            case RecordOperationStartAction() | RecordOperationEndAction() | RecordHealthCheckAction():
                self._note(decision)

    def _note(self, decision: RecordOperationStartAction | RecordOperationEndAction | RecordHealthCheckAction) -> None:
        match decision:
            case RecordOperationStartAction(acting):
                self._acting_since = self._now()
                if acting.operation is Operation.START:
                    self._trace.failover.starting(time.time())
                epoch = self._raft.ledger.epoch
                self._log.info("action", action=acting.operation.value, target=acting.target, epoch=epoch)
            case RecordOperationEndAction(acting, ok):
                self._metrics.acted(self._now() - self._acting_since)
                if acting.operation is Operation.START:
                    self._trace.failover.started(time.time())
                    self._metrics.started(ok)
                if not ok:
                    self._log.warning("action failed", action=acting.operation.value, target=acting.target)
            case RecordHealthCheckAction(health):
                self._metrics.checked(health)

    def _wake_at(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(at_s, self.tell, TickEvent())

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    # Raft

    def on_event(self, event: StateChange, replayed: bool) -> None:
        """The ledger that counts applied something."""
        if isinstance(event, ChainRewound) and not replayed:
            told = {"above": event.number, "by": event.node, "epoch": event.epoch, "reason": event.reason}
            self._log.error("REWIND: a majority withdraws what came after a block", **told)
        decisions = self.tell(StateChangedEvent(event, replayed))
        if isinstance(event, EpochClaimed) and event.epoch == self.core.epoch:
            republished = sum(isinstance(decision, PublishAction) for decision in decisions)
            trace_id = self._trace.failover.trace_id(event.epoch)
            self._log.info("epoch claimed", epoch=event.epoch, republished=republished, trace_id=trace_id)

    def on_leadership(self, leading: bool, term: int) -> None:
        """Raft gave or took leadership."""
        self._log.info("leadership", leading=leading, term=term, epoch=self._raft.ledger.epoch)
        self.tell(LeadershipChangedEvent(leading))

    async def _propose(self, asked: ProposeAction) -> None:
        if asked.frame is not None:
            self._stream.offering(asked.frame)
        outcome = await self._ledgers.propose(asked.command, asked.timeout_s)
        self.tell(ProposalResultEvent(asked, outcome))
        if asked.frame is not None:
            self._stream.offered(asked.frame, outcome)
        elif not isinstance(outcome, Accepted):
            self._log.info("claim not accepted", epoch=asked.command.epoch, outcome=str(outcome))

    async def _hand_over(self, asked: TransferLeadershipAction) -> None:
        if not asked.before_claim:
            self._trace.failover.handing_over(time.time())
        outcome = await self._raft.transfer_leadership(asked.target, asked.timeout_s)
        ok = isinstance(outcome, Transferred) or not self._raft.is_leader
        if asked.before_claim:
            self._log.warning("a group that went on alone leads first", node=asked.target, outcome=str(outcome))
        else:
            self._metrics.transferred(ok)
            self._log.info("transfer", target=asked.target, outcome=str(outcome))
        self.tell(TransferResultEvent(asked, ok))

    async def transfer(self, target: str | None) -> bool:
        """Hand leadership to `target`, or to the fittest voter; True when it is elsewhere."""
        token = next(self._tokens)
        self._transfers[token] = asyncio.get_running_loop().create_future()
        ended = self._transfers[token]
        self.tell(TransferRequestedEvent(token, target))
        return await ended

    # The op-node

    def on_op_node(self, up: bool) -> None:
        """The op-node is there, or gone."""
        self._log.info("op-node up" if up else "op-node down")
        self.tell(OpNodeConnectionEvent(up))

    async def _ask_op_node(self, asked: QueryOpNodeAction) -> None:
        self.tell(OpNodeStatusEvent(asked, await self._op_node.status()))

    async def _start_sequencer(self, asked: StartSequencerAction) -> None:
        error, silent = await self._op_node.start(asked.block_hash)
        self.tell(StartSequencerResultEvent(asked, error, silent))

    async def _stop_sequencer(self, asked: StopSequencerAction) -> None:
        self.tell(StopSequencerResultEvent(asked, await self.stop_sequencer()))

    async def stop_sequencer(self) -> bool:
        """Stop the own op-node; a dead one is stopped."""
        ok = not self.core.op_node_up or await self._op_node.stop()
        self._metrics.stopped(ok)
        return ok

    async def _push(self, asked: PushBlockAction) -> None:
        if asked.batch_size > 1 and not asked.ancestors:
            self._log.info("the op-node catches up", block=asked.block.number, blocks=asked.batch_size)
        before = [envelope_of(block) for block in asked.ancestors]
        self.tell(
            PushBlockResultEvent(
                asked, await self._op_node.push(envelope_of(asked.block), asked.block.payload_id, before)
            )
        )

    async def _fill_up(self, asked: BackfillOpNodeAction) -> None:
        await self._upkeep.fill(asked.below_number)
        self.tell(BackfillFinishedEvent(asked))

    async def _go_back(self, asked: RewindOpNodeAction) -> None:
        ok = await self._op_node.go_back(asked.number, asked.block_hash)
        if ok is None:
            ok = await self._upkeep.take_back(asked.number, asked.block_hash)
        self.tell(RewindOpNodeResultEvent(asked, ok))

    async def _find_fork(self, asked: FindCommonAncestorAction) -> None:
        self._log.error("the op-node's safe chain is not what a majority sealed", block=asked.number)
        ledger = self._ledgers.view
        for number in range(asked.number - 1, -1, -1):
            ours = ledger.hash_at(number)
            theirs = None if ours is None else await self.adoption.hash_at(number)
            if ours is None or theirs is None:
                break
            if ours == theirs:
                self.tell(CommonAncestorResultEvent(asked, number, ours))
                return
        self.tell(CommonAncestorResultEvent(asked))

    async def _adopt(self, asked: AdoptBlocksAction) -> None:
        alone = self._ledgers.alone
        if alone is None or not self._ledgers.in_force:
            self.tell(await self.adoption.adopt(asked))
            return
        self._log.error(
            "OVERRIDE: going on from the op-node's head", block=asked.number, ledger=alone.state.head_number
        )
        alone.reset_to_block(asked.number, asked.block_hash)
        self.tell(AdoptBlocksResultEvent(asked, ok=True))

    # rollup-boost

    def on_boost(self, up: bool) -> None:
        """The link to rollup-boost came up or was lost."""
        self._log.info("rollup-boost up" if up else "rollup-boost down")
        self.tell(RollupBoostConnectionEvent(up))

    def on_boost_frame(self, frame: Frame) -> None:
        """What rollup-boost says."""
        if isinstance(frame, FlashblockFrame):
            self.tell(FlashblockSubmittedEvent(frame))
        elif isinstance(frame, HealthFrame):
            self.tell(RollupBoostHealthEvent(frame.status, no_flashblocks=frame.stream_idle))

    async def _ask_rollup_boost(self, asked: QueryRollupBoostAction) -> None:
        status = None
        try:
            status, _ = await self._boost.get("/healthz")
        except RpcUnknown as error:
            self._log.debug("rollup-boost did not answer", error=str(error))
        self.tell(RollupBoostHealthEvent(status, asked))


LOOKS_IN_VAIN = 3
"""So many in a row are silence; op-conductor's shortest interval is a second."""


def health_limits(settings: Settings) -> HealthLimits:
    """op-conductor's limits as they were set."""
    return HealthLimits(
        unsafe_interval_s=settings.healthcheck_unsafe_interval_s,
        silence_s_max=max(settings.healthcheck_silence_s_max, LOOKS_IN_VAIN * settings.healthcheck_interval_s),
        safe_interval_s=settings.healthcheck_safe_interval_s if settings.healthcheck_safe_enabled else None,
        min_peer_count=min(settings.healthcheck_min_peer_count, len(settings.raft_peers) - 1),
        partial_tolerance_limit=settings.healthcheck_rollup_boost_partial_healthiness_tolerance_limit,
        partial_tolerance_interval_s=settings.healthcheck_rollup_boost_partial_healthiness_tolerance_interval_s,
    )
