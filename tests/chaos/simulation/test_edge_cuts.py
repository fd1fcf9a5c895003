"""A leader that the edge cannot reach gives way, but only if the edge reaches another group."""

from functools import partial

import pytest

from flashblocks.actors.conductor.edge_watch import PROBE_METHOD
from flashblocks.chaos.simulation.components import ETH_RPC_PORT, STREAM_PORT
from flashblocks.chaos.simulation.execution import INGRESS
from flashblocks.chaos.simulation.observer import EDGE
from tests.chaos.simulation.scenario import DefaultScenario, Scenario, require

OUTAGE_S_MAX = 2.0
DECISION_S_MAX = 1.3  # the documented 1.2 s, and the messages of a transfer
PAUSE_ERROR_S_MAX = 0.35  # a cut is noticed between two probes, so its start may be off by one flashblock
STREAM = f"/conductor:{STREAM_PORT}"
BUILDER = f"/builder:{ETH_RPC_PORT}"
FALLBACK_EL = f"/fallback-el:{ETH_RPC_PORT}"
EDGE_SLOTS = ("proxy-0", "proxy-1", INGRESS)

extended = partial(pytest.param, marks=pytest.mark.extended)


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


def assert_one_transfer_serves_users(s):
    since, epoch = s.clock.now, s.status(s.leader)["epoch"]
    assert s.until(s.has_new_leader(), DECISION_S_MAX)
    sent = s.send()
    s.wait(since + OUTAGE_S_MAX - s.clock.now)
    assert s.is_streamed(sent)
    assert s.status(s.leader)["epoch"] == epoch + 1


def assert_undisturbed(s, seconds):
    leader = s.leader
    assert not s.until(lambda: s.leader != leader or any(s.conductor(each).edge.cuts for each in s.groups), seconds)


@pytest.mark.parametrize("port", [STREAM, BUILDER])
@pytest.mark.parametrize(
    ("seed", "how"), [(0, "silent"), extended(1, "inbound"), extended(2, "outbound"), extended(3, "closed")]
)
def test_leader_gives_way(port, seed, how):
    with DefaultScenario(seed=seed) as s:
        s.wait(seed / 10)
        since = s.clock.now - 0.25
        cut(s, s.leader + port, how=how)
        assert_one_transfer_serves_users(s)
        failover = s.status(s.leader)["last_failover"]
        assert {port[1:].partition(":")[0], "unreachable from the edge"} <= set(map(str, failover.values()))
        if (port, how) != (STREAM, "inbound"):  # unlike TCP, a simulated link delivers without acknowledgements
            assert failover["took_ms"] / 1000 == pytest.approx(s.longest_silence(since), abs=PAUSE_ERROR_S_MAX)


def test_new_leader_probes_at_once_and_every_400_ms_and_a_follower_every_2500_ms():
    with DefaultScenario(2) as s:
        former, (successor,) = s.leader, s.followers
        probes = {group: s.record_calls(s.conductor(group).stream_server.pings, "count") for group in s.groups}
        since = s.clock.now
        s.call(former, "conductor_transferLeader")
        s.wait(3.0)
        assert [at - since for at, *_ in probes[successor][:3]] == pytest.approx([0.0, 0.4, 0.8], abs=0.1)
        assert probes[former][-1][0] - probes[former][-2][0] == pytest.approx(2.5)


@pytest.mark.parametrize("spared", [extended(0), 1])
def test_successor_is_not_a_group_that_was_cut_off_at_the_same_time(spared):
    with DefaultScenario() as s:
        successor = s.followers[spared]
        cut(s, *(group for group in s.groups if group != successor))
        assert_one_transfer_serves_users(s)
        assert s.leader == successor


@pytest.mark.extended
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
    with DefaultScenario(2) as s:
        leader = s.leader
        cut(s, leader + FALLBACK_EL)
        s.act("kill", *s.followers, component="builder")
        assert_undisturbed(s, 1.5)
        s.act("kill", leader, component="builder")
        assert_one_transfer_serves_users(s)


def test_leader_gives_way_if_one_proxy_cannot_reach_it():
    with DefaultScenario(2) as s:
        proxy = s.network.slots["proxy-1"]
        proxy.host = proxy.process.host = "second edge"
        leader = s.leader
        cut(s, leader, host=proxy.host)
        assert_one_transfer_serves_users(s)
        assert s.status(leader)["readiness"] == "without_builder"


@pytest.mark.parametrize(
    ("fail", "recover", "seconds"),
    [("kill", "start", 1.5), extended("pause", "wake", 1.0), extended("pause", "wake", 3.5)],
)
def test_failure_of_the_edge_moves_nothing(fail, recover, seconds):
    with DefaultScenario(2) as s:
        act_on_edge(s, fail)
        assert_undisturbed(s, seconds)
        require(s.status(s.leader)["edge"] == {"proxies": 0, "ingresses": 0}, "the leader has lost the edge")
        act_on_edge(s, recover)
        assert_undisturbed(s, 2.0)


@pytest.mark.extended
@pytest.mark.parametrize("component", ["conductor", "builder"])
def test_hang_or_restart_within_the_group_is_no_cut(component):
    with Scenario() as s:
        group = s.leader
        for action in ("pause", "wake", "kill", "start"):
            s.act(action, group, component=component)
            assert not s.until(lambda: s.conductor(group) and s.conductor(group).edge.cuts, 1.5)


def test_edge_may_return_to_the_leader_last():
    with DefaultScenario(2) as s:
        cut(s, *s.groups)
        assert_undisturbed(s, 3.5)
        s.reconnect()
        cut(s, s.leader)
        assert_undisturbed(s, 2.0)
        s.reconnect()
        assert_undisturbed(s, 2.0)


def test_leader_that_the_edge_has_never_reached_gives_way():
    with DefaultScenario(2) as s:
        cut(s, *s.groups)
        s.act("kill", *s.groups)
        s.act("start", *s.groups)
        s.wait(0.5)
        s.reconnect()
        cut(s, s.leader)
        assert 2.5 < s.time_until(s.has_new_leader(), 5.0) < 4.8


def test_peers_that_reject_the_probe_are_no_evidence():
    with DefaultScenario(2) as s:
        for group in s.followers:
            del s.conductor(group).server.methods[PROBE_METHOD]
        cut(s, s.leader)
        assert_undisturbed(s, 2.0)


def test_follower_reports_its_cut_also_after_a_restart_and_recovers():
    with DefaultScenario(2) as s:
        follower = s.followers[0]
        cut(s, follower + STREAM)
        s.wait(2.5 + 1)
        assert s.status(follower)["health"] == "edge_unreachable"
        (problem,) = s.status(follower)["edge_problems"]
        assert problem.startswith(f"the proxies reach other groups, but not this conductor's stream port {STREAM_PORT}")
        s.act("kill", follower)
        s.act("start", follower)
        assert s.until(lambda: s.conductor(follower).edge.cuts, 4.0)
        s.reconnect()
        assert s.until(lambda: s.status(follower)["health"] == "healthy", 3.0)


def test_leader_without_a_successor_keeps_building_and_says_why():
    with DefaultScenario(2) as s:
        leader = s.leader
        assert s.status(leader)["stays_because"] is None
        for group in s.followers:
            s.call(group, "conductor_pause")
        s.wait(0.5)
        since = s.clock.now
        cut(s, leader + BUILDER)
        s.wait(2.5)
        assert s.status(leader)["stays_because"] == "no other group would do better"
        assert s.longest_silence(since) < 0.5
