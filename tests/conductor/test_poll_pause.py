"""While all hosts lack CPU time, a healthy follower checks its group less often."""

import pytest

from flashblocks.conductor.actions import QueryOpNodeAction, QueryRollupBoostAction
from flashblocks.conductor.faults import Fault
from flashblocks.conductor.health import HealthLimits
from flashblocks.conductor.observations import POLL_PAUSE_S
from tests.conductor.core_harness import CoreHarness

STARVED = {"stall_s": 0.1, "shared_stall_s": 0.1}


def follower(raft_fields):
    harness = CoreHarness()
    harness.run(0)
    harness.raft_fields = raft_fields
    harness.run(0)
    return harness


def count_polls(harness, seconds=3.2):
    faults = set()
    harness.run(seconds, each_tick=lambda: faults.update(harness.core.control.faults))
    assert not faults & {Fault.OP_NODE_SILENT, Fault.ROLLUP_BOOST_SILENT}
    return sum(isinstance(each, QueryOpNodeAction | QueryRollupBoostAction) for each in harness.actions)


def test_only_a_shared_stall_pauses_the_polls():
    assert count_polls(follower(STARVED)) <= 4
    assert count_polls(follower({"stall_s": 0.1})) == count_polls(follower({})) > 12


@pytest.mark.parametrize(
    ("hangs", "fault"), [("op_node_hangs", Fault.OP_NODE_SILENT), ("rollup_boost_hangs", Fault.ROLLUP_BOOST_SILENT)]
)
def test_hung_component_is_still_found(hangs, fault):
    harness = follower(STARVED)
    setattr(harness, hangs, True)
    harness.run(POLL_PAUSE_S + HealthLimits().silence_s_max + 0.1)
    assert fault in harness.core.control.faults


@pytest.mark.parametrize("is_elected", [False, True])
def test_polls_resume_at_once_and_the_pause_is_no_fault(is_elected):
    harness = follower(STARVED)
    assert count_polls(harness, 1.0) == 0
    if is_elected:
        harness.elect()
        assert QueryOpNodeAction in harness.action_types()
    else:
        harness.raft_fields = {}
    assert count_polls(harness, 0.4) >= 2
