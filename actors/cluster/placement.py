"""Assigns components to hosts: one group per sequencer host, user-facing services on edge hosts.

Placement is a pure function of the hosts and the options. A host declares its role with the Ray custom resources
``sequencer`` and ``edge``. A host with neither (usually the Ray head) runs no components. Groups are spread over hosts,
and the members of a group stay together. With fewer hosts than groups, the groups are packed evenly and
`placement_warnings` describes the consequences.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from flashblocks.wire.host_port import WILDCARDS

SEQUENCER = "sequencer"
EDGE = "edge"
EDGE_HOSTS = "edge_hosts"
"""The resource with which an edge host says how many edge hosts to expect, if there are several."""
NODE_PREFIX = "node:"
HEAD_RESOURCE = "node:__internal_head__"
LOOPBACK = "127.0.0.1"


class PlacementError(ValueError):
    """The hosts cannot run the cluster. The message says what is missing and how to provide it."""


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A live node of the Ray cluster."""

    address: str
    sequencer: bool = False
    edge: bool = False
    head: bool = False
    edge_hosts: int = 1

    @property
    def sort_key(self) -> tuple[int, str]:
        """Sort key that orders IP addresses numerically, so that .9 comes before .10."""
        try:
            return int(ipaddress.ip_address(self.address)), self.address
        except ValueError:
            return 0, self.address


class Placement(msgspec.Struct, frozen=True, kw_only=True):
    """The host address of every group and instance, by index, with warnings for the operator."""

    groups: tuple[str, ...]
    proxies: tuple[str, ...]
    rpc_nodes: tuple[str, ...]
    ingresses: tuple[str, ...]
    keepers: tuple[str, ...] = ()
    """The hosts on which the controller may run. All have the role `keeper_kind`."""
    keeper_kind: str = EDGE
    inner: str = LOOPBACK
    """The bind address of servers that only members of the same group connect to."""
    remarks: tuple[str, ...] = ()

    def hosts(self) -> tuple[str, ...]:
        """Return the distinct hosts that the cluster uses, sequencer hosts first."""
        return tuple(dict.fromkeys((*self.groups, *self.proxies, *self.rpc_nodes, *self.ingresses, *self.keepers)))

    def with_host_replaced(self, old: str, new: str) -> Placement:
        """Return this placement with host *old* replaced by *new*.

        Raises:
            PlacementError: If *old* is not in the cluster, or *new* already is.
        """
        if old not in self.hosts():
            raise PlacementError(f"{old} is not a host of this cluster; its hosts are: {', '.join(self.hosts())}")
        if new in self.hosts():
            raise PlacementError(f"{new} is already a host of this cluster")

        def move(addresses: tuple[str, ...]) -> tuple[str, ...]:
            return tuple(new if address == old else address for address in addresses)

        return msgspec.structs.replace(
            self,
            groups=move(self.groups),
            proxies=move(self.proxies),
            rpc_nodes=move(self.rpc_nodes),
            ingresses=move(self.ingresses),
            keepers=move(self.keepers),
        )


def local_placement(host: str, *, groups: int, proxies: int, rpc_nodes: int, ingresses: int) -> Placement:
    """Return a single-machine placement: user-facing services on *host*, sequencer groups on loopback."""
    return Placement(
        groups=(LOOPBACK,) * groups,
        proxies=(host,) * proxies,
        rpc_nodes=(host,) * rpc_nodes,
        ingresses=(host,) * ingresses,
    )


def read_hosts(nodes: Iterable[Mapping[str, object]]) -> list[Host]:
    """Return the live hosts in the result of ``ray.nodes()``, sorted by address."""
    found = []
    for node in nodes:
        resources = node["Resources"]
        assert isinstance(resources, Mapping)
        if node["Alive"]:
            host = Host(
                address=str(node["NodeManagerAddress"]),
                sequencer=SEQUENCER in resources,
                edge=EDGE in resources,
                head=HEAD_RESOURCE in resources,
                edge_hosts=int(resources.get(EDGE_HOSTS, 1)),
            )
            found.append(host)
    return sorted(found, key=lambda host: host.sort_key)


