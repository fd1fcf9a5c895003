"""Runs one group and the edge components on a single event loop, with every listener that a cluster has.

    python -m tests.fuzz.whole_group DIRECTORY PORT…

Once all components are serving, it prints one JSON line with the ports and their methods. It exits when any component
does.
"""

import asyncio
import gc
import inspect
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import msgspec
from aiohttp import web

from flashblocks.actors.cluster.plan import GENESIS_FILE, ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import ClusterPorts, GroupPorts
from flashblocks.actors.cluster.storage import data_directory
from flashblocks.actors.component.process import create_component, run_until_stopped
from flashblocks.actors.hosts.controller import endpoints_server
from flashblocks.actors.links.jsonrpc.server import Method, RpcServer
from flashblocks.actors.links.websocket.stream_server import StreamServer
from flashblocks.raft.transport import Transport
from flashblocks.tracing.logs import forward_standard_library, get_logger

REWINDABLE = "FLASHBLOCKS_TESTS_REWINDABLE"
"""Environment variable that enables rewinding the chain."""
OPTIONS = ClusterOptions(groups=1, proxies=1, page=False, rewindable=REWINDABLE in os.environ)
PORTS = (
    *GroupPorts.__struct_fields__,
    "rpc_node",
    "proxy",
    "ingress",
    "proxy_metrics",
    "conductor_metrics",
    "l1",
    "page",
)


class Arity(msgspec.Struct, frozen=True):
    """The minimum and maximum number of parameters of a method."""

    minimum: int
    maximum: int


class RpcPort(msgspec.Struct, frozen=True):
    """One JSON-RPC port."""

    name: str
    port: int
    secret: bool
    methods: dict[str, Arity]
    session_methods: dict[str, Arity]
    paths: list[str]


class Listeners(msgspec.Struct, frozen=True):
    """The listening ports of the process."""

    rpc: list[RpcPort]
    streams: dict[str, int]
    raft: int
    raft_context: str


def _arities(methods: Mapping[str, Method], own: int = 0) -> dict[str, Arity]:
    found = {}
    for name, method in methods.items():
        kinds = [each for each in inspect.signature(method).parameters.values()][own:]
        least = sum(each.default is each.empty and each.kind is not each.VAR_POSITIONAL for each in kinds)
        found[name] = Arity(least, 3 if any(each.kind is each.VAR_POSITIONAL for each in kinds) else len(kinds))
    return found


def _rpc_port(server: RpcServer) -> RpcPort:
    paths = sorted({resource.canonical for resource in server._app.router.resources()})
    return RpcPort(
        server._name,
        server.port,
        server._secret is not None,
        _arities(server.methods),
        _arities(server.session_methods, own=1),
        paths,
    )


def find_listeners(names: Mapping[int, str]) -> Listeners:
    """Find all servers among this process's objects. `names` maps port numbers to names."""
    gc.unfreeze()  # gc.get_objects() omits frozen objects
    objects = gc.get_objects()
    rpc = [_rpc_port(each) for each in objects if isinstance(each, RpcServer)]
    streams = {names[each.port]: each.port for each in objects if isinstance(each, StreamServer)}
    (transport,) = (each for each in objects if isinstance(each, Transport))
    return Listeners(sorted(rpc, key=lambda each: each.name), streams, transport.port, transport._context.hex())


async def _unavailable(request: web.Request) -> web.Response:
    return web.Response(status=503)


async def main(directory: Path, numbers: list[int]) -> None:
    at = dict(zip(PORTS, numbers, strict=True))
    of_group = GroupPorts(**{name: at[name] for name in GroupPorts.__struct_fields__})
    ports = ClusterPorts(
        offset=0,
        groups=(of_group,),
        rpc_nodes=(at["rpc_node"],),
        proxies=(at["proxy"],),
        ingresses=(at["ingress"],),
        page=0,
        l1=0,
        batcher=0,
    )
    data_directory.prepare_data_directory(directory, OPTIONS, int(time.time()))
    more = {
        "conductor": {"metrics_enabled": True, "metrics_port": at["conductor_metrics"]},
        "rollup-boost": {"metrics_port": of_group.rollup_boost_metrics},
        "websocket-proxy": {"metrics_addr": f"127.0.0.1:{at['proxy_metrics']}"},
    }
    log = get_logger("whole-group", 0, log_dir=directory / "logs", stderr=True)
    forward_standard_library(log)
    waiting = set[str]()
    running = list[asyncio.Task[None]]()
    all_serve = asyncio.Event()

    def serves(name: str) -> None:
        waiting.discard(name)
        if not waiting:
            all_serve.set()

    planned = {plan.component: plan.settings for plan in build_plan(OPTIONS, ports, directory)}
    begins_now = directory / "l1-genesis.json"
    genesis = msgspec.json.decode((directory / GENESIS_FILE).read_bytes())
    begins_now.write_bytes(msgspec.json.encode({**genesis, "timestamp": hex(int(time.time()))}))
    planned["l1"] = {"genesis_path": str(begins_now), "port": at["l1"]}
    planned["page"] = {"name": "page", "port": at["page"], "endpoints_path": str(directory / "endpoints.json")}
    for name, settings in planned.items():
        component = create_component(name, {**settings, **more.get(name, {})}, log.bind(component=name))
        waiting.add(name)
        running.append(
            asyncio.create_task(
                run_until_stopped(component, asyncio.Event(), lambda name=name: serves(name)), name=name
            )
        )
    # Only its server: the cluster controller itself needs Ray.
    controller = endpoints_server("127.0.0.1", 0, _unavailable, log)
    await controller.start()
    started = asyncio.create_task(all_serve.wait())
    await asyncio.wait([started, *running], return_when=asyncio.FIRST_COMPLETED)
    if started.done():
        print(msgspec.json.encode(find_listeners({port: name for name, port in at.items()})).decode(), flush=True)
    done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        log.error("component exited", component=task.get_name(), exc_info=task.exception())
    sys.stderr.flush()
    sys.exit(f"{[task.get_name() for task in done]} exited")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), [int(port) for port in sys.argv[2:]]))
