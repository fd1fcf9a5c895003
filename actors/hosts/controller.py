"""The supervisor of a cluster on many hosts: a component of its own, on an edge host, started again by Ray like others.

It keeps the hosts as the order wants them: every host has an agent and its files, every component an actor with the
settings of the newest order.  It tells where everything is (``endpoints.json``, over HTTP and as a file on every host).
Ray starts actors again without it, and no flashblock waits for it: while it is away only the news are late.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import msgspec
import orjson
from aiohttp import web

from flashblocks.actors.cluster import data_directory
from flashblocks.actors.cluster.plan import GENESIS_FILE, RAFT_PASSWORD_FILE, ComponentPlan
from flashblocks.actors.cluster.ports import CONTROLLER_PORT
from flashblocks.actors.cluster.ray_actor import settings_digest
from flashblocks.actors.cluster.run_directory import STATE_FILE
from flashblocks.actors.hosts.endpoints import describe_hosts, listen_addresses
from flashblocks.actors.hosts.registry import HostReport, ProcessRegistry, ProgressEvent
from flashblocks.actors.hosts.spec import (
    DATA_FILES,
    FORK_FILES,
    SPEC_FILE,
    ClusterSpec,
    host_wait_timeout_s,
    newest_spec_on_hosts,
)
from flashblocks.actors.links.jsonrpc.server import RpcServer

ENDPOINTS_PATH = "/endpoints.json"
START_S_MAX = 240.0
REPORT_POLL_S = 2.0
SILENT_S_MAX = 5.0  # a host that has not answered for this long is called dead
RETRY_S = 1.0
FETCH_POLL_S = 1.0
SEND_S_MAX = 2.0
INFO_S_MAX = 10.0
ROLLOUT_S_MAX = 120.0
CATCH_UP_S = 5.0  # a group that serves again has caught up well within this
FAILED_PAUSE_S = 60.0
ERROR_LENGTH_MAX = 200
EVENTS_MAX = 2_000


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Every option of a keeper; `order` is the first version, the hosts may hold a newer one.

    `brought` are the files of a chain that was made for this cluster, by name: taken where no host holds a chain.
    """

    name: str = "keeper"
    group: int = 0
    data_dir: str = ""
    log_level: str = "info"
    order: ClusterSpec
    brought: dict[str, str] = {}


class CannotStart(Exception):
    """The cluster cannot be started as ordered; the text says why."""


class NewerSpecFound(Exception):
    """A host holds a newer order than the one this keeper keeps; started again it takes that one."""


def endpoints_server(
    host: str, port: int, handler: Callable[[web.Request], Awaitable[web.StreamResponse]], log: Any
) -> RpcServer:
    """The keeper's port: nothing to call, and ``endpoints.json`` to read."""
    return RpcServer(host, port, {}, name="keeper", log=log, routes=[("GET", ENDPOINTS_PATH, handler)])


