"""Liveness faults that are known limits. Each is a seed, because the obvious scenario does not show it.

A change of timing can make one pass without fixing it. Then try other values of `timing`, which keep the seed's
schedule, or look for another seed with `make explore`.
"""

import pytest

from flashblocks.chaos.simulation.cli import Selection
from flashblocks.chaos.simulation.evaluation import STALLED
from flashblocks.chaos.simulation.raft_rules import LEADERSHIP_SPIN
from tests.chaos.simulation.scenario import require

pytestmark = pytest.mark.release


def assert_passes(seed, known_rule, timing):
    cluster = Selection().create_cluster(seed)
    cluster.clock.random.seed(timing)
    rules = {violation.rule for violation in cluster.run().report.violations}
    require(rules <= {known_rule}, f"no other rule is violated, but {rules} are")
    assert not rules


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="each group reports READY until it finds that it lags")
def test_leadership_goes_round_once_if_all_groups_notice_an_invalid_block_at_the_same_time():
    assert_passes(12000001252, LEADERSHIP_SPIN, timing=61)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="an op-node is rewound only after the reset of its start")
def test_upstreams_op_nodes_reset_once_if_all_groups_lose_power_just_after_a_rewind():
    assert_passes(12000000068, STALLED, timing=8)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="each leader gives that block a whole block time")
def test_development_chain_streams_again_although_two_leaders_fail_in_the_first_block_of_a_fork():
    assert_passes(12000000109, STALLED, timing=11)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the new leader's op-node keeps committing one block")
def test_one_of_two_groups_builds_at_once_if_the_others_op_node_dies_after_an_override():
    assert_passes(14700000610, STALLED, timing=0)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="an op-node is rewound only after the reset of its start")
def test_upstreams_op_node_resets_once_if_its_group_restarts_just_after_a_rewind():
    assert_passes(14900000803, STALLED, timing=0)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the new leader first imports the whole chain")
def test_one_of_two_groups_builds_at_once_on_a_new_disk_if_the_others_client_hangs():
    assert_passes(14900000450, STALLED, timing=8)
