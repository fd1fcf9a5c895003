"""The edge follows an override that replaces sealed blocks, and leaves it again when the quorum returns."""

import pytest

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.actors.rpc_node.local_chain import PROTECTED_FILE
from flashblocks.chaos.simulation.schedule import RPC_NODES
from tests.chaos.simulation.scenario import DefaultScenario, require

pytestmark = pytest.mark.extended


def restart_rpc_node(s):
    slot = s.network.slots[RPC_NODES[0]]
    slot.is_kept_down = False
    with s.clock.as_running_loop():
        slot.kill()
        slot.start()
    return slot


def status_of(s, node):
    with s.clock.as_running_loop():
        return node.component.status()


def follows(s, node, group):
    head_hash = s.conductor(group).state_selector.replicated_state.head_hash
    return node.component.driver.chain.head.hash == head_hash and status_of(s, node)["health"] == "ready"


def cut_off_a_follower(s, node, seconds):
    """Return the group that has fallen behind, and the others."""
    stale = s.followers[0]
    s.wait(4.0)
    s.isolate(stale)
    for _ in range(seconds):
        s.send()
        s.wait(1.0)
    require(node.component.driver._local.protected.number > s.head(stale), "it lacks a protected block")
    return stale, [each for each in s.groups if each != stale]


def act(s, action, groups, components=GROUP_COMPONENTS):
    for component in components:
        s.act(action, *groups, component=component)


def override(s, group):
    s.call(group, "conductor_overrideLeader", True)
    require(s.until(lambda: s.conductor(group).state_selector.override_active, 4.0), "the override is active")


def assert_sender_is_served(s):
    """The ingress must first resend this sender's transactions of the replaced blocks."""
    sent = s.send()
    assert s.until(lambda: s.is_streamed(sent), 15.0)


@pytest.mark.parametrize(
    ("groups", "cut_s", "failure", "components"),
    [
        pytest.param(3, 6, "kill", GROUP_COMPONENTS, id="lost hosts"),
        pytest.param(3, 6, "kill", ["conductor"], id="lost conductors"),
        pytest.param(5, 10, "pause", GROUP_COMPONENTS, id="silent hosts", marks=pytest.mark.release),
        pytest.param(3, 150, "kill", GROUP_COMPONENTS, id="long cut", marks=pytest.mark.release),
    ],
)
def test_edge_follows_the_override_and_then_the_quorum(groups, cut_s, failure, components):
    with DefaultScenario(groups) as s:
        node = restart_rpc_node(s)
        stale, lost = cut_off_a_follower(s, node, cut_s)
        act(s, failure, lost, components)
        s.wait(3.0)
        override(s, stale)
        assert s.until(lambda: follows(s, node, stale), 20.0)
        assert_sender_is_served(s)
        chain = node.component.driver.chain
        followed = chain.head
        has_gone_back = s.until(lambda: chain.canonical_hash(followed.number) != followed.hash, 8.0)
        assert not has_gone_back, "clients that still have the replaced blocks do not bring them back"
        restart_rpc_node(s)  # it must not protect the override's blocks in place of the replaced ones
        assert s.until(lambda: follows(s, node, stale), 10.0)
        s.reconnect()
        act(s, "start" if failure == "kill" else "wake", lost, components)
        require(s.until(lambda: s.conductor(stale).state_selector.standalone is None, 10.0), "it is outvoted")
        s.wait(4.0)
        assert s.until(lambda: follows(s, node, lost[0]), 10.0)
        assert_sender_is_served(s)


def test_rpc_node_that_has_not_seen_the_group_fall_behind_names_a_cure_that_works():
    with DefaultScenario() as s:
        node = restart_rpc_node(s)
        stale, lost = cut_off_a_follower(s, node, 6)
        act(s, "kill", lost)
        s.wait(3.0)
        with s.clock.as_running_loop():
            node.kill()
        override(s, stale)
        s.wait(1.0)
        restart_rpc_node(s)
        assert s.until(lambda: status_of(s, node)["health"] == "diverged", 10.0)
        assert f"delete the file `{PROTECTED_FILE}` there, and restart" in status_of(s, node)["health_detail"]
        (node.disk.path / PROTECTED_FILE).unlink()
        s.wait(3.0)
        restart_rpc_node(s)
        assert s.until(lambda: follows(s, node, stale), 10.0)


def test_rpc_node_stays_with_a_quorum_that_runs_beside_an_override():
    with DefaultScenario() as s:
        node = restart_rpc_node(s)
        stale, others = cut_off_a_follower(s, node, 6)
        kept = node.component.driver._local.protected.number
        override(s, stale)
        for _ in range(40):
            s.wait(0.25)
            assert node.component.driver.chain.canonical_hash(kept) == s.conductor(
                others[0]
            ).raft.replicated_state.hash_at(kept)
            assert status_of(s, node)["health"] != "diverged"
