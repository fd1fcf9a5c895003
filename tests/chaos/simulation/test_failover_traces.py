"""The failover trace of each fault on the leader names its cause, and spans the gap that subscribers see."""

import random
import re

import pytest

from flashblocks.chaos.checking.evaluation import first_sightings
from flashblocks.chaos.simulation import network
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterParts, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.raft.leader_loss import NO_HEARTBEAT

pytestmark = pytest.mark.extended

NEVER_S = 10**6
SHAPE = ClusterShape(3, 2, 200, -110, 3.0, 1)
SUBSCRIBER_JITTER_MS = 1000 * network.REMOTE_S_SPREAD
"""The two flashblocks take different times to reach the proxy, which the conductor cannot know."""
SILENT = ("leader lost", "conductor", NO_HEARTBEAT.reason)
CLOSED = ("leader lost", "conductor", "connection closed")

CAUSES = {
    (faults.TRANSFER, "conductor"): ("transfer", "", "requested by an operator"),
    (faults.CRASH, "conductor"): CLOSED,
    (faults.CRASH, "op-node"): ("unhealthy", "op-node", "connection closed"),
    (faults.CRASH, "rollup-boost"): ("unhealthy", "rollup-boost", "connection closed"),
    (faults.CRASH, "fallback-el"): ("unhealthy", "fallback-el", "connection lost"),
    (faults.CRASH, "builder"): ("unhealthy", "builder", "connection lost"),
    (faults.HANG, "conductor"): SILENT,
    (faults.HANG, "group"): SILENT,
    (faults.HANG, "op-node"): ("unhealthy", "op-node", "not responding"),
    (faults.HANG, "rollup-boost"): ("unhealthy", "rollup-boost", "not responding"),
    (faults.HANG, "fallback-el"): ("unhealthy", "fallback-el", "not responding|timeout"),
    (faults.HANG, "builder"): ("unhealthy", "builder", "not responding|timeout|silent|produces no flashblocks"),
    (faults.PARTITION, ""): SILENT,
    (faults.DEAF, ""): SILENT,
    (faults.MUTE, ""): SILENT,
}
QUICK = ((faults.CRASH, "builder"), (faults.HANG, "conductor"), (faults.HANG, "fallback-el"))
CASES = [
    pytest.param(*fault, seed, marks=() if seed == 0 and fault in QUICK else pytest.mark.release)
    for fault in CAUSES
    for seed in range(6)
]


@pytest.mark.parametrize(("kind", "component", "seed"), CASES)
def test_trace_names_the_cause_and_covers_the_gap(kind, component, seed, monkeypatch):
    monkeypatch.setattr(network, "STRAGGLER_SHARE", 0)  # no trace can show a message's delay on its way to a proxy
    summaries = []

    def collect(conductor):
        conductor.trace.failover._on_finished = summaries.append

    chance = random.Random(seed)
    plan = FaultPlan(round(2.2 + 2 * chance.random(), 3), kind, LEADER, component, 3.0, chance.random())
    short_blocks_from = 0 if seed % 2 else 10**12  # 200 ms blocks from genesis, or never
    options = SimulationOptions(shape=SHAPE, schedule=(plan,), fork_s=NEVER_S, single_flashblock_from=short_blocks_from)
    run = SimulatedCluster(seed, options, ClusterParts(patches={"conductor": collect})).run()
    start, failover, *_ = summaries
    assert (start["cause"], failover["from"]) == ("start", start["to"])
    cause, failed, reason = CAUSES[kind, component]
    assert (failover["cause"], failover["failed_component"]) == (cause, failed)
    assert re.search(reason, failover["reason"])
    assert ("elect" in failover["steps_ms"]) == (failover["cause"] == "leader lost")
    sightings = first_sightings(run.history)
    resumed = next(
        at for at, each in enumerate(sightings) if (each.number, each.index) >= (failover["block"], failover["index"])
    )
    gap_ms = 1000 * (sightings[resumed].at - sightings[resumed - 1].at)
    assert sum(failover["steps_ms"].values()) >= 0.9 * (gap_ms - SUBSCRIBER_JITTER_MS)
