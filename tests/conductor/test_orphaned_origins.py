"""An op-node's head moves back: the chain is rewound after an L1 reorg, and in no other case."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor.actions import ProposeAction, PushBlockAction, QueryEngineHeadAction, QueryOpNodeAction
from flashblocks.conductor.events import EngineHeadEvent, OpNodeStatus, OpNodeStatusEvent, RollupBoostHealthEvent
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.conductor.orphaned_origins import CONFIRMATION_S, HOLD_S_MAX, ORPHANED_ORIGIN_REASON
from flashblocks.replicated_state.commands import Rewind
from tests.conductor.chain_builder import NODE
from tests.conductor.core_harness import CoreHarness


class Harness(CoreHarness):
    """Blocks 1 to 3 have one L1 origin, and blocks 4 and 5 the next."""

    def __init__(self, *, leads=True, is_upstream=True):
        self.history = []
        self.unanswered = []
        super().__init__(blocks=5)
        self.leads = leads
        self.is_upstream = is_upstream
        if leads:
            self.become_leader()
        self.history.clear()
        self.run_at_head(5, 0.1)

    def dispatch(self, event):
        actions = super().dispatch(event)
        self.history += actions
        self.unanswered += [each for each in actions if isinstance(each, QueryOpNodeAction | QueryEngineHeadAction)]
        return actions

    def run_at_head(self, head, seconds, engine_head=5):
        """Answer the core's queries for some time. A `head` of None is that of a resetting op-node."""
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            self.dispatch(RollupBoostHealthEvent(200))
            requests, self.unanswered = self.unanswered or [QueryOpNodeAction(0)], []
            for request in requests:
                if isinstance(request, QueryEngineHeadAction):
                    self.dispatch(EngineHeadEvent(request, engine_head))
                else:
                    self.dispatch(OpNodeStatusEvent(request, head and self.status(head), resetting=head is None))

    def status(self, head):
        return OpNodeStatus(
            head_number=head,
            head_hash=self.chain.state_machine.state.hash_at(head),
            head_timestamp=self.now,
            safe_timestamp=self.now,
            peers=4,
            active=self.leads,
            l1_origin_hash=bytes([head > 3]),
            is_upstream=self.is_upstream,
        )

    @property
    def rewinds(self):
        return [each.command for each in self.history if isinstance(each, ProposeAction)]

    @property
    def has_pushed(self):
        return any(isinstance(each, PushBlockAction) for each in self.history)


def test_leader_rewinds_to_its_op_nodes_head_and_keeps_leading():
    harness = Harness()
    harness.run_at_head(None, 1.5)
    harness.run_at_head(3, CONFIRMATION_S - 0.1)
    assert not harness.rewinds
    harness.run_at_head(3, 0.3)
    state = harness.chain.state_machine.state
    assert harness.rewinds == [Rewind(state.epoch + 1, NODE, 3, state.hash_at(3), ORPHANED_ORIGIN_REASON)]
    assert not harness.has_pushed and harness.core.control.health.healthy


@pytest.mark.parametrize(
    ("head", "engine_head", "is_upstream"),
    [(3, 3, True), (3, 4, True), (3, None, True), (4, 5, True), (3, 5, False)],
    ids=["lost blocks", "reimporting lost blocks", "engine is down", "same origin", "our op-node"],
)
def test_blocks_are_pushed_again_after_any_other_retreat(head, engine_head, is_upstream):
    harness = Harness(is_upstream=is_upstream)
    harness.run_at_head(head, 1.0, engine_head)
    assert harness.has_pushed and not harness.rewinds


def test_late_status_causes_no_rewind():
    harness = Harness()
    harness.run_at_head(3, 0.1)
    harness.run_at_head(5, 1.0)
    assert not harness.rewinds


def test_second_retreat_of_a_sequencer_is_a_reorg_even_if_its_engine_moves_back_too():
    harness = Harness()
    for head in (3, 5, 3):
        assert not harness.rewinds
        harness.run_at_head(head, 0.7, engine_head=head)
    assert [each.number for each in harness.rewinds] == [3]


@pytest.mark.parametrize(
    ("engine_heads", "targets"),
    [((5, 5), [3]), ((3, 5), []), ((5, 3), []), ((None, 5), [])],
    ids=["reorg", "engine catches up", "engine loses blocks", "engine is down"],
)
def test_two_resets_that_end_below_the_engines_head_are_a_reorg_even_if_no_retreat_was_seen(engine_heads, targets):
    harness = Harness()
    harness.run_at_head(3, 0.7, engine_head=3)
    for engine_head in engine_heads:
        assert not harness.rewinds
        harness.run_at_head(None, 0.1)
        harness.run_at_head(3, 0.8, engine_head)
    assert [each.number for each in harness.rewinds] == targets


def test_follower_waits_for_the_leaders_rewind_but_not_for_ever():
    harness = Harness(leads=False)
    harness.run_at_head(3, HOLD_S_MAX - 1)
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.LAGGING
    assert not harness.has_pushed
    harness.run_at_head(3, 3)
    assert harness.has_pushed and not harness.rewinds


@pytest.mark.parametrize("uncommitted", [3, 5])
def test_retreat_from_or_to_an_uncommitted_block_causes_no_rewind(uncommitted):
    harness = Harness()
    status = harness.status
    harness.status = lambda head: replace(status(head), head_hash=b"\x99" * 32) if head == uncommitted else status(head)
    harness.run_at_head(5, 0.1)
    harness.run_at_head(3, 1.0)
    assert not harness.rewinds


def test_retreat_causes_no_rewind_before_the_engine_has_confirmed_it():
    harness = Harness()
    for _ in range(2):
        harness.dispatch(OpNodeStatusEvent(QueryOpNodeAction(0), harness.status(3)))
        harness.now += CONFIRMATION_S + 0.1
    assert not harness.rewinds


def test_two_resets_that_end_on_different_blocks_cause_no_rewind():
    harness = Harness()
    harness.run_at_head(3, 0.7, engine_head=3)
    for head in (3, 4):
        harness.run_at_head(None, 0.1)
        harness.run_at_head(head, 0.8)
    assert not harness.rewinds
