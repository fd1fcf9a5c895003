"""Port numbers of every server in a cluster, and selection of a free block of ports.

The first cluster on a machine uses the standard OP Stack ports. Group g adds ``GROUP_STEP * g``, and each further
cluster adds its *offset* to all ports. The rpc-nodes count from an *rpc_port* of their own, if one is given.
No other module computes a component's ports.
"""

import socket
from collections.abc import Callable, Collection

import msgspec

from flashblocks.actors.cluster.jaeger import OTLP_PORT, UI_PORT, JaegerPorts
from flashblocks.actors.cluster.placement import Placement, port_slots

GROUP_STEP = 100
INSTANCE_STEP = 10
GROUPS_MAX = 9
PROXIES_MAX = 9
RPC_NODES_MAX = 9
INGRESSES_MAX = 9
OFFSET_STEP = 1000
OFFSET_MAX = 21_000  # a larger offset would reach Linux's ephemeral range (from 32768); see RAFT_PORT
RPC_PORT = 8545
RPC_PORT_MAX = 65_535 - INSTANCE_STEP * (RPC_NODES_MAX - 1)
CONTROLLER_PORT = 8070
PAGE_PORT = 8090
L1_PORT = 8500
BATCHER_PORT = 8501
RAFT_PORT = 5050  # upstream's 50050 is in the ephemeral range, where any outgoing connection may hold it


class NoFreePorts(Exception):
    """A port that the user chose is not free, or there is no offset at which all the others are."""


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
    rpc_port: int = 0
    jaeger: JaegerPorts | None = None

    def all_ports(self) -> tuple[int, ...]:
        """Return all ports of the cluster, in no particular order."""
        of_groups = [port for group in self.groups for port in msgspec.structs.astuple(group)]
        jaeger = () if self.jaeger is None else msgspec.structs.astuple(self.jaeger)
        return (*of_groups, *self.rpc_nodes, *self.proxies, *self.ingresses, self.page, self.l1, self.batcher, *jaeger)

    def used_twice(self) -> list[int]:
        """Return the ports that a chosen `rpc_port` gives to an rpc-node although another server has them."""
        return [port for port in self.rpc_nodes if self.all_ports().count(port) > 1]


def cluster_ports(
    *, groups: int, proxies: int, rpc_nodes: int, ingresses: int, offset: int = 0, rpc_port: int = 0
) -> ClusterPorts:
    """Return the ports of a single-machine cluster of the given size, each increased by *offset*."""
    return ClusterPorts(
        offset=offset,
        groups=tuple(_group_ports(offset + GROUP_STEP * index) for index in range(groups)),
        rpc_port=rpc_port,
        rpc_nodes=tuple((rpc_port or RPC_PORT + offset) + INSTANCE_STEP * index for index in range(rpc_nodes)),
        proxies=tuple(8550 + offset + INSTANCE_STEP * index for index in range(proxies)),
        ingresses=tuple(8080 + offset - index for index in range(ingresses)),
        page=PAGE_PORT + offset,
        l1=L1_PORT + offset,
        batcher=BATCHER_PORT + offset,
    )


def placed_ports(placement: Placement, offset: int = 0, rpc_port: int = 0) -> ClusterPorts:
    """Return the ports of a multi-host cluster. The k-th group or instance on each host uses the k-th ports."""
    return ClusterPorts(
        offset=offset,
        groups=tuple(_group_ports(offset + GROUP_STEP * slot) for slot in port_slots(placement.groups)),
        rpc_port=rpc_port,
        rpc_nodes=tuple(
            (rpc_port or RPC_PORT + offset) + INSTANCE_STEP * slot for slot in port_slots(placement.rpc_nodes)
        ),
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


def standard_ports() -> frozenset[int]:
    """Return every port that the default cluster may use, at any size."""
    return frozenset((*largest_cluster_ports().all_ports(), UI_PORT, OTLP_PORT))


def largest_cluster_ports(offset: int = 0, rpc_port: int = 0) -> ClusterPorts:
    """Return the ports of a single-machine cluster with the most groups and instances."""
    counts = {"groups": GROUPS_MAX, "proxies": PROXIES_MAX, "rpc_nodes": RPC_NODES_MAX, "ingresses": INGRESSES_MAX}
    return cluster_ports(**counts, offset=offset, rpc_port=rpc_port)


def choose_ports(
    *,
    groups: int,
    proxies: int,
    rpc_nodes: int,
    ingresses: int,
    standard_first: bool,
    reserved: Collection[int],
    is_free: Callable[[int], bool],
    rpc_port: int = 0,
) -> ClusterPorts:
    """Return the first block of ports that is entirely free.

    Args:
        standard_first: Whether to try the standard ports, of which the RPC's stays even if the others move. Named
            clusters leave all of them to the default one, however either is scaled.
        reserved: Ports reserved by other clusters, which may not have bound them yet.
        is_free: Returns whether a port can be bound.
        rpc_port: The RPC port that the user chose, or 0.

    Raises:
        NoFreePorts: If *rpc_port* or no block is free.
    """
    counts = {"groups": groups, "proxies": proxies, "rpc_nodes": rpc_nodes, "ingresses": ingresses}

    def busy(ports: Collection[int]) -> list[int]:
        return [port for port in ports if port in reserved or not is_free(port)]

    if taken := busy(cluster_ports(**counts, rpc_port=rpc_port).rpc_nodes):
        if rpc_port:
            raise NoFreePorts(
                f"--port {rpc_port}: port {taken[0]} is in use, or needs privileges; stop the program that has it, "
                "or choose another port"
            )
    elif standard_first:
        rpc_port = rpc_port or RPC_PORT
    excluded = frozenset() if standard_first else standard_ports()
    for offset in range(0, OFFSET_MAX + 1, OFFSET_STEP):
        ports = cluster_ports(**counts, offset=offset, rpc_port=rpc_port)
        is_usable = not ports.used_twice() and excluded.isdisjoint(largest_cluster_ports(offset).all_ports())
        if is_usable and not busy(ports.all_ports()):
            return ports
    raise NoFreePorts(f"no free block of ports up to offset {OFFSET_MAX}")


def can_listen(host: str, port: int) -> bool:
    """Return whether a server could bind *host*:*port* now, by trying to bind it."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # `::` needs the IPv4 port too
            probe.bind((host, port))
    except OSError:
        return False
    return True
