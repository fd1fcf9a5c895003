"""Stream silence after each fault on the leader, measured in virtual time and so independent of machine speed.

The bounds are the p99 values that drills must meet on an idle machine. These tests reveal a regression in a timeout, a
retry or the order of steps without needing such a machine.
"""

import random
from itertools import pairwise

import pytest

from flashblocks.chaos.history import FlashblockSeen
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan

NEVER_S = 10**6  # no fork: its activation block has no flashblocks, regardless of the leader
SHAPE = ClusterShape(5, 2, 200, -110, 3.0, 1)
SEEDS = range(4)
CADENCE_S = 0.2

BOUNDS = {
    (faults.TRANSFER, "conductor", 0.1): 0.4,
    (faults.CRASH, "conductor", 1.0): 0.8,
    (faults.CRASH, "group", 1.0): 0.8,
    (faults.CRASH, "op-node", 1.0): 1.0,
    (faults.CRASH, "rollup-boost", 1.0): 1.0,
    (faults.CRASH, "fallback-el", 1.0): 1.0,
    (faults.CRASH, "builder", 1.0): 1.0,
    (faults.HANG, "conductor", 5.0): 2.0,
    (faults.HANG, "group", 5.0): 2.0,
    (faults.HANG, "op-node", 5.0): 2.0,
    (faults.HANG, "rollup-boost", 5.0): 2.0,
    (faults.HANG, "fallback-el", 5.0): 2.0,
    (faults.HANG, "builder", 5.0): 2.0,
    (faults.PARTITION, "", 5.0): 2.0,
    (faults.DEAF, "", 5.0): 2.0,
    (faults.MUTE, "", 5.0): 2.0,
}


def silence_s(run, since, until):
    """Return the longest pause between new flashblocks that overlaps `since`..`until`."""
    fresh = []
    newest = (-1, -1)
    for event in run.history:
        if isinstance(event, FlashblockSeen) and event.edge and (event.number, event.index) > newest:
            newest = (event.number, event.index)
            fresh.append(event.at)
    pauses = [(one, other) for one, other in pairwise(fresh) if other > since and one < until]
    return max(other - max(one, since) for one, other in pauses)


@pytest.mark.release
@pytest.mark.parametrize(("kind", "component", "lasts_s"), BOUNDS, ids=str)
def test_stream_resumes_within_bound(kind, component, lasts_s):
    bound_s = BOUNDS[kind, component, lasts_s]
    for seed in SEEDS:
        chance = random.Random(seed)
        plan = FaultPlan(round(2.2 + 2 * chance.random(), 3), kind, LEADER, component, lasts_s, chance.random())
        run = SimulatedCluster(seed, SimulationOptions(shape=SHAPE, schedule=(plan,), fork_s=NEVER_S)).run()
        assert run.report.violations == ()
        assert silence_s(run, plan.at, plan.at + lasts_s) <= bound_s + CADENCE_S
