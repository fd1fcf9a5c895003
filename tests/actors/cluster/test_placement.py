"""Placement puts groups on sequencer hosts, user-facing services on edge hosts, and nothing elsewhere."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flashblocks.actors.cluster.placement import (
    Host,
    Placement,
    PlacementError,
    place_components,
    port_slots,
    read_hosts,
)


def sequencers(*addresses: str) -> list[Host]:
    return [Host(address=address, sequencer=True) for address in addresses]


HEAD = Host(address="10.0.0.1", head=True)
SEQUENCER_HOSTS = sequencers(*(f"10.0.0.1{index}" for index in range(5)))
EDGE = Host(address="10.0.0.21", edge=True)


def place_on(hosts: list[Host], groups: int = 5) -> Placement:
    return place_components(hosts, groups=groups, proxies=2, rpc_nodes=1, ingresses=1)


def test_places_one_group_per_sequencer_host_and_services_on_edge() -> None:
    placed = place_on([HEAD, *SEQUENCER_HOSTS, EDGE])
    assert placed.groups == tuple(host.address for host in SEQUENCER_HOSTS)
    assert set(placed.proxies + placed.rpc_nodes + placed.ingresses + placed.keepers) == {EDGE.address}
    assert HEAD.address not in placed.hosts()
    assert placed.remarks == ()
    assert placed.inner == "127.0.0.1"


def test_packs_groups_evenly_and_warns_when_hosts_are_few() -> None:
    placed = place_on([HEAD, *SEQUENCER_HOSTS[:2], EDGE])
    assert Counter(placed.groups) == {"10.0.0.10": 3, "10.0.0.11": 2}
    (packed,) = placed.remarks
    assert "5 groups on 2 sequencer hosts (3 on 10.0.0.10, 2 on 10.0.0.11)" in packed


def test_services_use_least_loaded_sequencers_without_edge_host() -> None:
    placed = place_on(SEQUENCER_HOSTS[:3])
    assert placed.proxies == ("10.0.0.12", "10.0.0.11")
    assert placed.keeper_kind == "sequencer"
    assert any("no edge host" in remark for remark in placed.remarks)


def test_warns_when_head_runs_components() -> None:
    placed = place_on([Host(address="10.0.0.1", sequencer=True, edge=True, head=True)], groups=3)
    assert set(placed.hosts()) == {"10.0.0.1"}
    assert any("the Ray head 10.0.0.1" in remark for remark in placed.remarks)


def test_error_without_sequencer_host_explains_fix() -> None:
    with pytest.raises(PlacementError, match="flashblocks ray start"):
        place_on([HEAD, EDGE])


@given(hosts=st.integers(1, 12), groups=st.integers(1, 9))
def test_groups_are_spread_evenly(hosts: int, groups: int) -> None:
    placed = place_on(sequencers(*(f"10.0.0.{index}" for index in range(hosts))), groups=groups)
    load = Counter(placed.groups)
    assert len(load) == min(hosts, groups)
    assert max(load.values()) - min(load.values()) <= 1


def test_read_hosts_sorts_live_nodes_by_address() -> None:
    nodes = [
        {"Alive": True, "NodeManagerAddress": "10.0.0.10", "Resources": {"sequencer": 1.0, "CPU": 1.0}},
        {"Alive": True, "NodeManagerAddress": "10.0.0.9", "Resources": {"edge": 1.0}},
        {"Alive": False, "NodeManagerAddress": "10.0.0.8", "Resources": {}},
        {"Alive": True, "NodeManagerAddress": "10.0.0.1", "Resources": {"node:__internal_head__": 1.0}},
    ]
    head, edge, sequencer = read_hosts(nodes)
    assert (head.address, head.head, head.sequencer, head.edge) == ("10.0.0.1", True, False, False)
    assert (edge.address, edge.edge) == ("10.0.0.9", True)
    assert (sequencer.address, sequencer.sequencer) == ("10.0.0.10", True)


def test_replacing_host_keeps_other_placements() -> None:
    placed = place_on([HEAD, *SEQUENCER_HOSTS, EDGE])
    moved = placed.with_host_replaced("10.0.0.12", "10.0.0.99")
    assert moved.groups == ("10.0.0.10", "10.0.0.11", "10.0.0.99", "10.0.0.13", "10.0.0.14")
    assert moved.proxies == placed.proxies
    with pytest.raises(PlacementError, match="is not a host of this cluster"):
        placed.with_host_replaced("10.0.0.1", "10.0.0.99")
    with pytest.raises(PlacementError, match="already"):
        placed.with_host_replaced("10.0.0.12", "10.0.0.13")


def test_port_slots_count_from_zero_per_host() -> None:
    assert port_slots(("a", "b", "a", "a", "b")) == (0, 0, 1, 2, 1)
