"""The component plan lists each component once, and every address in it is served by a component."""

import re
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import (
    ClusterOptions,
    ComponentPlan,
    OptionsError,
    build_plan,
    count_needed_for_first_block,
)
from flashblocks.actors.cluster.ports import cluster_ports, placed_ports

DATA_DIR = Path("/data")


def local_plan(**changes: int) -> list[ComponentPlan]:
    options = ClusterOptions(**changes)
    ports = cluster_ports(
        groups=options.groups, proxies=options.proxies, rpc_nodes=options.rpc_nodes, ingresses=options.ingresses
    )
    return build_plan(options, ports, DATA_DIR)


def find(plan: list[ComponentPlan], actor_name: str) -> ComponentPlan:
    return next(each for each in plan if each.actor_name == actor_name)


def test_default_cluster_has_thirty_unique_components() -> None:
    plan = local_plan()
    names = [each.actor_name for each in plan]
    assert len(names) == len(set(names)) == 30
    assert sum(each.component == "conductor" for each in plan) == 5
    assert {each.instance for each in plan} == {f"sequencer-{i}" for i in range(5)} | {
        "proxy-0",
        "proxy-1",
        "rpc-0",
        "ingress-0",
        "page-0",
    }


def test_components_for_first_flashblock_come_first() -> None:
    plan = local_plan()
    first = [each.actor_name for each in plan[: count_needed_for_first_block(plan)]]
    assert len(first) == 12
    assert [name for name in first if name.endswith("conductor")] == [f"sequencer-{i}/conductor" for i in range(5)]
    assert {
        "sequencer-1/op-node",
        "sequencer-0/op-node",
        "sequencer-0/builder",
        "sequencer-0/rollup-boost",
        "sequencer-0/fallback-el",
    } <= set(first)
    assert {"proxy-0/websocket-proxy", "sequencer-1/op-node"} <= set(first)


@pytest.mark.parametrize("groups", [1, 3, 5, 9])
def test_every_url_in_the_settings_is_served_by_some_component(groups: int) -> None:
    plan = local_plan(groups=groups, rpc_nodes=2, ingresses=2)
    served = {
        int(value) for each in plan for key, value in each.settings.items() if key == "port" or key.endswith("_port")
    }
    named = {int(port) for each in plan for port in re.findall(r"127\.0\.0\.1:(\d+)", repr(each.settings))}
    assert named <= served
    assert {int(port) for each in plan for port in re.findall(r":(\d+)", repr(each.addresses))} <= served


def test_no_two_components_listen_on_one_port_or_share_a_directory() -> None:
    plan = local_plan(groups=9, proxies=9, rpc_nodes=9, ingresses=9)
    served = [value for each in plan for key, value in each.settings.items() if key == "port" or key.endswith("_port")]
    assert len(served) == len(set(served))
    directories = [each.settings["data_dir"] for each in plan]
    assert len(directories) == len(set(directories))


def test_group_uses_own_members_and_backfills_from_other_groups() -> None:
    op_node = find(local_plan(), "sequencer-1/op-node").settings
    assert op_node["engine_url"] == "http://127.0.0.1:8181"
    assert op_node["conductor_url"] == "http://127.0.0.1:8647"
    assert "http://127.0.0.1:8644" not in op_node["peer_urls"]
    assert "http://127.0.0.1:8544" in op_node["peer_urls"]
    assert len(op_node["peer_urls"]) == 8


def test_execution_clients_of_a_single_group_recover_from_each_other() -> None:
    plan = local_plan(groups=1)
    builder, fallback_el = (find(plan, f"sequencer-0/{name}") for name in ("builder", "fallback-el"))
    assert builder.settings["peer_urls"] == [fallback_el.addresses.rpc]
    assert fallback_el.settings["peer_urls"] == [builder.addresses.rpc]
    assert find(plan, "sequencer-0/op-node").settings["peer_urls"] == [builder.addresses.rpc]
    assert find(plan, "sequencer-0/conductor").settings["peer_execution_urls"] == [builder.addresses.rpc]


def test_every_conductor_names_the_same_raft_members() -> None:
    conductors = [each for each in local_plan() if each.component == "conductor"]
    members = conductors[0].settings["raft_peers"]
    assert members["sequencer-4"] == "127.0.0.1:5450"
    assert all(each.settings["raft_peers"] == members for each in conductors)
    assert all(members[each.instance] == f"127.0.0.1:{each.settings['raft_port']}" for each in conductors)


def test_proxies_subscribe_to_every_conductor() -> None:
    proxy = find(local_plan(groups=3), "proxy-1/websocket-proxy")
    assert proxy.settings["upstream_ws"] == [f"ws://127.0.0.1:{8546 + 100 * g}/ws" for g in range(3)]
    assert proxy.addresses.ws == "ws://127.0.0.1:8560/ws"


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"groups": 0}, "--groups 0"),
        ({"groups": 10}, "between 1 and 9"),
        ({"name": "No Spaces"}, "--name"),
        ({"name": "x" * 17}, "--name"),
        ({"flashblock_time_ms": 2001}, "--flashblock-time 2001"),
        ({"rpc_nodes": 1, "ingresses": 0}, "--ingresses 0"),
        ({"log_level": "loud"}, "--log-level loud"),
    ],
)
def test_rejects_out_of_range_option_by_flag_name(changes: dict[str, int], text: str) -> None:
    with pytest.raises(OptionsError, match=text):
        ClusterOptions(**changes).check()


def test_the_defaults_are_within_their_ranges() -> None:
    ClusterOptions().check()


HOSTS = [
    Host(address="10.0.0.1", head=True),
    *(Host(address=f"10.0.0.1{index}", sequencer=True) for index in range(5)),
    Host(address="10.0.0.21", edge=True),
]


