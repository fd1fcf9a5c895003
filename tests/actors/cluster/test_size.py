"""The plan of a scaled cluster, the stored size, and the settings from which running components learn."""

from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import Host, PlacementError, place_components, resize_placement
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.size import (
    SIZE_FILE,
    ClusterSize,
    encode_size,
    read_stored_size,
    resized_options,
    with_stored_size,
)

THREE = ClusterOptions(groups=3, rewindable=True)
UPDATED_WHILE_RUNNING = {
    "conductor": {"raft_peers", "raft_joining_peers", "peer_urls", "peer_execution_urls"},
    "op-node": {"peer_urls", "peer_op_node_urls"},
    "builder": {"peer_urls"},
    "fallback-el": {"peer_urls"},
    "websocket-proxy": {"upstream_ws"},
    "ingress": {"target_urls", "execution_urls", "stream_urls"},
    "rpc-node": {
        "stream_urls",
        "execution_urls",
        "op_node_urls",
        "rewind_op_node_urls",
        "conductor_urls",
    },
}
"""The settings that each component's `update_addresses` applies."""


def size(groups: int, proxies: int = 2, rpc_nodes: int = 1, joining: int = 0) -> ClusterSize:
    return ClusterSize(groups=groups, proxies=proxies, rpc_nodes=rpc_nodes, joining_groups=joining)


def settings_of(options: ClusterOptions) -> dict[str, dict]:
    return {each.actor_name: each.settings for each in build_plan(options, cluster_ports(**options.counts), Path("/d"))}


def test_scaling_changes_only_the_settings_that_running_components_apply():
    after = settings_of(resized_options(THREE, size(5, proxies=3, rpc_nodes=2)))
    changed: dict[str, set[str]] = {}
    for name, settings in settings_of(THREE).items():
        if keys := {key for key, value in after[name].items() if value != settings.get(key)}:
            changed.setdefault(name.partition("/")[2], set()).update(keys)
    assert changed == UPDATED_WHILE_RUNNING


def test_joining_group_is_a_configured_voter_only_to_itself():
    settings = settings_of(resized_options(THREE, size(5, joining=2)))
    old, new = (settings[f"sequencer-{index}/conductor"] for index in (0, 4))
    assert [name[-1] for name in old["raft_peers"]] == ["0", "1", "2"]
    assert [name[-1] for name in old["raft_joining_peers"]] == ["3", "4"]
    assert [name[-1] for name in new["raft_peers"]] == ["0", "1", "2", "4"]


@pytest.mark.parametrize(
    ("options", "wanted", "text"),
    [
        (THREE, size(0), "--groups 0: must be between 1 and 9"),
        (THREE, size(3, proxies=10), "--proxies 10: must be between 1 and 9"),
        (ClusterOptions(seats={"conductor": ["op-conductor"]}), size(3), "the external conductor"),
        (ClusterOptions(seats={"builder": ["4=op-rbuilder"]}), size(3), "--builder 4=op-rbuilder"),
    ],
)
def test_impossible_size_is_refused(options, wanted, text):
    with pytest.raises(ClusterError, match=text):
        resized_options(options, wanted)


def test_first_rpc_node_brings_an_ingress():
    assert resized_options(ClusterOptions(rpc_nodes=0, ingresses=0), size(5)).ingresses == 1


def test_up_takes_the_stored_size(tmp_path):
    assert read_stored_size(tmp_path) is None
    scaled = resized_options(THREE, size(5, rpc_nodes=2, joining=1))
    (tmp_path / SIZE_FILE).write_bytes(encode_size(scaled))
    assert with_stored_size(THREE, read_stored_size(tmp_path)) == scaled
    (tmp_path / SIZE_FILE).write_bytes(b"{")
    with pytest.raises(OptionsError, match="is damaged"):
        read_stored_size(tmp_path)


def test_new_instances_go_to_the_least_used_hosts_and_nothing_moves():
    hosts = [Host(address=f"10.0.0.{last}", sequencer=True) for last in (2, 3, 4)] + [Host(address="e1", edge=True)]
    before = place_components(hosts, **THREE.counts)
    hosts = [Host(address="10.0.0.1", sequencer=True), *hosts, Host(address="e2", edge=True)]
    after = resize_placement(before, hosts, groups=4, proxies=3, rpc_nodes=1, ingresses=1)
    assert after.groups == (*before.groups, "10.0.0.1")
    assert (after.proxies, after.keepers) == (("e1", "e1", "e2"), ("e1", "e2"))
    assert resize_placement(after, hosts, **THREE.counts) == msgspec.structs.replace(before, keepers=after.keepers)
    with pytest.raises(PlacementError, match="no live host has the role 'sequencer'"):
        resize_placement(before, hosts[-1:], groups=4, proxies=2, rpc_nodes=1, ingresses=1)
