"""A leader that the edge cannot reach gives way, but only if the edge reaches another group."""

import pytest

from flashblocks.actors.conductor.edge_watch import PROBE_METHOD
from flashblocks.actors.conductor.peers import FOLLOWER_POLL_INTERVAL_S
from flashblocks.chaos.simulation.components import ETH_RPC_PORT, STREAM_PORT
from flashblocks.chaos.simulation.execution import INGRESS
from flashblocks.chaos.simulation.observer import EDGE
from tests.chaos.simulation.scenario import Scenario, require

pytestmark = pytest.mark.extended

OUTAGE_S_MAX = 2.0
PAUSE_ERROR_S_MAX = 0.35  # a cut is noticed between two probes, so its start may be off by one flashblock
STREAM = f"/conductor:{STREAM_PORT}"
BUILDER = f"/builder:{ETH_RPC_PORT}"
FALLBACK_EL = f"/fallback-el:{ETH_RPC_PORT}"
EDGE_SLOTS = ("proxy-0", "proxy-1", INGRESS)


def cut(s, *targets, how="silent", host=EDGE):
    with s.clock.as_running_loop():
        for target in targets:
            if how != "outbound":
                s.network.cut_path(host, target)
            if how != "inbound":
                s.network.cut_path(target, host)
        for link in list(s.network.connections) if how == "closed" else ():
            if not s.network.reachable(link.client.host, link.server.host, link.address):
                link.break_now()


def act_on_edge(s, action):
    with s.clock.as_running_loop():
        for name in EDGE_SLOTS:
            getattr(s.network.slots[name], action)()


def status(s, group):
    with s.clock.as_running_loop():
        return s.conductor(group).status()


def assert_one_transfer_serves_users(s):
    since, epoch = s.clock.now, status(s, s.leader)["epoch"]
    s.wait(OUTAGE_S_MAX + 0.5)
    assert status(s, s.leader)["epoch"] == epoch + 1
    assert s.longest_outage(since) <= OUTAGE_S_MAX


def assert_undisturbed(s, seconds):
    leader = s.leader
    assert not s.until(lambda: s.leader != leader or any(s.conductor(each).edge.cuts for each in s.groups), seconds)


@pytest.mark.parametrize("port", [STREAM, BUILDER])
@pytest.mark.parametrize(("seed", "how"), list(enumerate(["silent", "inbound", "outbound", "closed"])))
def test_leader_gives_way(port, seed, how):
    with Scenario(seed=seed) as s:
        s.wait(seed / 10)
        since = s.clock.now - 0.25
        cut(s, s.leader + port, how=how)
        assert_one_transfer_serves_users(s)
        failover = status(s, s.leader)["last_failover"]
        assert {port[1:].partition(":")[0], "unreachable from the edge"} <= set(map(str, failover.values()))
        if (port, how) != (STREAM, "inbound"):  # unlike TCP, a simulated link delivers without acknowledgements
            assert failover["took_ms"] / 1000 == pytest.approx(s.longest_silence(since), abs=PAUSE_ERROR_S_MAX)


@pytest.mark.parametrize("spared", [0, 1])
def test_successor_is_not_a_group_that_was_cut_off_at_the_same_time(spared):
    with Scenario() as s:
        successor = s.followers[spared]
        cut(s, *(group for group in s.groups if group != successor))
        assert_one_transfer_serves_users(s)
        assert s.leader == successor


def test_nonce_query_does_not_wait_for_the_former_leader():
    with Scenario() as s:
        ingress = s.network.slots[INGRESS]
        cut(s, s.leader)
        s.wait(0.7)
        with s.clock.as_running_loop():
            query = ingress.process.spawn(ingress.component.server.call("ingress_nextNonce", ["0x" + "11" * 20, "0x0"]))
        s.wait(OUTAGE_S_MAX - 0.7)
        assert query.result() == "0x0"


def test_port_of_the_fallback_el_matters_only_while_it_builds():
    with Scenario() as s:
        leader = s.leader
        cut(s, leader + FALLBACK_EL)
        s.act("kill", *s.followers, component="builder")
        assert_undisturbed(s, 1.5)
        s.act("kill", leader, component="builder")
        assert_one_transfer_serves_users(s)


def test_leader_gives_way_if_one_proxy_cannot_reach_it():
    with Scenario() as s:
        proxy = s.network.slots["proxy-1"]
        proxy.host = proxy.process.host = "second edge"
        leader = s.leader
        cut(s, leader, host=proxy.host)
        assert_one_transfer_serves_users(s)
        assert status(s, leader)["readiness"] == "without_builder"


@pytest.mark.parametrize(
    ("fail", "recover", "seconds"), [("kill", "start", 1.5), ("pause", "wake", 1.0), ("pause", "wake", 3.5)]
)
def test_failure_of_the_edge_moves_nothing(fail, recover, seconds):
    with Scenario() as s:
        act_on_edge(s, fail)
        assert_undisturbed(s, seconds)
        require(status(s, s.leader)["edge"] == {"proxies": 0, "ingresses": 0}, "the leader has lost the edge")
        act_on_edge(s, recover)
        assert_undisturbed(s, 2.0)


@pytest.mark.parametrize("component", ["conductor", "builder"])
def test_hang_or_restart_within_the_group_is_no_cut(component):
    with Scenario() as s:
        group = s.leader
        for action in ("pause", "wake", "kill", "start"):
            s.act(action, group, component=component)
            assert not s.until(lambda: s.conductor(group) and s.conductor(group).edge.cuts, 1.5)


def test_edge_may_return_to_the_leader_last():
    with Scenario() as s:
        cut(s, *s.groups)
        assert_undisturbed(s, 3.5)
        s.reconnect()
        cut(s, s.leader)
        assert_undisturbed(s, 2.0)
        s.reconnect()
        assert_undisturbed(s, 2.0)


def test_leader_that_the_edge_has_never_reached_gives_way():
    with Scenario() as s:
        cut(s, *s.groups)
        s.act("kill", *s.groups)
        s.act("start", *s.groups)
        s.wait(0.5)
        s.reconnect()
        cut(s, s.leader)
        since = s.clock.now
        s.wait(5.0)
        assert s.longest_silence(since) < 4.8


def test_peers_of_an_earlier_release_are_no_evidence():
    with Scenario() as s:
        for group in s.followers:
            del s.conductor(group).server.methods[PROBE_METHOD]
        cut(s, s.leader)
        assert_undisturbed(s, 2.0)


def test_follower_reports_its_cut_also_after_a_restart_and_recovers():
    with Scenario() as s:
        follower = s.followers[0]
        cut(s, follower + STREAM)
        s.wait(FOLLOWER_POLL_INTERVAL_S + 1)
        assert status(s, follower)["health"] == "edge_unreachable"
        (problem,) = status(s, follower)["edge_problems"]
        assert problem.startswith(f"the proxies reach other groups, but not this conductor's stream port {STREAM_PORT}")
        s.act("kill", follower)
        s.act("start", follower)
        assert s.until(lambda: s.conductor(follower).edge.cuts, 4.0)
        s.reconnect()
        assert s.until(lambda: status(s, follower)["health"] == "healthy", 3.0)


def test_leader_without_a_successor_keeps_building_and_says_why():
    with Scenario() as s:
        leader = s.leader
        assert status(s, leader)["stays_because"] is None
        for group in s.followers:
            s.call(group, "conductor_pause")
        s.wait(0.5)
        since = s.clock.now
        cut(s, leader + BUILDER)
        s.wait(2.5)
        assert status(s, leader)["stays_because"] == "no other group would do better"
        assert s.longest_silence(since) < 0.5