def place_components(hosts: Sequence[Host], *, groups: int, proxies: int, rpc_nodes: int, ingresses: int) -> Placement:
    """Assign the components to *hosts*. Raise `PlacementError` if there is no sequencer host."""
    sequencers = [host.address for host in hosts if host.sequencer]
    edges = [host.address for host in hosts if host.edge]
    if not sequencers:
        raise PlacementError(
            f"none of the {len(hosts)} hosts of this Ray cluster is a sequencer host; start Ray on them with: "
            "flashblocks ray start --head-address HEAD\n"
            "Or, with Ray's own command: ray start --resources '{\"sequencer\": 1}'"
        )
    # Without an edge host, user-facing services go to the hosts with the fewest groups, which are the last ones.
    edge_addresses = edges or list(reversed(sequencers))
    placed = Placement(
        groups=_round_robin(sequencers, groups),
        proxies=_round_robin(edge_addresses, proxies),
        rpc_nodes=_round_robin(edge_addresses, rpc_nodes),
        ingresses=_round_robin(edge_addresses, ingresses),
        keepers=tuple(edge_addresses),
        keeper_kind=EDGE if edges else SEQUENCER,
    )
    remarks = list(_remarks(placed, hosts, edges, groups))
    for kind, count in (("rpc-nodes", rpc_nodes), ("ingresses", ingresses)):
        if count == 1 < len(edges):
            remarks.append(f"only {edges[0]} has {kind}; to use every edge host, start with --{kind} {len(edges)}")
    return msgspec.structs.replace(placed, remarks=tuple(remarks))


def resize_placement(
    placement: Placement, hosts: Sequence[Host], *, groups: int, proxies: int, rpc_nodes: int, ingresses: int
) -> Placement:
    """Return *placement* at another size. Nothing moves, and each new instance goes to the least used of *hosts*.

    Raises:
        PlacementError: If no live host has the role that a new instance needs.
    """
    sequencers = [host.address for host in hosts if host.sequencer]
    edges = [host.address for host in hosts if host.edge]
    edge_addresses = edges or list(reversed(sequencers))
    placed = msgspec.structs.replace(
        placement,
        groups=_resize(placement.groups, groups, sequencers, SEQUENCER),
        proxies=_resize(placement.proxies, proxies, edge_addresses, EDGE),
        rpc_nodes=_resize(placement.rpc_nodes, rpc_nodes, edge_addresses, EDGE),
        ingresses=_resize(placement.ingresses, ingresses, edge_addresses, EDGE),
    )
    eligible = edges if placement.keeper_kind == EDGE else sequencers
    keepers = dict.fromkeys((*placement.keepers, *(address for address in placed.hosts() if address in eligible)))
    remarks = tuple(_remarks(placed, hosts, edges, groups))
    return msgspec.structs.replace(placed, keepers=tuple(keepers), remarks=remarks)


def _resize(placed: Sequence[str], count: int, addresses: Sequence[str], role: str) -> tuple[str, ...]:
    found = list(placed[:count])
    while len(found) < count:
        if not addresses:
            raise PlacementError(f"no live host has the role {role!r}; start one with: flashblocks ray start …")
        found.append(min(addresses, key=found.count))
    return tuple(found)


def _round_robin(addresses: Sequence[str], count: int) -> tuple[str, ...]:
    return tuple(addresses[index % len(addresses)] for index in range(count))


def _remarks(placed: Placement, hosts: Sequence[Host], edges: Sequence[str], groups: int) -> Iterable[str]:
    load = Counter(placed.groups)
    if max(load.values()) > 1:
        summary = ", ".join(f"{count} on {address}" for address, count in load.items())
        yield f"packed: {groups} groups on {len(load)} sequencer hosts ({summary})"
    if not edges:
        yield "no edge host: proxies, rpc-nodes and ingresses run on the sequencer hosts"
    for host in hosts:
        if host.head and host.address in placed.hosts():
            yield f"the Ray head {host.address} also runs components, which fail if the head's host does"


def port_slots(addresses: Sequence[str]) -> tuple[int, ...]:
    """Return, for each address, how often it occurred before. The k-th instance on a host uses the k-th ports."""
    seen: Counter[str] = Counter()
    found = []
    for address in addresses:
        found.append(seen[address])
        seen[address] += 1
    return tuple(found)


def http_url(host: str, port: int) -> str:
    """Return the HTTP URL of a server that listens on *host* and *port*."""
    return f"http://{_connect_address(host)}:{port}"


def ws_url(host: str, port: int, path: str = "") -> str:
    """Return the WebSocket URL of a server that listens on *host* and *port*."""
    return f"ws://{_connect_address(host)}:{port}{path}"


def _connect_address(host: str) -> str:
    """Return the URL host for a server bound to *host*; a wildcard address becomes loopback."""
    if host in WILDCARDS:
        return LOOPBACK
    return f"[{host}]" if ":" in host else host
