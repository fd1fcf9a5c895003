"""A conductor core with a simulated op-node, rollup-boost and peers."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from flashblocks.conductor.actions import (
    Action,
    ProposeAction,
    QueryOpNodeAction,
    QueryRollupBoostAction,
    StartSequencerAction,
)
from flashblocks.conductor.core import ConductorCore
from flashblocks.conductor.events import (
    Event,
    LeadershipChangedEvent,
    OpNodeConnectionEvent,
    OpNodeStatus,
    OpNodeStatusEvent,
    PeerReportEvent,
    ProposalResultEvent,
    PushBlockResultEvent,
    RaftStatus,
    RollupBoostConnectionEvent,
    RollupBoostHealthEvent,
    RunningChangedEvent,
    StartSequencerResultEvent,
    StateChangedEvent,
    StopSequencerResultEvent,
    TickEvent,
)
from flashblocks.conductor.health import HealthLimits, Readiness
from flashblocks.conductor.health_poller import TICK_S
from flashblocks.conductor.successors import PeerReport, Voter
from flashblocks.replicated_state.commands import (
    Accepted,
    ChainRewound,
    EpochClaimed,
    Rewind,
)
from tests.conductor.chain_builder import NODE, ChainBuilder

OTHER = "sequencer-1"
POLL_TIMEOUT_S = 0.5
CONSECUTIVE_POLLS_MAX = 100


class CoreHarness:
    """A core in a healthy group. `actions` holds the actions returned for the last event.

    `dispatch` delivers one event and nothing else. `run` lets time pass, while the op-node, rollup-boost and the peers
    respond to polls. The test delivers the results of all other requests, such as starts and pushes.
    """

    def __init__(self, blocks: int = 1, others: tuple[str, ...] = (OTHER,), **options: bool) -> None:
        self.chain = ChainBuilder(epoch=3)
        self.now = 100.0
        self.elected = False
        self.disk_slow = False
        self.had_applied_log = False
        self.raft_fields: dict[str, Any] = {}
        """Further fields of `RaftStatus`."""
        self.chain.add_blocks(blocks)
        self.actions: list[Action] = []
        self.fork_schedule = ""
        self.timeline: list[tuple[float, Action]] = []
        """Every action so far, with its time."""
        self.op_node_hangs = False
        self.op_node_resets = False
        self.op_node_head: tuple[int, bytes] | None = None
        """The head that the op-node reports in `run`, or None if it follows the committed head."""
        self.op_node_active = False
        self.op_node_fields: dict[str, Any] = {}
        """Fields of `OpNodeStatus` that differ from a healthy op-node's."""
        self.rollup_boost_hangs = False
        self.rollup_boost_status = 200
        self.peer_readiness: dict[str, Readiness | None] = dict.fromkeys(others, Readiness.READY)
        """What each peer reports in `run`, or None if it does not respond."""
        self.peer_fields: dict[str, Any] = {}
        """Fields of `PeerReport` that differ from a healthy peer's."""
        self._head_timestamps = {self.chain.state_machine.head: self.now}
        self._polls: list[tuple[float, QueryOpNodeAction | QueryRollupBoostAction]] = []
        self.core = ConductorCore(
            NODE, others, self.raft_status, HealthLimits(), (0.2, 2.0), 0.25, lambda: 0.0, **options
        )
        self._start()

    def _start(self) -> None:
        self.dispatch(RunningChangedEvent(True))
        for other in self.core.context.peers.unqueried.copy():
            self.dispatch(PeerReportEvent(other, self.report(Readiness.READY)))
        self.dispatch(OpNodeConnectionEvent(True))
        self.report_op_node_status(self.last_action(QueryOpNodeAction))
        self.dispatch(RollupBoostConnectionEvent(True))
        self.dispatch(RollupBoostHealthEvent(200))

    @property
    def raft_status(self) -> RaftStatus:
        state = self.chain.state_machine.state
        voters = (Voter(node=OTHER, connected=True, lag_entries=0),) if self.elected else ()
        return RaftStatus(
            replicated_state=state,
            is_raft_leader=self.elected,
            epoch_min=state.epoch + 1,
            voters=voters,
            had_applied_log=self.had_applied_log,
            **{"disk_slow": self.disk_slow, **self.raft_fields},
        )

    def report(self, readiness: Readiness, **more: Any) -> PeerReport:
        return PeerReport(node=OTHER, readiness=readiness, head_number=1, paused=False, received_at=self.now, **more)

    def dispatch(self, event: Event) -> list[Action]:
        self.actions = self.core.step(event, self.raft_status, self.now)
        self.core.check_invariants()
        self._observe(event)
        return self.actions

    def _observe(self, event: Event) -> None:
        """Track the polls in flight and the op-node's state."""
        match event:
            case OpNodeStatusEvent() | RollupBoostHealthEvent():
                self._polls = [(at, poll) for at, poll in self._polls if poll is not event.request]
            case StartSequencerResultEvent(error=None):
                self.op_node_active = True
            case StopSequencerResultEvent(_, True) | OpNodeConnectionEvent(False):
                self.op_node_active = False
            case PushBlockResultEvent(request, True) if self.op_node_head is not None:
                self.op_node_head = request.block.number, request.block.block_hash
        for action in self.actions:
            self.timeline.append((self.now, action))
            if isinstance(action, QueryOpNodeAction | QueryRollupBoostAction):
                self._polls.append((self.now, action))

    def run(
        self, seconds: float, until: type | None = None, each_tick: Callable[[], object] | None = None
    ) -> float | None:
        """Advance the time in ticks. Afterwards, `actions` holds all actions of the run.

        Stop after the tick in which the core emits an action of type `until`, and return the elapsed time. Return None
        if there was no such action.
        """
        first = len(self.timeline)
        for tick in range(round(seconds / TICK_S) + 1):
            if tick:
                self.now += TICK_S
                if each_tick:
                    each_tick()
            self._report_peers()
            self.answer_polls()
            self.dispatch(TickEvent())
            self.answer_polls()
            self.actions = [action for _, action in self.timeline[first:]]
            if until in self.action_types():
                return round(tick * TICK_S, 6)
        return None

    def answer_polls(self) -> None:
        """Answer the polls in flight and those that the answers cause. A poll of a hung component times out."""
        for _ in range(CONSECUTIVE_POLLS_MAX):
            if not any(self._answer(sent_at, poll) for sent_at, poll in self._polls):
                return
        raise AssertionError("the core polls without a pause")

    def _answer(self, sent_at: float, poll: QueryOpNodeAction | QueryRollupBoostAction) -> bool:
        hangs = self.op_node_hangs if isinstance(poll, QueryOpNodeAction) else self.rollup_boost_hangs
        if hangs and self.now - sent_at < POLL_TIMEOUT_S:
            return False
        if isinstance(poll, QueryRollupBoostAction):
            self.dispatch(RollupBoostHealthEvent(None if hangs else self.rollup_boost_status, poll))
        elif hangs or self.op_node_resets:
            self.dispatch(OpNodeStatusEvent(poll, None, resetting=not hangs))
        else:
            head = self.op_node_head or self.chain.state_machine.head
            fields = {"head_timestamp": self._head_timestamps.setdefault(head, self.now), **self.op_node_fields}
            self.report_op_node_status(poll, head, self.op_node_active, **fields)
        return True

    def _report_peers(self) -> None:
        fields = {"head_number": self.chain.state_machine.head[0], **self.peer_fields}
        for node, readiness in self.peer_readiness.items():
            report = None if readiness is None else replace(self.report(readiness), node=node, **fields)
            self.dispatch(PeerReportEvent(node, report))

    def last_action(self, kind: type) -> Any:
        """Return the last action of that type."""
        return [action for action in self.actions if isinstance(action, kind)][-1]

    def action_types(self) -> set[type]:
        return {type(action) for action in self.actions}

    def report_op_node_status(
        self, request: QueryOpNodeAction, head: tuple[int, bytes] | None = None, active: bool = False, **more: Any
    ) -> None:
        number, block_hash = head or self.chain.state_machine.head
        status = OpNodeStatus(
            head_number=number,
            head_hash=block_hash,
            head_timestamp=self.now,
            safe_timestamp=self.now,
            peers=4,
            active=active,
            fork_schedule=self.fork_schedule,
        )
        self.dispatch(OpNodeStatusEvent(request, replace(status, **more)))

    def poll_op_node(self, head: tuple[int, bytes] | None = None, **status: Any) -> None:
        """Report a status that no sync pass has asked for."""
        self.report_op_node_status(QueryOpNodeAction(self.core.control.operation_count), head, **status)

    def elect(self) -> None:
        self.elected = True
        self.dispatch(LeadershipChangedEvent(True))

    def commit_claim(self) -> None:
        """Commit the claim that the core proposed."""
        command = self.last_action(ProposeAction).command
        self.chain.state_machine.apply(command)
        self.chain.epoch = command.epoch
        self.dispatch(StateChangedEvent(EpochClaimed(command.epoch, NODE), False))

    def become_leader(self) -> None:
        self.elect()
        claim = self.last_action(ProposeAction)
        self.commit_claim()
        start = self.last_action(StartSequencerAction)
        self.dispatch(ProposalResultEvent(claim, Accepted()))
        self.dispatch(StartSequencerResultEvent(start, None))


def rewind(harness: CoreHarness, blocks: int, reason: str = "why") -> tuple[int, bytes]:
    """Rewind the replicated state by that many blocks."""
    state = harness.chain.state_machine.state
    target = state.sealed_block(state.head_number - blocks)
    assert target is not None
    command = Rewind(state.epoch + 1, NODE, target.number, target.block_hash, reason)
    result, changes = harness.chain.state_machine.apply(command)
    assert result == Accepted() and isinstance(changes[0], ChainRewound)
    harness.chain.epoch = command.epoch
    harness.dispatch(StateChangedEvent(changes[0], False))
    return target.number, target.block_hash
