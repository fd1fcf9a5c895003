"""Partial faults and combinations of faults take effect, and are not skipped."""

from contextlib import closing

import pytest

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.network import LINK_SILENCE_S
from flashblocks.chaos.simulation.schedule import FaultPlan
from tests.chaos.simulation.scenario import Scenario

pytestmark = pytest.mark.extended


def inject(s, kind, group, component="", lasts_s=1.0, draw=0.0):
    """Return the group that the fault has hit."""
    number = len(s.cluster.history)
    with s.clock.as_running_loop():
        s.cluster.injector.inject(number, FaultPlan(s.clock.now, kind, group, component, lasts_s, draw))
    return s.cluster.injector.in_progress[number].group


def voters(conductor):
    return {each.id for each in conductor.raft.members() if each.voter}


def test_raft_thread_replicates_while_the_event_loop_is_blocked():
    with Scenario() as s:
        blocked, dead = s.followers
        inject(s, faults.BLOCKED_LOOP, blocked, lasts_s=10.0)
        s.act("kill", dead)
        since = s.clock.now
        s.wait(LINK_SILENCE_S + 1)
        assert s.longest_silence(since) < 0.5
        assert s.slot(blocked, "op-node").component.core.head.number < s.head(s.leader) - 2


def test_competing_changes_leave_two_logs_with_different_members():
    with Scenario(5) as s:
        old = s.leader
        inject(s, faults.COMPETING_CHANGES, old, lasts_s=0.1)
        assert s.until(lambda: len(voters(s.conductor(old)) ^ voters(s.conductor(s.leader))) == 2, 3.0)
        inject(s, faults.LOSE_JOURNAL, s.leader, lasts_s=0.1)
        assert s.operator.budget.rejoining()
        assert s.finish() == {}


def test_cluster_grows_from_one_founder():
    schedule = tuple(FaultPlan(1.6, faults.GROW, f"sequencer-{number}", "", 0.0, 0.0) for number in (1, 2))
    options = SimulationOptions(shape=ClusterShape(3, 1, 250, -70, 1.0, 0), schedule=schedule)
    with closing(SimulatedCluster(0, options)) as cluster:
        cluster.clock.run(1.5)
        founder = cluster.network.slots["sequencer-0/conductor"].component
        assert founder.raft.is_leader and voters(founder) == {"sequencer-0"}
        cluster.clock.run(4.0)
        assert voters(founder) == set(cluster.groups)


@pytest.mark.parametrize("draw", [0.0, 0.9], ids=["killed", "cut-off"])
def test_follower_leads_under_an_override_beside_faults_of_links_disks_and_clocks(draw):
    with Scenario() as s:
        standalone, other = s.followers
        assert inject(s, faults.OVERRIDE, standalone, lasts_s=1.5, draw=draw) == standalone
        assert s.until(lambda: s.conductor(standalone).state_selector.override_active, 3.0)
        assert inject(s, faults.SLOW_DISK, standalone, faults.GROUP, draw=0.1) == standalone
        assert inject(s, faults.WRONG_CLOCK, standalone, draw=0.7) == standalone
        assert inject(s, faults.PARTITION, other, lasts_s=2.0) == other
        assert inject(s, faults.LOSE_JOURNAL, standalone) != standalone
        assert s.finish() == {}


def test_pause_does_not_end_while_the_runbook_of_an_override_needs_it():
    with Scenario() as s:
        standalone, other = s.followers
        inject(s, faults.PAUSE, other, lasts_s=0.2)
        inject(s, faults.OVERRIDE, standalone, lasts_s=1.0, draw=0.9)
        assert s.until(lambda: s.conductor(standalone).state_selector.override_active, 3.0)
        assert s.status(other)["paused"]
        assert s.until(lambda: not s.cluster.injector.in_progress, 10.0)
        assert not s.status(other)["paused"]
        assert s.finish() == {}
