"""Leaders that do not serve users, and are replaced late or never. Each expected failure is a defect of the product."""

import asyncio
import math
from contextlib import closing

import pytest

from flashblocks.chaos.checking.checker import Violation
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import Selection, run_seed
from flashblocks.chaos.simulation.cluster import SHAPES, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.components import RAFT_PORT
from flashblocks.chaos.simulation.known_failures import (
    AWAITED_START,
    BLOCKED_LOOP,
    COOLDOWN,
    EDGE_CUT,
    OWN_STALLS,
    KnownFailures,
)
from flashblocks.chaos.simulation.liveness import NOT_SERVED
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from tests.chaos.simulation.scenario import NEVER, Scenario, require

pytestmark = pytest.mark.extended


def known(reason):
    return pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "component"),
    [
        pytest.param(faults.BLOCKED_LOOP, "conductor", marks=known(BLOCKED_LOOP)),
        *(
            pytest.param(faults.EDGE_CUT, component, marks=known(EDGE_CUT))
            for component in (faults.GROUP, "conductor", "builder")
        ),
        (faults.EDGE_CUT, "fallback-el"),
        (faults.HANG, "conductor"),
    ],
)
def test_users_are_served_despite_a_lasting_fault_of_the_leader(kind, component):
    with Scenario() as s:
        assert s.cluster.demand_service([FaultPlan(s.clock.now, kind, s.leader, component, math.inf, 0.0)]) == []


@pytest.mark.parametrize("hiccups", [0, pytest.param(6, marks=known(OWN_STALLS))])
def test_hung_op_node_is_replaced_at_once_if_no_peer_is_starved(hiccups):
    with Scenario() as s:
        leader = s.leader
        for _ in range(hiccups):
            s.act("pause", leader)
            s.wait(0.145)
            s.act("wake", leader)
            s.wait(0.195)
        since = s.clock.now
        s.act("pause", leader, component="op-node")
        s.wait(3.0)
        assert s.longest_silence(since) < 1.5


@known(AWAITED_START)
@pytest.mark.parametrize(("hangs_after_s", "sync_s"), [(0.6, 0.0), (0.0, 0.09)], ids=["fast-disk", "slow-disk"])
def test_new_leader_whose_op_node_hangs_during_a_push_is_replaced(hangs_after_s, sync_s):
    with Scenario() as s:
        successor = s.followers[0]
        pushes = []

        async def never_respond(payload):
            pushes.append(payload)
            await asyncio.Event().wait()

        s.slot(successor).disk.sync_s = sync_s
        s.wait(1.0)
        s.slot(successor, "op-node").component.server.methods["admin_postUnsafePayload"] = never_respond
        require(s.until(lambda: pushes, 2.0), "a block is being pushed")
        s.call(s.leader, "conductor_transferLeaderToServer", successor, f"{successor}/conductor:{RAFT_PORT}")
        raft = s.conductor(successor).raft
        require(s.until(lambda: raft.is_leader, 1.0), "leadership has moved")
        s.wait(hangs_after_s)
        s.act("pause", successor, component="op-node")
        assert s.until(lambda: not raft.is_leader, 2.0)


@pytest.mark.long
@known(AWAITED_START)
def test_leader_whose_rollup_boost_dies_while_upstreams_op_node_follows_a_rewind_is_replaced():
    options = SimulationOptions(
        shape=SHAPES[0],
        schedule=(
            FaultPlan(6.5, faults.REWIND, faults.LEADER, "", 0.0, 0.35),
            FaultPlan(6.6, faults.TRANSFER, faults.LEADER, "", 0.0, 0.0),
        ),
        fork_s=NEVER,
        upstream=UpstreamPrograms(client="op-geth", reset_s=2.0),
        upstream_boosts=("flashblocks",),
    )
    with closing(SimulatedCluster(0, options)) as cluster:
        cluster.clock.run(6.8)
        leader = cluster.injector.operator.leader()
        control = cluster.network.slots[f"{leader}/conductor"].component.control.core.control
        while control.health.healthy and cluster.clock.now < 10.0:
            cluster.clock.run(cluster.clock.now + 0.01)
        require(control.in_progress, "the leader waits for its op-node's reset")
        crash = FaultPlan(cluster.clock.now, faults.CRASH, leader, "rollup-boost", math.inf, 0.0)
        assert cluster.demand_service([crash]) == []


@known(COOLDOWN)
def test_leader_hands_over_again_to_a_peer_that_has_recovered():
    with Scenario(2) as s:
        for _ in range(2):
            leader = s.leader
            s.act("kill", leader, component="op-node")
            s.wait(0.3)
            s.act("start", leader, component="op-node")
            s.wait(1.0)
            require(s.leader != leader, "leadership has moved")
        since = s.clock.now
        s.act("kill", s.leader, component="op-node")
        s.wait(2.5)
        assert s.longest_silence(since) < 1.0


def test_outage_is_expected_only_while_the_leader_has_a_known_fault():
    outage = Violation(NOT_SERVED, "no block")
    with Scenario() as s:

        def is_expected(kind, group, since, excess_s=0.4):
            failures = KnownFailures(s.network, [FaultPlan(0.0, kind, group, faults.GROUP, math.inf, 0.0)])
            failures.observe(0.5)
            reported = failures.unless_expected(outage, since, since + 1, excess_s)
            assert len(reported) + len(failures.expected) == 1
            return not reported

        assert is_expected(faults.EDGE_CUT, s.leader, s.clock.now)
        assert not is_expected(faults.EDGE_CUT, s.leader, s.clock.now + 1)
        assert not is_expected(faults.EDGE_CUT, s.followers[0], s.clock.now)
        assert not is_expected(faults.EDGE_CUT, s.leader, s.clock.now, excess_s=0.6)
        assert not is_expected(faults.CRASH, s.leader, s.clock.now)


@pytest.mark.long
@known("a stuck leader whose op-node has died stays for seconds, although its only peer has caught up")
def test_stuck_leader_of_two_groups_hands_over_when_its_op_node_dies():
    assert run_seed(97_000_456, Selection()).rules == ()
