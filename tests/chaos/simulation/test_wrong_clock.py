"""One group's wrong clock costs at most its leadership, however long it stays wrong."""

import asyncio
from contextlib import closing

import pytest

from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.wallets import Wallets
from flashblocks.conductor.health import UnhealthyReason
from tests.chaos.simulation.scenario import NEVER, Scenario, conductor_of, sequencers

SHAPE = ClusterShape(3, 1, 250, -70, 1.0, 0)

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster():
    options = SimulationOptions(shape=SHAPE, schedule=(), fork_s=10**6, single_flashblock_from=NEVER)
    with closing(SimulatedCluster(1, options)) as cluster:
        cluster.clock.run(2.3)
        yield cluster


def run_and_check_the_pace(cluster, seconds, witness):
    """Run on, and assert that the head is then within a block of the true time."""
    cluster.clock.run(cluster.clock.now + seconds)
    assert conductor_of(cluster, witness).raft.replicated_state.head_number == pytest.approx(cluster.clock.now, abs=1.1)


@pytest.mark.parametrize("error_s", [300, -300, 5, -5])
def test_leader_with_a_wrong_clock_is_replaced_and_may_lead_again_once_it_is_right(cluster, error_s):
    (wrong,) = sequencers(cluster)
    cluster.skews[wrong][0] += error_s
    run_and_check_the_pace(cluster, 2.0, wrong)
    assert len(sequencers(cluster)) == 1 and wrong not in sequencers(cluster)
    with cluster.clock.as_running_loop():
        status = conductor_of(cluster, wrong).status()
    assert (status["health"], round(status["clock_ahead_s"])) == ("wrong_clock", error_s)
    cluster.skews[wrong][0] -= error_s
    run_and_check_the_pace(cluster, 2.0, wrong)
    assert conductor_of(cluster, wrong).control.core.control.health.unhealthy_reason is UnhealthyReason.NONE


@pytest.mark.parametrize("error_s", [300, -300])
@pytest.mark.parametrize("place", [0, 1])
def test_follower_with_a_wrong_clock_does_not_take_over(cluster, error_s, place):
    (leader,) = sequencers(cluster)
    followers = [group for group in cluster.groups if group != leader]
    wrong, right = followers[place], followers[1 - place]
    cluster.skews[wrong][0] += error_s
    cluster.clock.run(cluster.clock.now + 1.0)
    cluster.network.slots[f"{leader}/conductor"].kill()
    run_and_check_the_pace(cluster, 3.0, right)
    assert sequencers(cluster) == [right]


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_wrong_clock_of_a_lost_member_has_no_vote(fault):
    with Scenario() as s:
        leader, (lost, right) = s.leader, s.followers
        s.cluster.skews[lost][0] += 300
        s.wait(1.0)
        s.act(fault, lost)
        s.wait(2.0)
        s.cluster.skews[leader][0] += 300
        run_and_check_the_pace(s.cluster, 3.0, right)


@pytest.mark.parametrize("error_s", [300, -300])
@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
def test_two_groups_blame_neither_clock_and_follow_the_earlier_one(place, error_s):
    with Scenario(2) as s:
        wrong = [s.leader, *s.followers][place]
        s.cluster.skews[wrong][0] += error_s
        stepped_at = s.clock.now
        s.wait(4.0)
        assert s.head(wrong) == pytest.approx(s.clock.now if error_s > 0 else stepped_at, abs=1.1)
        with s.clock.as_running_loop():
            statuses = [s.conductor(group).status() for group in s.groups]
        assert sorted(round(each["clock_ahead_s"]) for each in statuses) == [-300, 300]
        for each in statuses:
            assert each["health"] != "wrong_clock" and "no majority shows which is wrong" in each["problems"][0]
        s.cluster.skews[wrong][0] -= error_s
        run_and_check_the_pace(s.cluster, 5.0, wrong)


def test_chain_follows_when_all_clocks_are_set_ahead(cluster):
    for skew in cluster.skews.values():
        skew[0] += 12
    cluster.clock.run(cluster.clock.now + 4.0)
    head = conductor_of(cluster, cluster.groups[0]).raft.replicated_state.head_number
    assert head == pytest.approx(cluster.clock.now + 12, abs=1.1)


@pytest.mark.parametrize("single_flashblock_from", [NEVER, 0])
def test_development_chain_continues_when_all_clocks_are_set_back(single_flashblock_from):
    options = SimulationOptions(
        shape=SHAPE, schedule=(), fork_s=10**6, single_flashblock_from=single_flashblock_from, rewindable=True
    )
    with closing(SimulatedCluster(1, options)) as cluster:
        cluster.clock.overrides.append((Wallets, "_revert_to_snapshots", lambda wallets: asyncio.sleep(0)))
        cluster.clock.run(2.3)
        (leader,) = sequencers(cluster)
        raft = conductor_of(cluster, leader).raft
        before = raft.replicated_state.head_number
        for skew in cluster.skews.values():
            skew[0] -= 300
        cluster.clock.run(cluster.clock.now + 4.0)
        assert raft.replicated_state.head_number >= before + 3
