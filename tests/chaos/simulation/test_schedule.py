from contextlib import closing
from random import Random

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import SimulatedCluster, SimulationOptions

GROUPS = [f"sequencer-{number}" for number in range(5)]


def schedule_for(seed, kinds=tuple(faults.KINDS)):
    return faults.random_schedule(Random(seed), GROUPS, kinds, 2.0, 6.0, 40)


def test_a_schedule_is_a_function_of_the_seed():
    assert schedule_for(7) == schedule_for(7)
    assert schedule_for(7) != schedule_for(8)


def test_faults_are_sorted_within_window_and_mostly_hit_leader():
    plans = schedule_for(1)
    assert [plan.at for plan in plans] == sorted(plan.at for plan in plans)
    assert all(2.0 <= plan.at <= 6.0 and plan.lasts_s > 0 for plan in plans)
    assert sum(plan.group == faults.LEADER for plan in plans) > 15


def test_draws_only_requested_kinds_and_every_kind_has_a_weight():
    assert {plan.kind for plan in schedule_for(1, (faults.CRASH, faults.HANG))} == {faults.CRASH, faults.HANG}
    assert set(faults.WEIGHTS) == set(faults.KINDS)
    assert {plan.kind for seed in range(20) for plan in schedule_for(seed)} == set(faults.KINDS)


def test_explicit_schedule_is_kept():
    plan = faults.FaultPlan(2.0, faults.CRASH, faults.LEADER, "conductor", 0.2, 0.5)
    with closing(SimulatedCluster(1, SimulationOptions(schedule=(plan,)))) as cluster:
        assert cluster.schedule == [plan]
    assert str(plan) == " 2.000 s  crash leader/conductor for 0.20 s"