def placed_plan(hosts: list[Host], groups: int = 5) -> list[ComponentPlan]:
    placement = place_components(hosts, groups=groups, proxies=2, rpc_nodes=1, ingresses=1)
    return build_plan(ClusterOptions(groups=groups), placed_ports(placement), DATA_DIR, placement)


def test_multi_host_groups_use_standard_ports() -> None:
    plan = placed_plan(HOSTS)
    conductors = [each for each in plan if each.component == "conductor"]
    assert [each.host for each in conductors] == [f"10.0.0.1{index}" for index in range(5)]
    assert conductors[0].settings["raft_peers"] == {f"sequencer-{i}": f"10.0.0.1{i}:5050" for i in range(5)}
    assert all(each.settings["host"] == each.host for each in conductors)
    assert find(plan, "proxy-1/websocket-proxy").settings["upstream_ws"][4] == "ws://10.0.0.14:8546/ws"
    assert find(plan, "rpc-0/rpc-node").addresses.by_server() == {
        "http": "http://10.0.0.21:8545",
        "ws": "ws://10.0.0.21:8545",
    }


def test_group_internal_servers_bind_to_loopback() -> None:
    plan = placed_plan(HOSTS)
    for group in range(5):
        boost = find(plan, f"sequencer-{group}/rollup-boost")
        assert boost.settings["host"] == "127.0.0.1"
        assert boost.addresses.metrics == f"http://10.0.0.1{group}:7300"
        for component in ("builder", "fallback-el"):
            client = find(plan, f"sequencer-{group}/{component}")
            assert client.settings["engine_host"] == "127.0.0.1"
            assert client.addresses.rpc.startswith(f"http://10.0.0.1{group}:")


def test_loopback_urls_refer_only_to_own_group() -> None:
    for plan in (placed_plan(HOSTS), placed_plan(HOSTS[1:3])):
        for each in plan:
            for port in re.findall(r"127\.0\.0\.1:(\d+)", repr(each.settings)):
                servers = [
                    other.instance
                    for other in plan
                    if other.host == each.host and f"//127.0.0.1:{port}" in repr(other.addresses)
                ]
                assert servers == [each.instance], f"{each.actor_name} and port {port}"


@pytest.mark.parametrize("hosts", [1, 2, 5])
def test_no_two_components_of_one_host_share_a_port(hosts: int) -> None:
    plan = placed_plan(HOSTS[1 : 1 + hosts], groups=5)
    taken = [
        (each.host, value)
        for each in plan
        for key, value in each.settings.items()
        if key == "port" or key.endswith("_port")
    ]
    assert len(taken) == len(set(taken))


def test_host_option_exposes_only_user_facing_components() -> None:
    options = ClusterOptions(host="0.0.0.0", trusted_proxy_addresses=("10.0.0.0/8",))
    ports = cluster_ports(groups=5, proxies=2, rpc_nodes=1, ingresses=1)
    plan = build_plan(options, ports, DATA_DIR)
    opened = {each.component for each in plan if each.settings["host"] != "127.0.0.1"}
    assert opened == {"websocket-proxy", "rpc-node", "ingress"}
    assert "0.0.0.0:" not in repr(plan), "a wildcard address cannot be connected to"
    trusted = [each.settings["trusted_proxy_addresses"] for each in plan if each.component in opened]
    assert trusted == [["10.0.0.0/8", "127.0.0.1", "::1"]] * 3 + [["10.0.0.0/8", "local"]]


def plan_with(**options: Any) -> list[ComponentPlan]:
    return build_plan(ClusterOptions(**options), cluster_ports(groups=5, proxies=2, rpc_nodes=1, ingresses=1), DATA_DIR)


def test_host_option_leaves_l1_and_batcher_on_loopback() -> None:
    plan = plan_with(host="0.0.0.0", seats={"op-node": ["op-node"], "batcher": ["op-batcher"]})
    assert [each.settings["host"] for each in plan if each.component in ("l1", "batcher")] == ["127.0.0.1"] * 2


def test_trusted_proxy_is_excluded_wherever_there_are_operators() -> None:
    plan = plan_with(trusted_proxy_addresses=("127.0.0.1",))
    excluding = {each.component for each in plan if "!127.0.0.1" in each.settings.get("operator_addresses", ())}
    assert excluding == {"op-node", "conductor", "rollup-boost", "builder", "fallback-el", "page"}


def test_external_binary_cannot_share_the_address_of_a_trusted_proxy() -> None:
    seats = {"op-node": ["op-node"]}
    assert plan_with(trusted_proxy_addresses=("127.0.0.2",), seats=seats)
    with pytest.raises(OptionsError, match="an address of its own"):
        plan_with(trusted_proxy_addresses=("127.0.0.1",), seats=seats)


@pytest.mark.parametrize(
    ("host", "access", "has_methods", "unlock"),
    [
        ("127.0.0.1", "local", True, "loopback"),
        ("127.0.0.1", "off", False, "never"),
        ("0.0.0.0", "local", False, "loopback"),
        ("0.0.0.0", "open", True, "always"),
    ],
)
def test_development_access(host: str, access: str, has_methods: bool, unlock: str) -> None:
    (node,) = (each.settings for each in plan_with(host=host, dev_access=access) if each.component == "rpc-node")
    assert ("op_node_urls" in node, node["unlock_accounts"]) == (has_methods, unlock)
    assert node["operator_addresses"] == (["*"] if access == "open" else [])


def test_one_fallback_el_per_machine_serves_cross_checks() -> None:
    fallback_els = [each for each in local_plan() if each.component == "fallback-el"]
    assert [each.settings.get("second_opinions", True) for each in fallback_els] == [True, False, False, False, False]