class Controller:
    """One keeper; see the module."""

    def __init__(self, settings: Settings, log: Any) -> None:
        from flashblocks.actors.hosts import ray_cluster

        self._ray = ray_cluster
        self._log = log
        self._spec = settings.order
        self._seed_files = {name: text.encode() for name, text in settings.brought.items()}
        self._events: list[dict[str, Any]] = []
        self._address = ray_cluster.own_address()
        port = CONTROLLER_PORT + self._spec.port_offset
        self._server = endpoints_server(self._address, port, self._handle_endpoints, log)
        self._agents: dict[str, Any] = {}
        self._handles: dict[str, Any] = {}
        self._files_by_host: dict[str, dict[str, bytes]] = {}  # what the hosts said they hold, by address
        self._files: dict[str, bytes] = {}
        self._chain: dict[str, Any] = {}
        self._plan: list[ComponentPlan] = []
        self._registry = ProcessRegistry([])
        self._endpoints = b""
        self._sent_endpoints: dict[str, bytes] = {}  # by host
        self._changed = asyncio.Event()
        self._is_ready = False
        self._rolled_out = False

    async def start(self) -> None:
        """Serve; the cluster may not be there yet."""
        await self._server.start()

    async def run(self) -> None:
        """Start what is not there, then keep it."""
        try:
            async with asyncio.timeout(START_S_MAX):
                await self._bootstrap()
        except (CannotStart, data_directory.ChainMismatch, TimeoutError) as error:
            text = str(error) or f"not all hosts answered within {START_S_MAX:.0f} s: {self._unresponsive_hosts()}"
            self._emit("failed", error=text)
            await asyncio.sleep(FAILED_PAUSE_S)  # whoever asked for the cluster reads it and ends us
            raise  # else Ray starts us again, and we try again
        async with asyncio.TaskGroup() as tasks:
            for address in self._agents:
                tasks.create_task(self._watch_host(address))
            tasks.create_task(self._publish_endpoints())
            if self._spec.version > 1:
                tasks.create_task(self._roll_out())

    async def close(self) -> None:
        """Let go of the port."""
        await self._server.close()

    def status(self) -> dict[str, Any]:
        """The events so far, for whoever shows the start, and what is known now."""
        return {
            "component": "keeper",
            "pid": os.getpid(),
            "address": self._address,
            "order_version": self._spec.version,
            "renewed": self._rolled_out,
            "ready": self._is_ready,
            "hosts": {address: address in self._registry.reachable for address in self._spec.placement.hosts()},
            "events": self._events,
            "endpoints": self._endpoints.decode(),
        }

    # Establishing

    async def _bootstrap(self) -> None:
        """Agents, files, actors: whatever of these is missing."""
        self._agents = await asyncio.to_thread(self._ensure_agents, self._spec)
        files_by_host = await self._fetch_host_files()
        spec = newest_spec_on_hosts(files_by_host, self._spec.marker)
        if spec is None:
            await self._check_hosts(files_by_host)
        elif spec.version > self._spec.version:
            self._spec = spec
            self._agents = await asyncio.to_thread(self._ensure_agents, spec)
        self._plan = self._spec.plan()
        self._registry = ProcessRegistry(self._plan)
        self._emit("keeper-up", components=len(self._plan), address=self._address)
        files: list[Mapping[str, bytes]] = list(files_by_host.values())
        if not any(GENESIS_FILE in each for each in files):
            files.append(self._seed_files)
        self._files, self._chain = await asyncio.to_thread(complete_files, files, self._spec)
        self._emit("chain-prepared", **self._chain)
        for each in self._plan:
            if command := each.settings.get("program", {}).get("awaited"):
                self._emit("awaited", component=each.actor_name, command=command)
        await asyncio.gather(*(self._deliver(address) for address in files_by_host if address in self._agents))
        self._handles = await asyncio.to_thread(self._ray.ClusterActors(self._spec).ensure_components, self._plan)
        self._emit("actors-created", actors=len(self._plan))

    def _ensure_agents(self, spec: ClusterSpec) -> dict[str, Any]:
        cluster = self._ray.ClusterActors(spec)
        return {address: cluster.ensure_agent(address) for address in spec.placement.hosts()}

    async def _fetch_host_files(self) -> dict[str, dict[str, bytes]]:
        """What the hosts hold, by address.

        All of them must answer before secrets are made.  Where those that answered hold enough, the others may be dead:
        `patience_s`.
        """
        files_by_host = self._files_by_host
        started_at = time.monotonic()

        async def fetch(address: str) -> None:
            while address not in files_by_host:
                try:
                    files_by_host[address] = await _await_result(self._agents[address].fetch.remote())
                except Exception as error:  # it died while it was asked, say; a host left out here might hold secrets
                    self._log.warning("a host did not say what it holds", host=address, error=repr(error))
                    await asyncio.sleep(RETRY_S)
            self._emit("host-up", address=address)

        fetches = [asyncio.create_task(fetch(address)) for address in self._agents]
        try:
            waiting: set[asyncio.Task[None]] = set(fetches)
            while waiting:
                _, waiting = await asyncio.wait(waiting, timeout=FETCH_POLL_S)
                if waiting and time.monotonic() - started_at >= host_wait_timeout_s(files_by_host, self._spec):
                    self._emit("going-on-without", hosts=sorted(set(self._agents) - set(files_by_host)))
                    break
        finally:
            for task in fetches:
                task.cancel()
        return files_by_host

    async def _check_hosts(self, answered: Collection[str]) -> None:
        """Before the first start: can the hosts that answered be used, are their ports free?"""
        wanted: dict[str, list[tuple[str, int]]] = {address: [] for address in answered}
        for each in self._spec.plan():
            if each.host in wanted:
                wanted[each.host] += listen_addresses(each)

        async def check(address: str) -> list[str]:
            agent = self._agents[address]
            reason = await _await_result(agent.prepare.remote())
            busy = await _await_result(agent.busy_addresses.remote(wanted[address]))
            return [*([f"{address}: {reason}"] if reason else []), *(f"{each} is taken" for each in busy)]

        found = await asyncio.gather(*(check(address) for address in wanted))
        problems = [problem for each in found for problem in each]
        if problems:
            raise CannotStart("; ".join(problems) + " (other ports: --port-offset)")

    async def _deliver(self, address: str) -> None:
        """Give a host everything it needs; the Raft password only where Raft runs."""
        files = dict(self._files) if address in self._spec.placement.groups else _without_password(self._files)
        files[SPEC_FILE] = msgspec.json.encode(self._spec)
        files[STATE_FILE] = msgspec.json.encode(self._spec.run_state())
        await _await_result(self._agents[address].deliver.remote(files))
        self._emit("delivered", address=address)

    # Keeping

    async def _watch_host(self, address: str) -> None:
        """Follow one host for ever: what runs there, whether it has its files, whether it answers at all."""
        agent, known = self._agents[address], ""
        pending: asyncio.Future[Any] | None = None
        while True:
            pending = pending or asyncio.wrap_future(agent.poll_report.remote(known, REPORT_POLL_S).future())
            await asyncio.wait({pending}, timeout=SILENT_S_MAX)
            try:
                if not pending.done():
                    raise TimeoutError("silent")  # the call stays: a host that is back answers it
                answered, pending = pending, None
                known, content = answered.result()
                report = msgspec.json.decode(content, type=HostReport)
                if report.order_version > self._spec.version:
                    raise NewerSpecFound(
                        f"{address} holds version {report.order_version}, this is {self._spec.version}"
                    )
                if not report.delivered or report.order_version < self._spec.version:
                    await self._deliver(address)
                self._on_report(address, report)
                await self._send_endpoints(address)
            except NewerSpecFound:
                raise
            except Exception as error:
                known = ""
                self._on_unreachable(address, error)
                await asyncio.sleep(RETRY_S)

    def _on_report(self, address: str, report: HostReport) -> None:
        self._emit_all(self._registry.on_report(address, report))

    def _on_unreachable(self, address: str, error: Exception) -> None:
        self._sent_endpoints.pop(address, None)
        self._emit_all(
            self._registry.on_unreachable(address, f"{type(error).__name__}: {str(error)[:ERROR_LENGTH_MAX]}")
        )

    def _emit_all(self, events: list[ProgressEvent]) -> None:
        for each in events:
            self._emit(each.event, **each.details)
        self._changed.set()

    # A host was replaced

    async def _roll_out(self) -> None:
        """Give every actor the settings of the newest order, one host after another, and let go of the old host.

        While one group is renewed the others go on, so the majority stays – as long as the hosts that are away are
        no more than one; a host that is away is renewed when it is back.
        """
        waiting = list(self._agents)
        while waiting:
            present = [address for address in waiting if address in self._registry.reachable]
            if not present:
                await asyncio.sleep(RETRY_S)
                continue
            await self._roll_out_host(present[0])
            waiting.remove(present[0])
            if not waiting or not self._registry.reachable & set(waiting):
                await asyncio.to_thread(self._ray.retire_removed_hosts, self._spec)
                self._rolled_out = True

    async def _roll_out_host(self, address: str) -> None:
        components = [each for each in self._plan if each.host == address]
        running = await asyncio.gather(*(self._running_settings_digest(each) for each in components))
        stale = [
            each for each, digest in zip(components, running, strict=True) if digest != settings_digest(each.settings)
        ]
        if not stale:
            return
        self._emit("renewing", host=address, components=[each.actor_name for each in stale])
        cluster = self._ray.ClusterActors(self._spec)
        self._handles |= await asyncio.to_thread(cluster.recreate, stale)
        self._registry.mark_restarting(stale)
        async with asyncio.timeout(ROLLOUT_S_MAX):
            await asyncio.sleep(CATCH_UP_S)  # a report may be older than the renewal
            while not all(each.actor_name in self._registry.serving for each in components):  # noqa: ASYNC110 – hosts report it
                await asyncio.sleep(CATCH_UP_S)
        self._emit("renewed", host=address)

    async def _running_settings_digest(self, each: ComponentPlan) -> str:
        """The digest of the settings an actor runs with; empty when it does not run."""
        try:
            call = self._handles[each.actor_name].info.remote()
            found = await asyncio.wait_for(asyncio.wrap_future(call.future()), INFO_S_MAX)
            return str(found["settings"])
        except Exception:
            return ""

    async def _publish_endpoints(self) -> None:
        """Write ``endpoints.json`` anew after every change."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            if not self._is_ready and not self._registry.all_reported:
                continue
            found = describe_hosts(
                self._spec,
                self._plan,
                pids=self._registry.pids,
                restarts=self._registry.restarts,
                chain=self._chain,
                alive=self._registry.reachable,
            )
            self._endpoints = orjson.dumps(found, option=orjson.OPT_INDENT_2)
            sending = (self._send_endpoints(address) for address in list(self._registry.reachable))
            await asyncio.gather(*sending, return_exceptions=True)  # to a host that is silent now it is sent later
            if not self._is_ready and self._registry.all_serving:
                self._is_ready = True
                self._emit("ready")

    async def _send_endpoints(self, address: str) -> None:
        """Have a host write what it does not have yet; after a restart of its agent, everything."""
        content = self._endpoints
        if content and self._sent_endpoints.get(address) != content:
            sent = self._agents[address].write_endpoints.remote(content)
            await asyncio.wait_for(asyncio.wrap_future(sent.future()), SEND_S_MAX)
            self._sent_endpoints[address] = content

    async def _handle_endpoints(self, request: web.Request) -> web.Response:
        if not self._endpoints:
            return web.Response(status=503, text="still starting\n")
        return web.Response(body=self._endpoints, content_type="application/json")

    def _emit(self, event: str, **details: Any) -> None:
        after_s = round(time.time() - self._spec.command_at, 3)
        self._events.append({"event": event, "after_s": after_s, **details})
        del self._events[:-EVENTS_MAX]
        self._log.info(event, **details)

    def _unresponsive_hosts(self) -> str:
        return ", ".join(address for address in self._agents if address not in self._files_by_host) or "none"


async def _await_result(reference: Any) -> Any:
    """The result of a call to an agent, in bounded time once its actor runs."""
    return await asyncio.wait_for(asyncio.wrap_future(reference.future()), START_S_MAX)


def _without_password(files: Mapping[str, bytes]) -> dict[str, bytes]:
    return {name: content for name, content in files.items() if name != RAFT_PASSWORD_FILE}


def complete_files(
    files_by_host: list[Mapping[str, bytes]], spec: ClusterSpec
) -> tuple[dict[str, bytes], dict[str, Any]]:
    """Genesis and secrets: those the hosts hold, made new where none holds them; and the chain they are for.

    Raises `flashblocks.actors.cluster.data_directory.ChainMismatch` when two hosts hold different ones.
    """
    with tempfile.TemporaryDirectory(prefix="flashblocks-") as name:
        directory = Path(name)
        for file in (*DATA_FILES, *FORK_FILES):
            contents = {files[file] for files in files_by_host if file in files}
            if len(contents) > 1:
                raise data_directory.ChainMismatch(f"the hosts hold different versions of {file} in {spec.data_dir}")
            for content in contents:
                (directory / file).write_bytes(content)
        chain = data_directory.prepare_data_directory(directory, spec.options, int(time.time()))
        names = (*DATA_FILES, *(file for file in FORK_FILES if (directory / file).exists()))
        return {file: (directory / file).read_bytes() for file in names}, chain
