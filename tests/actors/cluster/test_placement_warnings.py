"""The warnings compare a placement with the hosts that exist now, and their commands lead to a better one."""

import re

import msgspec
import pytest

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.placement_warnings import describe_placement, describe_unused_hosts
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.size import ClusterSize
from flashblocks.actors.hosts.endpoints import describe_hosts
from tests.actors.hosts.example_spec import cluster_spec


def hosts_of(names: str) -> list[Host]:
    """Return a sequencer host for each lower-case letter, and an edge host for each capital."""
    return [Host(address=name, sequencer=name.islower(), edge=name.isupper()) for name in sorted(set(names))]


def spec_of(groups: str, edges: str = "XY", **changes):
    options = ClusterOptions(groups=len(groups), rpc_nodes=2, **changes)
    placement = place_components(hosts_of(groups + edges), **options.counts)
    return cluster_spec(options=options, placement=msgspec.structs.replace(placement, groups=tuple(groups)))


def warnings(spec, lost: str = "", unused: str = "", **keywords) -> list[str]:
    alive = {*spec.placement.hosts()} - {*lost}
    ray_hosts = hosts_of("".join(alive) + unused)
    endpoints = describe_hosts(spec, spec.plan(), pids={}, restarts={}, chain={}, alive=alive, ray_hosts=ray_hosts)
    return [line.removeprefix("WARNING: ") for line in describe_placement(endpoints, **keywords)]


@pytest.mark.parametrize(
    ("groups", "circumstances", "fatal"),
    [
        ("abc", {}, None),
        ("abcab", {}, None),
        ("abcde", {"lost": "e"}, None),
        ("a", {}, "a"),
        ("aaa", {}, "a"),
        ("ab", {}, "a or b"),
        ("ababa", {}, "a"),
        ("abc", {"lost": "c"}, "a or b"),
        ("abcab", {"lost": "c"}, "a or b"),
        ("abcad", {"silent": ["sequencer-4/conductor"]}, "a"),
        ("abcad", {"voters": ["sequencer-0", "sequencer-1", "sequencer-3"]}, "a"),
        ("abc", {"voters": ["sequencer-0", "sequencer-1", "sequencer-2", "gone"]}, "a or b or c"),
        ("abc", {"lost": "bc"}, None),  # the chain has halted already
    ],
)
def test_names_each_host_whose_loss_would_cost_the_quorum(groups: str, circumstances: dict, fatal: str | None) -> None:
    found = [line.partition(" alone would lose the quorum")[0] for line in warnings(spec_of(groups), **circumstances)]
    assert found == ([f"losing {fatal}"] if fatal else [])


def test_names_the_last_host_of_a_service() -> None:
    rpc, stream = warnings(spec_of("abc"), lost="X")
    assert rpc.startswith("losing Y would end all RPC")
    assert stream.startswith("losing Y would end the stream")
    assert warnings(spec_of("abc"), silent=["rpc-0/rpc-node"]) == [rpc]
    (l1,) = warnings(spec_of("abc", seats={"op-node": ["op-node"]}))
    assert l1.startswith("losing X would end the simulated L1")


@pytest.mark.parametrize(
    ("groups", "unused", "kept", "spread"),
    [("aaa", "bc", 1, "abc"), ("ababa", "c", 4, "ababc"), ("abcab", "de", 3, "abcde"), ("aaabc", "", 2, "aabcb")],
)
def test_commands_spread_the_groups_and_move_as_few_as_possible(groups, unused, kept, spread) -> None:
    spec = spec_of(groups, name="x")
    hosts = hosts_of(groups + unused + "XY")
    (advice,) = describe_unused_hosts(spec.options, spec.placement, hosts)
    assert ", ".join(unused) in advice
    counts = [int(count) for count in re.findall(r"flashblocks scale --groups (\d) --name x", advice)]
    assert counts == [kept, len(groups)]
    for count in counts:
        spec = spec.with_size(ClusterSize(groups=count, proxies=2, rpc_nodes=2), hosts)
    assert spec.placement.groups == tuple(spread)
    assert warnings(spec) == []


def test_groups_that_cannot_be_scaled_are_moved_between_down_and_up() -> None:
    advice = warnings(spec_of("aaa", seats={"conductor": ["op-conductor"]}), unused="bc")[-1]
    assert "`flashblocks down`, move sequencer-1/ from a to b, sequencer-2/ from a to c" in advice


def test_spare_host_is_named_only_once_a_host_of_its_role_is_lost() -> None:
    assert warnings(spec_of("abc"), unused="dZ") == []
    assert warnings(spec_of("abc"), lost="b", unused="dZ")[-1].endswith("run: flashblocks replace-host b d")
    assert warnings(spec_of("abc"), lost="X", unused="dZ")[-1].endswith("run: flashblocks replace-host X Z")


@pytest.mark.parametrize("edges", ["", "X"])
def test_commands_give_a_late_edge_host_both_services(edges: str) -> None:
    spec = spec_of("abc", edges)
    hosts = hosts_of(f"abc{edges}Y")
    assert describe_unused_hosts(spec.options, spec.placement, hosts) == [
        "no rpc-node runs on Y; to add one there, run: flashblocks scale --rpc-nodes 3",
        "no websocket-proxy runs on Y; to add one there, run: flashblocks scale --proxies 3",
    ]
    spec = spec.with_size(ClusterSize(groups=3, proxies=3, rpc_nodes=3), hosts)
    assert spec.placement.rpc_nodes[-1] == spec.placement.proxies[-1] == "Y"
    assert warnings(spec) == []
