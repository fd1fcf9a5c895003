"""What of a cluster on many hosts listens where, and what for: ``endpoints.json`` and the firewall's table."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.placement import EDGE, LOOPBACK, SEQUENCER
from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.cluster.ports import CONTROLLER_PORT
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, ClusterSpec

# Who needs which server of which component; a server that stands here and not on loopback must be let through.
CLIENTS_BY_SERVER: Mapping[tuple[str, str], str] = {
    ("conductor", "raft"): "the other conductors (encrypted and authenticated with the Raft password)",
    ("conductor", "rpc"): "the other conductors, operators",
    ("conductor", "ws"): "the websocket-proxies",
    ("op-node", "rpc"): "the other op-nodes, operators",
    ("builder", "rpc"): "the other groups, ingresses, rpc-nodes",
    ("fallback-el", "rpc"): "the other groups, ingresses, rpc-nodes",
    ("rollup-boost", "metrics"): "operators; read-only",
    ("websocket-proxy", "ws"): "users, rpc-nodes, ingresses",
    ("rpc-node", "http"): "users",
    ("ingress", "http"): "the rpc-nodes, users",
    (CONTROLLER_NAME, "http"): "the command line on other hosts; read-only",
}


class Listener(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """One socket that hosts other than its own can reach."""

    address: str
    port: int
    component: str
    server: str
    for_whom: str


def parse_host_port(url: str) -> tuple[str, int]:
    """The (host, port) of ``http://host:port/path`` or ``host:port``."""
    host, _, port = url.rpartition("//")[2].partition("/")[0].rpartition(":")
    return host, int(port)


def listen_addresses(each: ComponentPlan) -> list[tuple[str, int]]:
    """Everything a component listens on, loopback too."""
    return sorted({parse_host_port(url) for url in each.addresses.values()})


def exposed_listeners(spec: ClusterSpec, plan: Sequence[ComponentPlan]) -> list[Listener]:
    """Everything that listens beyond loopback, by host and port; each socket once."""
    found: dict[tuple[str, int], Listener] = {}
    for each in plan:
        for server, url in each.addresses.items():
            host, port = parse_host_port(url)
            if host != LOOPBACK and (host, port) not in found:
                found[host, port] = _listener(host, port, each.component, server)
    for address in spec.placement.keepers:
        port = CONTROLLER_PORT + spec.port_offset
        found[address, port] = _listener(address, port, CONTROLLER_NAME, "http")
    return [found[key] for key in sorted(found)]


def _listener(host: str, port: int, component: str, server: str) -> Listener:
    for_whom = CLIENTS_BY_SERVER[component, server]
    return Listener(address=host, port=port, component=component, server=server, for_whom=for_whom)


def describe_hosts(
    spec: ClusterSpec,
    plan: Sequence[ComponentPlan],
    *,
    pids: Mapping[str, int],
    restarts: Mapping[str, int],
    chain: Mapping[str, Any],
    alive: Collection[str],
) -> dict[str, Any]:
    """``endpoints.json`` of a cluster on many hosts: pids are each host's own, 0 where a host does not answer."""
    placement = spec.placement
    found = describe_endpoints(
        spec.options, plan, pids=pids, restarts=restarts, data_dir=Path(spec.data_dir), chain=chain
    )
    return {
        **found,
        "hosts": [
            {
                "address": address,
                "for": SEQUENCER if address in placement.groups else EDGE,
                "alive": address in alive,
                "instances": list(dict.fromkeys(each.instance for each in plan if each.host == address)),
            }
            for address in placement.hosts()
        ],
        "keeper": spec.controller_urls(),
        "listens": [msgspec.to_builtins(each) for each in exposed_listeners(spec, plan)],
        "ray_address": spec.ray_address,
        "remarks": list(placement.remarks),
    }
