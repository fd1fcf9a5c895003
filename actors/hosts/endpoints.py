"""Builds ``endpoints.json`` for a multi-host cluster, including the list of ports to open in a firewall."""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints, HostEntry, Listener, describe_endpoints
from flashblocks.actors.cluster.jaeger import JAEGER
from flashblocks.actors.cluster.placement import EDGE, LOOPBACK, SEQUENCER, Host
from flashblocks.actors.cluster.placement_warnings import describe_unused_hosts
from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.cluster.ports import CONTROLLER_PORT
from flashblocks.actors.cluster.process_registry import Restarts
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, ClusterSpec
from flashblocks.execution.accounts import FundedAccount
from flashblocks.wire.host_port import split_host_port

# The clients of each (component, server). A firewall must allow these servers unless they are on loopback.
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
    ("l1", "http"): "the external op-nodes, the batcher, users",
    ("batcher", "rpc"): "operators",
    (CONTROLLER_NAME, "http"): "the command line on other hosts; read-only",
    (JAEGER, "collector"): "the sequencer and edge hosts; it refuses all others",
}


def parse_host_port(url: str) -> tuple[str, int]:
    """Return (host, port) from ``http://host:port/path`` or ``host:port``."""
    return split_host_port(url.rpartition("//")[2].partition("/")[0])


def listen_addresses(each: ComponentPlan) -> list[tuple[str, int]]:
    """Return every (host, port) on which a component listens, including loopback."""
    return sorted({parse_host_port(url) for url in each.addresses.by_server().values()})


def exposed_listeners(spec: ClusterSpec, plan: Sequence[ComponentPlan]) -> list[Listener]:
    """Return each socket that listens on a non-loopback address, sorted by host and port."""
    found: dict[tuple[str, int], Listener] = {}
    for each in plan:
        urls = each.addresses.by_server()
        # Two servers may share a port, and only one of them has its clients listed.
        for server in sorted(urls, key=lambda server: (each.component, server) not in CLIENTS_BY_SERVER):
            host, port = parse_host_port(urls[server])
            if host != LOOPBACK and (host, port) not in found:
                found[host, port] = _listener(host, port, each.component, server)
    for address in spec.placement.keepers:
        port = CONTROLLER_PORT + spec.port_offset
        found[address, port] = _listener(address, port, CONTROLLER_NAME, "http")
    if spec.jaeger_host:
        address, port = parse_host_port(spec.jaeger_urls()[1])
        found[address, port] = _listener(address, port, JAEGER, "collector")
    return [found[key] for key in sorted(found)]


def _listener(host: str, port: int, component: str, server: str) -> Listener:
    for_whom = CLIENTS_BY_SERVER[component, server]
    return Listener(address=host, port=port, component=component, server=server, for_whom=for_whom)


def describe_hosts(
    spec: ClusterSpec,
    plan: Sequence[ComponentPlan],
    *,
    pids: Mapping[str, int],
    restarts: Mapping[str, Restarts],
    chain: Mapping[str, Any],
    alive: Collection[str],
    generated: Sequence[FundedAccount] = (),
    ray_hosts: Sequence[Host] = (),
) -> Endpoints:
    """Return ``endpoints.json`` for a multi-host cluster. Pids are host-local, and 0 on unreachable hosts."""
    placement = spec.placement
    found = describe_endpoints(
        spec.options, plan, pids=pids, restarts=restarts, data_dir=Path(spec.data_dir), chain=chain, generated=generated
    )
    return msgspec.structs.replace(
        found,
        jaeger=spec.jaeger_urls()[0] if spec.jaeger_host else None,
        hosts=[
            HostEntry(
                address=address,
                role=SEQUENCER if address in placement.groups else EDGE,
                alive=address in alive,
                instances=list(dict.fromkeys(each.instance for each in plan if each.host == address)),
            )
            for address in placement.hosts()
        ],
        keeper=list(spec.controller_urls()),
        listens=exposed_listeners(spec, plan),
        ray_address=spec.ray_address,
        allows_faults=spec.options.allow_faults,
        remarks=list(placement.remarks),
        unused_hosts=describe_unused_hosts(spec.options, placement, ray_hosts),
    )
