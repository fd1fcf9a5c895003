"""Tests of the op-conductor-ops commands (status, transfer-leader, pause, halt, resume, …) on a real cluster."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.command_line import NAME, Cluster
from tests.system.operator_tool import Network, Rejected, Sequencer

pytestmark = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.timeout(300)]

WAIT_S_MAX = 60.0
HALT_CHECK_S = 3.0
"""The chain counts as halted if it produces no block in this time. The block time is two seconds."""


@pytest.fixture
def network(cluster: Cluster) -> Network:
    return Network(Path(cluster.endpoints["data_dir"]) / "op-conductor-ops.toml", NAME)


def eventually[T](poll: Callable[[], T | None], what: str) -> T:
    deadline = time.monotonic() + WAIT_S_MAX
    while (found := poll()) is None:
        assert time.monotonic() < deadline, what
        time.sleep(0.1)
    return found


def wait_for_leader(network: Network) -> Sequencer:
    """Return the leader once it is the only sequencer and all groups are healthy; a new cluster may change leaders."""

    def poll() -> Sequencer | None:
        leader = network.leader()
        if leader is None or not all(each.conductor("sequencerHealthy") for each in network.sequencers):
            return None
        sole_sequencer = [each.name for each in network.sequencers if each.admin("sequencerActive")] == [leader.name]
        return leader if sole_sequencer and network.leader() is leader else None

    return eventually(poll, "the cluster is not healthy with a single sequencing leader")


def wait_for_new_blocks(network: Network) -> None:
    """Wait until every op-node has advanced two blocks beyond the current highest head."""
    wanted = max(each.unsafe_head()[0] for each in network.sequencers) + 2
    eventually(
        lambda: all(each.unsafe_head()[0] >= wanted for each in network.sequencers) or None,
        f"not every op-node reached block {wanted}",
    )


def wait_for_healthy_follower(network: Network, leader: Sequencer) -> Sequencer:
    """Wait for a healthy follower and return it."""

    def poll() -> Sequencer | None:
        others = (each for each in network.sequencers if each.name != leader.name)
        return next((each for each in others if each.conductor("sequencerHealthy")), None)

    return eventually(poll, "no follower is healthy")


def test_status(network: Network) -> None:
    leader = wait_for_leader(network)
    for each in network.sequencers:
        assert each.conductor("active") is True
        assert each.conductor("leader") is (each.name == leader.name)
        assert each.conductor("sequencerHealthy") in (True, False)
        assert each.admin("sequencerActive") is (each.name == leader.name)
        assert each.boost("getExecutionMode") == {"execution_mode": "enabled"}
    membership = {each["id"]: each for each in leader.conductor("clusterMembership")["servers"]}
    assert {name: (each["addr"], each["suffrage"]) for name, each in membership.items()} == {
        each.name: (each.raft_addr, 0) for each in network.sequencers
    }


def test_transfer_leader(network: Network) -> None:
    before = wait_for_leader(network)
    target = wait_for_healthy_follower(network, before)
    before.conductor("transferLeaderToServer", target.name, target.raft_addr)
    assert wait_for_leader(network).name == target.name
    with pytest.raises(Rejected, match="not the leader"):
        before.conductor("transferLeaderToServer", target.name, target.raft_addr)


def test_pause_halt_force_active_and_resume(network: Network) -> None:
    leader = wait_for_leader(network)
    for each in network.sequencers:
        each.conductor("pause")
    assert not any(each.conductor("active") for each in network.sequencers)

    active = network.active()
    assert active is not None and active.name == leader.name
    stopped_at = active.admin("stopSequencer")
    assert network.active() is None
    head = active.unsafe_head()
    assert head[1] == stopped_at
    time.sleep(HALT_CHECK_S)
    assert active.unsafe_head() == head

    leader.admin("startSequencer", stopped_at)
    wait_for_new_blocks(network)
    for each in network.sequencers:
        each.conductor("resume")
    assert all(each.conductor("active") for each in network.sequencers)
    wait_for_new_blocks(network)


def test_the_chain_resumes_when_a_halted_cluster_is_only_resumed(network: Network) -> None:
    leader = wait_for_leader(network)
    for each in network.sequencers:
        each.conductor("pause")
    leader.admin("stopSequencer")
    for each in network.sequencers:
        each.conductor("resume")
    wait_for_new_blocks(network)


def test_override_leader_and_back(network: Network) -> None:
    other = wait_for_healthy_follower(network, wait_for_leader(network))
    other.conductor("overrideLeader", True)
    assert other.conductor("leader") is True
    other.conductor("overrideLeader", False)
    assert other.conductor("leader") is False


def test_set_rollup_boost_mode(network: Network) -> None:
    other = wait_for_healthy_follower(network, wait_for_leader(network))
    assert other.boost("setExecutionMode", {"execution_mode": "dry_run"}) == {"execution_mode": "dry_run"}
    assert other.boost("getExecutionMode") == {"execution_mode": "dry_run"}
    assert other.boost("setExecutionMode", "enabled") == {"execution_mode": "enabled"}


def test_update_cluster_membership_and_remove_server(network: Network) -> None:
    leader = wait_for_leader(network)
    for each in network.sequencers:
        leader.conductor("addServerAsVoter", each.name, each.raft_addr, 0)  # already a voter, so this is a no-op
    assert leader.conductor("clusterMembership")["version"] == 1
    with pytest.raises(Rejected, match="transfer leadership first"):
        leader.conductor("removeServer", leader.name, 0)
    with pytest.raises(Rejected, match="another member has the address"):
        leader.conductor("addServerAsNonvoter", "newcomer", network.sequencers[0].raft_addr, 0)

    removed = wait_for_healthy_follower(network, leader)
    leader.conductor("removeServer", removed.name, 0)
    left = leader.conductor("clusterMembership")
    assert (len(left["servers"]), left["version"]) == (len(network.sequencers) - 1, 2)
    with pytest.raises(Rejected, match="configuration changed since 1"):
        leader.conductor("addServerAsVoter", removed.name, removed.raft_addr, 1)
    leader.conductor("addServerAsNonvoter", removed.name, removed.raft_addr, 2)
    servers = leader.conductor("clusterMembership")["servers"]
    assert [each["id"] for each in servers if each["suffrage"] == 1] == [removed.name]
    leader.conductor("addServerAsVoter", removed.name, removed.raft_addr, 3)
    wait_for_new_blocks(network)  # includes the re-added member
    assert len(removed.conductor("clusterMembership")["servers"]) == len(network.sequencers)
