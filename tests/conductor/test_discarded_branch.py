"""An op-node on a discarded branch that the replicated state does not list, such as a restored backup after a reset."""

import pytest

from flashblocks.conductor.actions import FindRewindTargetAction, PushBlockAction, QueryOpNodeAction, RewindOpNodeAction
from flashblocks.conductor.catch_up import rewind_targets
from flashblocks.conductor.events import (
    PushBlockResultEvent,
    RewindOpNodeResultEvent,
    RewindTargetResultEvent,
    RollupBoostHealthEvent,
    TickEvent,
)
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.conductor.lag import LAG_S_MAX
from flashblocks.conductor.op_node_sync import SELF_INSERT_GRACE_S
from tests.conductor.core_harness import CoreHarness, rewind

FOREIGN = b"\xee" * 32
STEP_S = 0.25


def run(harness: CoreHarness, head: tuple[int, bytes], seconds: float, **status) -> list:
    """Answer as an op-node that stays at `head` and rejects every block, and return the other actions."""
    unanswered = []
    poll = harness.core.poller.op_node_query.request
    pending = [*harness.actions, *([poll] if poll else [])]
    for _ in range(round(seconds / STEP_S)):
        harness.now += STEP_S
        pending += [*harness.dispatch(RollupBoostHealthEvent(200)), *harness.dispatch(TickEvent())]
        while pending:
            action = pending.pop(0)
            if isinstance(action, QueryOpNodeAction):
                harness.report_op_node_status(action, head, **status)
                pending += harness.actions
            elif isinstance(action, PushBlockAction):
                pending += harness.dispatch(PushBlockResultEvent(action, ok=False))
            else:
                unanswered.append(action)
    return unanswered


@pytest.mark.parametrize("number", [5, 206])
def test_follower_reports_lag_and_is_rewound_to_a_committed_ancestor(number):
    harness = CoreHarness(blocks=4)
    target = rewind(harness, 2)
    harness.chain.add_blocks(3)
    actions = run(harness, (number, FOREIGN), LAG_S_MAX + 1)
    assert harness.core.control.health.unhealthy_reason is UnhealthyReason.LAGGING
    (search,) = (each for each in actions if isinstance(each, FindRewindTargetAction))
    assert search == FindRewindTargetAction(number, FOREIGN)
    harness.dispatch(RewindTargetResultEvent(search, *target))
    assert harness.last_action(RewindOpNodeAction) == RewindOpNodeAction(*target)
    harness.dispatch(RewindOpNodeResultEvent(harness.last_action(RewindOpNodeAction), ok=True))
    run(harness, harness.chain.state_machine.head, 2)
    assert harness.core.control.health.healthy


def test_blocks_ahead_of_a_chain_that_was_never_rewound_are_kept():
    harness = CoreHarness(blocks=4)
    harness.actions = []
    actions = run(harness, (206, FOREIGN), LAG_S_MAX + 1)
    assert not any(isinstance(each, FindRewindTargetAction | RewindOpNodeAction) for each in actions)


@pytest.mark.parametrize(("safe_number", "is_searched"), [(1, True), (3, False)])
def test_upstreams_replaced_head_is_left_unless_it_is_derived_from_l1(safe_number, is_searched):
    harness = CoreHarness(blocks=4)
    harness.actions = []
    safe_hash = harness.chain.state_machine.state.hash_at(1) if is_searched else FOREIGN
    actions = run(harness, (3, FOREIGN), LAG_S_MAX + 1, is_upstream=True, safe_number=safe_number, safe_hash=safe_hash)
    assert (FindRewindTargetAction(3, FOREIGN) in actions) is is_searched


def test_leader_does_not_adopt_the_branch_that_was_just_discarded():
    harness = CoreHarness(blocks=4)
    harness.become_leader()
    target = rewind(harness, 2)
    assert RewindOpNodeAction(*target) in run(harness, (206, FOREIGN), 2 * SELF_INSERT_GRACE_S)


def test_rewind_candidates_are_the_rewind_targets_and_blocks_at_doubling_distances():
    harness = CoreHarness(blocks=4)
    rewind(harness, 2)
    harness.chain.add_blocks(18, flashblocks=1)
    state = harness.chain.state_machine.state
    assert rewind_targets(206, state) == [(number, state.hash_at(number)) for number in (20, 19, 17, 13, 5, 2)]
    assert [number for number, _ in rewind_targets(2, state)] == [1, 0]


def test_oldest_known_block_is_the_last_candidate_on_a_chain_that_was_never_rewound():
    state = CoreHarness(blocks=12).chain.state_machine.state
    assert rewind_targets(11, state) == [(number, state.hash_at(number)) for number in (10, 9, 7, 3, 0)]


@pytest.mark.parametrize("outcome", ["committed head", "nothing", "overtaken by a rewind"])
def test_follower_is_rewound_only_to_a_current_result_of_the_search(outcome):
    harness = CoreHarness(blocks=4)
    target = rewind(harness, 2)
    actions = run(harness, (206, FOREIGN), LAG_S_MAX + 1)
    (search,) = (each for each in actions if isinstance(each, FindRewindTargetAction))
    if outcome == "overtaken by a rewind":
        rewind(harness, 1)
    harness.dispatch(RewindTargetResultEvent(search, *((0, None) if outcome == "nothing" else target)))
    assert (RewindOpNodeAction in harness.action_types()) is (outcome == "committed head")


@pytest.mark.parametrize(("ancestor", "is_rewound"), [(2, True), (5, False)])
def test_new_leader_keeps_only_a_branch_that_extends_the_committed_head(ancestor, is_rewound):
    harness = CoreHarness(blocks=4)
    rewind(harness, 2)
    harness.chain.add_blocks(3)
    actions = run(harness, (206, FOREIGN), LAG_S_MAX + 1)
    (search,) = (each for each in actions if isinstance(each, FindRewindTargetAction))
    harness.elect()
    harness.dispatch(RewindTargetResultEvent(search, ancestor, harness.chain.state_machine.state.hash_at(ancestor)))
    assert (RewindOpNodeAction in harness.action_types()) is is_rewound
