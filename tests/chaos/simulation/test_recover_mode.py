"""A group whose op-node is in recover mode serves no one, so it leads only if no other group would do better."""

import pytest

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.operations import RPC_PORT
from tests.chaos.simulation.scenario import Scenario, require

OUTAGE_S_MAX = 2.0

pytestmark = pytest.mark.extended


def set_recover_mode(s, *groups):
    for group in groups:
        with s.clock.as_running_loop():
            client = s.operator._client(f"{group}/op-node:{RPC_PORT}")
            s.operator.start(client.call("admin_setRecoverMode", True), lambda: None)
    s.wait(1.5)
    require(all(s.status(group, "op-node")["switches"] for group in groups), "the switches are set")


@pytest.mark.parametrize("component", ["conductor", "op-node"])
@pytest.mark.parametrize("follower", [0, 1])
def test_switch_left_on_a_follower_does_not_stop_the_service_at_a_failover(follower, component):
    with Scenario() as s:
        forgotten, other = s.followers[follower], s.followers[1 - follower]
        set_recover_mode(s, forgotten)
        since = s.clock.now
        s.inject(faults.CRASH, s.leader, component)
        s.wait(2 * OUTAGE_S_MAX)
        assert s.leader == other
        assert s.longest_outage(since) <= OUTAGE_S_MAX


def test_leader_stays_if_all_groups_are_in_recover_mode_but_still_gives_way_when_it_fails():
    with Scenario() as s:
        leader = s.leader
        set_recover_mode(s, *s.followers)
        set_recover_mode(s, leader)
        head = s.head(leader)
        s.wait(3)
        assert (s.leader, s.status(leader)["health"]) == (leader, "healthy")
        assert s.head(leader) > head
        s.inject(faults.HANG, leader, "op-node")
        s.until(s.has_new_leader(), OUTAGE_S_MAX)
