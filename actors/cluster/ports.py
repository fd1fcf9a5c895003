"""Port numbers of every server in a cluster, and selection of a free block of ports.

The first cluster on a machine uses the standard OP Stack ports. Group g adds ``GROUP_STEP * g``, and each further
cluster adds its *offset* to all ports. No other module computes a component's ports.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection

import msgspec

from flashblocks.actors.cluster.jaeger import JaegerPorts
from flashblocks.actors.cluster.placement import Placement, port_slots

GROUP_STEP = 100
INSTANCE_STEP = 10
GROUPS_MAX = 9
PROXIES_MAX = 9
RPC_NODES_MAX = 9
INGRESSES_MAX = 9
OFFSET_STEP = 1000
OFFSET_MAX = 21_000  # a larger offset would reach Linux's ephemeral range (from 32768); see RAFT_PORT
CONTROLLER_PORT = 8070
PAGE_PORT = 8090
L1_PORT = 8500
BATCHER_PORT = 8501
RAFT_PORT = 5050  # upstream's 50050 is in the ephemeral range, where any outgoing connection may hold it


class NoFreePorts(Exception):
    """There is no offset at which all ports of the cluster are free."""


class GroupPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The ports of one sequencer group."""

    op_node_rpc: int
    op_node_p2p: int  # bound only by external op-nodes
    conductor_rpc: int
    conductor_ws: int
    conductor_raft: int
    rollup_boost_engine: int
    rollup_boost_debug: int
    rollup_boost_ws: int
    rollup_boost_metrics: int  # bound only in multi-host clusters
    builder_engine: int
    builder_rpc: int
    builder_ws: int
    fallback_el_engine: int
    fallback_el_rpc: int


class ClusterPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The ports of a cluster; each tuple is indexed by group or instance."""

    offset: int
    groups: tuple[GroupPorts, ...]
    rpc_nodes: tuple[int, ...]
    proxies: tuple[int, ...]
    ingresses: tuple[int, ...]
    page: int
    l1: int
    batcher: int
    jaeger: JaegerPorts | None = None

    def all_ports(self) -> tuple[int, ...]:
        """Return all ports of the cluster, in no particular order."""
        of_groups = [port for group in self.groups for port in msgspec.structs.astuple(group)]
        jaeger = () if self.jaeger is None else msgspec.structs.astuple(self.jaeger)
        return (*of_groups, *self.rpc_nodes, *self.proxies, *self.ingresses, self.page, self.l1, self.batcher, *jaeger)


def cluster_ports(*, groups: int, proxies: int, rpc_nodes: int, ingresses: int, offset: int = 0) -> ClusterPorts:
    """Return the ports of a single-machine cluster of the given size, each increased by *offset*."""
    return ClusterPorts(
        offset=offset,
        groups=tuple(_group_ports(offset + GROUP_STEP * index) for index in range(groups)),
        rpc_nodes=tuple(8545 + offset + INSTANCE_STEP * index for index in range(rpc_nodes)),
        proxies=tuple(8550 + offset + INSTANCE_STEP * index for index in range(proxies)),
        ingresses=tuple(8080 + offset - index for index in range(ingresses)),
        page=PAGE_PORT + offset,
        l1=L1_PORT + offset,
        batcher=BATCHER_PORT + offset,
    )


def placed_ports(placement: Placement, offset: int = 0) -> ClusterPorts:
    """Return the ports of a multi-host cluster. The k-th group or instance on each host uses the k-th ports."""
    return ClusterPorts(
        offset=offset,
        groups=tuple(_group_ports(offset + GROUP_STEP * slot) for slot in port_slots(placement.groups)),
        rpc_nodes=tuple(8545 + offset + INSTANCE_STEP * slot for slot in port_slots(placement.rpc_nodes)),
        proxies=tuple(8550 + offset + INSTANCE_STEP * slot for slot in port_slots(placement.proxies)),
        ingresses=tuple(8080 + offset - slot for slot in port_slots(placement.ingresses)),
        page=PAGE_PORT + offset,
        l1=L1_PORT + offset,
        batcher=BATCHER_PORT + offset,
    )


def _group_ports(shift: int) -> GroupPorts:
    return GroupPorts(
        op_node_rpc=9545 + shift,
        op_node_p2p=9222 + shift,
        conductor_rpc=8547 + shift,
        conductor_ws=8546 + shift,
        conductor_raft=RAFT_PORT + shift,
        rollup_boost_engine=8081 + shift,
        rollup_boost_debug=5555 + shift,
        rollup_boost_ws=1112 + shift,
        rollup_boost_metrics=7300 + shift,
        builder_engine=8552 + shift,
        builder_rpc=8543 + shift,
        builder_ws=1111 + shift,
        fallback_el_engine=8551 + shift,
        fallback_el_rpc=8544 + shift,
    )


def choose_ports(
    *,
    groups: int,
    proxies: int,
    rpc_nodes: int,
    ingresses: int,
    standard_first: bool,
    reserved: Collection[int],
    is_free: Callable[[int], bool],
) -> ClusterPorts:
    """Return the first block of ports that is entirely free.

    Args:
        standard_first: Whether to try the standard ports (offset 0). Named clusters leave them to the default one.
        reserved: Ports reserved by other clusters, which may not have bound them yet.
        is_free: Returns whether a port can be bound.

    Raises:
        NoFreePorts: If no block is free.
    """
    for offset in range(0 if standard_first else OFFSET_STEP, OFFSET_MAX + 1, OFFSET_STEP):
        ports = cluster_ports(groups=groups, proxies=proxies, rpc_nodes=rpc_nodes, ingresses=ingresses, offset=offset)
        if all(port not in reserved and is_free(port) for port in ports.all_ports()):
            return ports
    raise NoFreePorts(f"no free block of ports up to offset {OFFSET_MAX}")


def can_listen(host: str, port: int) -> bool:
    """Return whether a server could bind *host*:*port* now, by trying to bind it."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError:
        return False
    return True
