"""Leaders that do not serve users are replaced."""

import asyncio
import math
from contextlib import closing

import pytest

from flashblocks.actors.conductor.peers import POLL_INTERVAL_S
from flashblocks.chaos.simulation import components
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cli import Selection, run_seed
from flashblocks.chaos.simulation.cluster import SHAPES, SimulatedCluster, SimulationOptions, simulate
from flashblocks.chaos.simulation.components import RAFT_PORT
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.conductor.health import Readiness
from tests.chaos.simulation.scenario import NEVER, Scenario, require

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("hiccups", [0, 6])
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


@pytest.mark.release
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


def test_leader_hands_over_again_to_a_peer_that_has_recovered():
    with Scenario(2) as s:
        for _ in range(2):
            leader = s.leader
            s.act("kill", leader, component="op-node")
            require(s.until(lambda old=leader: not s.conductor(old).raft.is_leader, 0.3), "leadership has moved")
            s.act("start", leader, component="op-node")
            s.wait(2.1)
        since = s.clock.now
        s.act("kill", s.leader, component="op-node")
        s.wait(2.5)
        assert s.longest_silence(since) < 0.5


@pytest.mark.release
def test_stuck_leader_of_two_groups_hands_over_when_its_op_node_dies():
    with Scenario(2) as s:
        leader, (peer,) = s.leader, s.followers
        s.act("kill", peer, component="op-node")
        s.act("pause", leader, component="rollup-boost")
        s.wait(4.0)
        require(s.leader == leader and s.longest_silence(s.clock.now - 3.0) == 3.0, "the stuck leader stays")
        s.act("kill", leader, component="op-node")
        s.act("start", peer, component="op-node")
        control, number = s.conductor(peer).control.core.control, s.head(peer)
        require(s.until(lambda: control.health.readiness is not Readiness.UNABLE, 5.0), "the peer has recovered")
        assert s.until(lambda: s.leader == peer and s.head(peer) > number, POLL_INTERVAL_S + 0.5)


def test_leader_hands_over_to_a_voter_whose_url_it_lacks(monkeypatch):
    settings = components.ConductorSettings
    monkeypatch.setattr(components, "ConductorSettings", lambda **fields: settings(**fields | {"peer_urls": {}}))
    with Scenario() as s:
        has_new_leader = s.has_new_leader()
        s.act("kill", s.leader, component="op-node")
        assert s.until(has_new_leader, 0.5)


@pytest.mark.release
def test_restarted_conductor_does_not_hand_leadership_back_before_its_first_report():
    """Its op-node has lost its only peer, so its own group is not healthy either."""
    with Scenario(2) as s:
        leader, (peer,) = s.leader, s.followers
        methods = s.conductor(leader).server.methods
        report = methods["flashblocks_readiness"]

        async def report_late():
            await asyncio.sleep(0.2)
            return await report()

        methods["flashblocks_readiness"] = report_late
        term = s.conductor(leader).raft.term
        s.act("kill", peer)
        s.act("kill", leader, component="op-node")
        s.wait(0.1)
        s.act("start", peer)
        transfers = s.record_calls(s.conductor(peer).raft, "transfer_leadership")
        require(s.until(lambda: s.conductor(peer).raft.term > term, 2.0), "the leader gives way")
        s.wait(1.0)
        assert transfers == []


def test_leadership_does_not_spin_after_the_leader_loses_its_disk_on_an_invalid_block():
    schedule = (
        FaultPlan(2.5642, faults.POISON, faults.LEADER, "", 2.687, 0.4),
        FaultPlan(2.6922, faults.BREAK_CONNECTIONS, "sequencer-4", "builder", 0.572, 0.5),
        FaultPlan(2.7081, faults.REPLACE_DISK, faults.LEADER, faults.GROUP, 0.02, 0.3),
    )
    run = simulate(31_000_092, SimulationOptions(shape=SHAPES[3], schedule=schedule, small_limits=True))
    assert run.report.violations == ()


@pytest.mark.parametrize(
    "of_leader", [(faults.BLOCKED_LOOP, ""), (faults.CRASH, "conductor"), (faults.CRASH, "op-node")], ids="-".join
)
def test_successor_whose_event_loop_has_just_blocked_gives_way_too(of_leader):
    with Scenario(5) as s:
        leader, followers, since = s.leader, s.followers, s.clock.now
        for group in followers[0], followers[-1]:
            s.inject(faults.BLOCKED_LOOP, group)
        s.inject(of_leader[0], leader, of_leader[1])
        s.wait(2.5)
        assert s.longest_silence(since) < 2


def test_leader_resumes_after_every_event_loop_was_blocked():
    with Scenario() as s:
        leader = s.leader
        raft = s.conductor(leader).raft
        term = raft.term
        for group in *s.followers, leader:
            s.inject(faults.BLOCKED_LOOP, group)
            s.wait(0.3)
        s.wait(2.0)
        assert (raft.is_leader, raft.term) == (True, term)
        assert s.finish() == {}


def test_sender_is_served_although_the_rpc_nodes_asked_an_unreachable_group_for_a_block():
    assert run_seed(98_000_827, Selection()).rules == ()
