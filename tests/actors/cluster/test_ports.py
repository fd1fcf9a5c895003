"""Port assignment: standard ports, no conflicts in the largest cluster, and selection of a free block."""

import pytest

from flashblocks.actors.cluster.ports import (
    GROUPS_MAX,
    INGRESSES_MAX,
    OFFSET_MAX,
    OFFSET_STEP,
    PROXIES_MAX,
    RPC_NODES_MAX,
    ClusterPorts,
    NoFreePorts,
    choose_ports,
    cluster_ports,
    largest_cluster_ports,
)


def test_group_zero_uses_standard_ports() -> None:
    ports = cluster_ports(groups=2, proxies=2, rpc_nodes=2, ingresses=2)
    first, second = ports.groups
    assert (first.op_node_rpc, first.conductor_rpc, first.conductor_ws, first.conductor_raft) == (
        9545,
        8547,
        8546,
        5050,
    )
    assert (first.rollup_boost_engine, first.rollup_boost_debug, first.rollup_boost_ws) == (8081, 5555, 1112)
    assert (first.builder_engine, first.builder_rpc, first.builder_ws) == (8552, 8543, 1111)
    assert (first.fallback_el_engine, first.fallback_el_rpc) == (8551, 8544)
    assert second.op_node_rpc == 9645
    assert ports.rpc_nodes == (8545, 8555)
    assert ports.proxies == (8550, 8560)
    assert ports.ingresses == (8080, 8079)


@pytest.mark.parametrize("offset", range(0, OFFSET_MAX + 1, OFFSET_STEP))
def test_largest_cluster_has_unique_ports_in_range(offset: int) -> None:
    every = cluster_ports(
        groups=GROUPS_MAX, proxies=PROXIES_MAX, rpc_nodes=RPC_NODES_MAX, ingresses=INGRESSES_MAX, offset=offset
    ).all_ports()
    assert len(every) == len(set(every))
    assert min(every) > 1023
    assert max(every) < 32768, "in the ephemeral range an outgoing connection may already hold the port"


def choose(*, standard_first=True, reserved=frozenset(), busy=frozenset(), rpc_port=0, rpc_nodes=1) -> ClusterPorts:
    return choose_ports(
        groups=5,
        proxies=2,
        rpc_nodes=rpc_nodes,
        ingresses=1,
        standard_first=standard_first,
        reserved=reserved,
        is_free=lambda port: port not in busy,
        rpc_port=rpc_port,
    )


def test_chooses_standard_ports_when_free() -> None:
    assert choose().offset == 0


def test_named_clusters_leave_every_standard_port_free_at_any_size() -> None:
    reserved = set()
    for _ in range(8):
        offset = choose(standard_first=False, reserved=reserved).offset
        reserved |= set(largest_cluster_ports(offset).all_ports())
    assert reserved.isdisjoint(largest_cluster_ports().all_ports())
    assert choose(reserved=reserved).offset == 0


def test_busy_rpc_port_moves_the_whole_block() -> None:
    ports = choose(busy={8545})
    assert (ports.offset, ports.rpc_nodes) == (OFFSET_STEP, (9545,))


def test_rpc_keeps_its_port_when_another_standard_port_is_busy() -> None:
    ports = choose(busy={8080})
    assert (ports.offset, ports.rpc_nodes) == (OFFSET_STEP, (8545,))


@pytest.mark.parametrize("standard_first", [True, False])
def test_chosen_rpc_port_is_used_or_refused(standard_first) -> None:
    assert choose(standard_first=standard_first, rpc_port=9000, rpc_nodes=2, busy={8545}).rpc_nodes == (9000, 9010)
    with pytest.raises(NoFreePorts, match="--port 9000: port 9010 is in use"):
        choose(standard_first=standard_first, rpc_port=9000, rpc_nodes=2, busy={9010})


def test_other_servers_make_way_for_a_chosen_rpc_port() -> None:
    ports = choose(rpc_port=8080)
    assert (ports.rpc_nodes, ports.ingresses) == ((8080,), (9080,))


def test_skips_ports_reserved_by_another_cluster() -> None:
    first = choose()
    second = choose(reserved=frozenset(first.all_ports()))
    assert not set(first.all_ports()) & set(second.all_ports())


def test_raises_when_no_port_block_is_free() -> None:
    with pytest.raises(NoFreePorts, match="no free block"):
        choose_ports(
            groups=1, proxies=1, rpc_nodes=1, ingresses=1, standard_first=True, reserved=(), is_free=lambda port: False
        )
