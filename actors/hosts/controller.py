"""The controller of a multi-host cluster, which reconciles the hosts with the cluster spec.

The controller runs on an edge host, and Ray restarts it like any component. It ensures that every host has an agent and
its files, and that every component has an actor. It publishes ``endpoints.json`` as a file on every host, and over HTTP
without the keys of generated accounts. It is not on the data path, and Ray restarts actors without it, so an outage
only makes ``endpoints.json`` stale. It restarts a running component only when an operation asks for that.

Its Ray actor name, log file, progress events and JSON keys use the name "keeper".
"""

import asyncio
import os
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec
from aiohttp import web
from msgspec import Meta

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE, decode_generated_accounts
from flashblocks.actors.cluster.inventory import Installations, take_inventory
from flashblocks.actors.cluster.placement import Host, read_hosts
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, RAFT_PASSWORD_FILE, ComponentPlan
from flashblocks.actors.cluster.ports import CONTROLLER_PORT
from flashblocks.actors.cluster.quorum import QuorumWatch
from flashblocks.actors.cluster.ray_actor import STOP_S_MAX
from flashblocks.actors.cluster.requests import Handler
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, STATE_FILE
from flashblocks.actors.cluster.size import ClusterSize, describe_resize, instances_of, not_in
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.cluster.storage import data_directory
from flashblocks.actors.cluster.storage.stored_secrets import (
    SECRET_NAMES,
    external_jwt_readers,
    merge_secrets,
    without_secrets,
)
from flashblocks.actors.component.chain_files import CHAIN_FILE
from flashblocks.actors.component.options import DataDir, Group, LogLevel, Name
from flashblocks.actors.external.programs import DEPENDENCY_SET_FILE, L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.actors.hosts import host_losses
from flashblocks.actors.hosts.endpoints import describe_hosts, listen_addresses
from flashblocks.actors.hosts.lease import OperationLease
from flashblocks.actors.hosts.registry import HostRegistry, HostReport, ProgressEvent
from flashblocks.actors.hosts.spec import (
    CONTROLLER_NAME,
    DATA_FILES,
    OPTIONAL_FILES,
    ClusterSpec,
    host_wait_timeout_s,
    newest_spec_on_hosts,
)
from flashblocks.actors.links.jsonrpc.server import ExtraPaths, RpcServer
from flashblocks.tracing.events import CLUSTER, Event, Kind
from flashblocks.tracing.logs import Logger
from flashblocks.wire.jwt import read_secret

ENDPOINTS_PATH = "/endpoints.json"
START_S_MAX = 240.0
REPORT_POLL_S = 2.0
SILENT_S_MAX = 5.0  # a host that does not respond for this long is considered down
RETRY_S = 1.0
MISSING_ACTORS_POLL_S = 1.0
JAEGER_POLL_S = 5.0
RAY_HOSTS_POLL_S = 3.0
FETCH_POLL_S = 1.0
SEND_S_MAX = 2.0
FAILED_PAUSE_S = 60.0
RESPONSE_PAUSE_S = 0.5  # lets a response leave before the controller ends
ERROR_LENGTH_MAX = 200
EVENTS_MAX = 2_000


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The controller's settings, passed by `actors/hosts/join.py`."""

    name: Name = CONTROLLER_NAME
    group: Group = 0
    data_dir: DataDir = ""
    log_level: LogLevel = "info"
    order: Annotated[ClusterSpec, Meta(description="First version of the cluster spec; hosts may store a newer one")]
    brought: Annotated[
        dict[str, str],
        Meta(description="Names of a prebuilt chain's files, used if no host has a chain; empty generates a new one"),
    ] = {}


class CannotStart(Exception):
    """The cluster cannot start as specified. The message gives the reason."""


class NewerSpecFound(Exception):
    """A host has a newer spec than this controller. The controller crashes and adopts it after the restart."""


def endpoints_server(
    host: str, port: int, handler: Callable[[web.Request], Awaitable[web.StreamResponse]], log: Logger
) -> RpcServer:
    """Create the controller's HTTP server, which serves ``endpoints.json`` and no RPC methods."""
    paths = ExtraPaths(routes=[("GET", ENDPOINTS_PATH, handler)])
    return RpcServer(host, port, {}, name=CONTROLLER_NAME, log=log, paths=paths)


class Controller:
    """Deploys a multi-host cluster, monitors its hosts and serves the requests of operations."""

    def __init__(self, settings: Settings, log: Logger) -> None:
        from flashblocks.actors.hosts import ray_cluster

        self._ray = ray_cluster
        self._log = log
        self._spec = settings.order
        self._seed_files: dict[str, bytes] = {}
        self._has_seed_files = asyncio.Event()
        if not settings.brought:
            self._has_seed_files.set()
        self._events: list[dict[str, Any]] = []
        self._event_count = 0
        self._address = ray_cluster.own_address()
        port = CONTROLLER_PORT + self._spec.port_offset
        self._server = endpoints_server(self._address, port, self._handle_endpoints, log)
        self._agents: dict[str, Any] = {}
        self._tasks = asyncio.TaskGroup()
        self._host_watchers: dict[str, asyncio.Task[None]] = {}
        self._handles: dict[str, Any] = {}
        self._files_by_host: dict[str, dict[str, bytes]] = {}  # the files that each host reported, by address
        self._files: dict[str, bytes] = {}
        self._chain: dict[str, Any] = {}
        self._plan: list[ComponentPlan] = []
        self._registry = HostRegistry([])
        self._ray_hosts: list[Host] = []  # including those that the cluster does not use
        self._endpoints = b""
        self._public_endpoints = b""
        self._sent_endpoints: dict[str, bytes] = {}  # by host address
        self._changed = asyncio.Event()
        self._recreating = asyncio.Lock()  # a rollout removes actors on purpose
        self._is_ready = False
        self._lease = OperationLease()
        self._is_ending = False
        self._losses = host_losses.HostLosses()
        self._unrecorded = deque[Event](maxlen=EVENTS_MAX)
        self._is_first_start = False

    async def start(self) -> None:
        """Start the HTTP server. The cluster may not be deployed yet."""
        await self._server.start()

    async def run(self) -> None:
        """Deploy whatever is missing, then monitor the hosts until cancelled."""
        try:
            async with asyncio.timeout(START_S_MAX):
                await self._bootstrap()
        except (CannotStart, data_directory.ChainMismatch, TimeoutError) as error:
            text = str(error) or f"hosts did not respond within {START_S_MAX:.0f} s: {self._unresponsive_hosts()}"
            self._emit("failed", error=text)
            await asyncio.sleep(FAILED_PAUSE_S)  # give the CLI time to read the failure and tear the cluster down
            raise  # otherwise Ray restarts the controller, which tries again
        async with self._tasks as tasks:
            self._update_host_watchers()
            tasks.create_task(self._publish_endpoints())
            tasks.create_task(self._recreate_killed_actors())
            tasks.create_task(self._watch_ray_hosts())
            tasks.create_task(self._record_events())
            tasks.create_task(QuorumWatch(Path(self._spec.run_dir, ENDPOINTS_FILE), self._unrecorded.append).run())
            if self._spec.jaeger_host:
                tasks.create_task(self._keep_jaeger_running())
            if self._spec.version > 1:  # a host was replaced, or the previous controller died while scaling
                tasks.create_task(self._remove_unplanned_actors())

    async def close(self) -> None:
        """Close the HTTP server."""
        await self._server.close()

    def status(self) -> dict[str, Any]:
        """Return the controller's current state and recent progress events."""
        return {
            "component": CONTROLLER_NAME,
            "pid": os.getpid(),
            "address": self._address,
            "order_version": self._spec.version,
            "ready": self._is_ready,
            "hosts": {address: address in self._registry.reachable for address in self._spec.placement.hosts()},
            "events": list(self._events),  # a copy, because Ray serializes the status on another thread
            "event_count": self._event_count,
            "endpoints": self._endpoints.decode(),
        }

    # Requests of operations

    def requests(self) -> dict[str, Handler]:
        """Return the handlers of the requests that operations send, by name."""
        return {
            "renew-lease": self._lease.renew,
            "release-lease": self._lease.release,
            "seed": self._seed,
            "endpoints": self._current_endpoints,
            "secret": self._current_secret,
            "read-secrets": self._read_secrets,
            "write-secrets": self._write_secrets,
            "inventory": self._inventory,
            "restart": self._restart,
            "adopt": self._adopt,
            "size": self._size,
            "resize": self._resize,
        }

    async def _seed(self, files: dict[str, bytes]) -> None:
        """Take the files of a prebuilt chain. They hold keys, and Ray would store them if they were settings."""
        self._seed_files = files
        self._has_seed_files.set()

    async def _current_endpoints(self) -> bytes:
        if not self._endpoints:
            raise ClusterError("the cluster controller is starting; try again in a moment")
        return self._endpoints

    async def _current_secret(self) -> bytes:
        return read_secret(self._files[JWT_FILE].decode())

    async def _read_secrets(self) -> tuple[dict[str, bytes], list[str]]:
        await self._current_endpoints()
        return merge_secrets([self._files]), external_jwt_readers(self._plan)

    async def _write_secrets(self, files: Mapping[str, bytes]) -> None:
        await self._current_endpoints()
        if missing := sorted(self._agents.keys() - self._registry.reachable):
            raise ClusterError(
                f"{', '.join(missing)} cannot be reached and would be locked out; "
                "bring the host back or run `flashblocks replace-host`, then try again"
            )
        self._files = without_secrets(self._files) | dict(files)
        await asyncio.gather(
            *(
                _await_result(agent.write_secrets.remote(self._files_for(address, files)))
                for address, agent in self._agents.items()
            )
        )

    async def _inventory(self) -> Any:
        await self._current_endpoints()  # raises until the hosts have reported
        processes = self._registry.processes()
        return take_inventory(self._plan, self._spec.installations, processes, is_settled=not self._is_ending)

    async def _restart(self, names: list[str], python: str) -> None:
        """Stop the actors *names* gracefully and create them again from *python*, or from their own if it is empty."""
        async with self._recreating:
            if python:
                await self._store_installations(self._spec.installations.with_moved(names, python))
            self._registry.expect_restart(names)
            handles = {name: self._handles[name] for name in names}
            await asyncio.to_thread(self._ray.call_all, handles, "stop", timeout_s=STOP_S_MAX)
            plan = [each for each in self._plan if each.actor_name in names]
            self._handles |= await asyncio.to_thread(self._ray.ClusterActors(self._spec).recreate, plan)

    async def _adopt(self, python: str) -> None:
        """Move the agents, and then this controller, to *python*. The agents recreate the controller."""
        await self._store_installations(Installations(python))
        if python == sys.executable:
            return
        cluster = self._ray.ClusterActors(self._spec)
        async with self._recreating:
            for address in sorted(self._registry.reachable):
                self._agents[address] = await asyncio.to_thread(cluster.recreate_agent, address)
                await _await_result(self._agents[address].prepare.remote())
        self._is_ending = True
        asyncio.get_running_loop().call_later(RESPONSE_PAUSE_S, cluster.kill, [CONTROLLER_NAME])

    async def _store_installations(self, installations: Installations) -> None:
        """Record *installations* in a new spec version. A host that does not respond gets it when it returns."""
        self._spec = self._spec.next_version(installations=installations)
        await self._deliver_to(self._registry.reachable)

    async def _deliver_to(self, addresses: Collection[str]) -> None:
        sending = (asyncio.wait_for(self._deliver(address), SILENT_S_MAX) for address in addresses)
        await asyncio.gather(*sending, return_exceptions=True)

    async def _size(self) -> Any:
        await self._current_endpoints()  # raises until the hosts have reported
        async with self._recreating:
            return msgspec.to_builtins(ClusterSize.of(self._spec.options))

    async def _resize(self, size: dict[str, int], dry_run: bool = False) -> dict[str, list[str]]:
        """Deliver a spec of the new *size*, from which the running components learn, and start or remove the others."""
        await self._current_endpoints()
        async with self._recreating:
            await self._read_ray_hosts()
            spec = self._spec.with_size(ClusterSize(**size), self._ray_hosts)
            plan = spec.plan()
            added, removed = not_in(plan, self._plan), not_in(self._plan, plan)
            result = describe_resize(
                added, removed, sorted(set(spec.placement.remarks) - set(self._spec.placement.remarks))
            )
            if dry_run:
                return result
            agents = await asyncio.to_thread(self._ensure_agents, spec)
            if problems := await _find_host_problems({each.host: agents[each.host] for each in added}, added):
                raise ClusterError(f"the new components cannot start: {problems}")
            for address in agents.keys() - self._agents.keys():
                stored = await _await_result(agents[address].fetch.remote())
                if stored.get(CHAIN_FILE) not in (None, self._files[CHAIN_FILE]):
                    raise ClusterError(f"{spec.data_dir} on {address} holds another chain; remove it first")
            if silent := await self._delete_data(added, agents):  # left by an interrupted scale down, or on a dead host
                raise ClusterError(f"{', '.join(sorted(silent))} did not respond; try again when all hosts are up")
            self._spec = spec
            self._plan = plan
            self._registry.set_plan(plan)
            self._agents |= agents
            self._update_host_watchers()
            await self._deliver_to({*self._registry.reachable, *(each.host for each in added)})
            self._handles |= await asyncio.to_thread(self._ray.ClusterActors(spec).ensure_components, added)
            await self._remove_instances(removed)
            self._agents = agents
            self._update_host_watchers()
            await self._remove_unplanned_actors()
            self._changed.set()
            return result

    async def _remove_instances(self, plan: list[ComponentPlan]) -> None:
        """Stop the actors of *plan*, and delete their data on the hosts that respond."""
        handles = {each.actor_name: self._handles.pop(each.actor_name) for each in plan}
        await asyncio.to_thread(self._ray.call_all, handles, "stop", timeout_s=STOP_S_MAX)
        await asyncio.to_thread(self._ray.ClusterActors(self._spec).kill, handles)
        await self._delete_data(plan, self._agents)

    async def _delete_data(self, plan: list[ComponentPlan], agents: dict[str, Any]) -> set[str]:
        """Delete the data of the instances of *plan*, and return the hosts that did not confirm it."""
        asked = {each.host: agents[each.host] for each in plan}
        request = ("remove-instances", {"instances": instances_of(plan)})
        confirmed = await asyncio.to_thread(self._ray.call_all, asked, "request", *request, timeout_s=SILENT_S_MAX)
        return asked.keys() - confirmed.keys()

    async def _remove_unplanned_actors(self) -> None:
        _, _, components = await asyncio.to_thread(self._ray.actors_by_role, self._spec.options.name)
        unplanned = components.keys() - {each.actor_name for each in self._plan}
        await asyncio.to_thread(self._ray.ClusterActors(self._spec).kill, unplanned)
        await asyncio.to_thread(self._ray.retire_removed_hosts, self._spec)

    # Bootstrap

    async def _bootstrap(self) -> None:
        """Create any missing agents, files and component actors."""
        while True:
            self._agents = await asyncio.to_thread(self._ensure_agents, self._spec)
            files_by_host = await self._fetch_host_files()
            if (newer := self._newer_spec()) is None:
                break
            self._spec = newer
        is_first_start = newest_spec_on_hosts(files_by_host, self._spec.marker) is None
        self._is_first_start = is_first_start
        if is_first_start:
            await self._check_hosts(files_by_host)
        await self._read_ray_hosts()
        self._plan = self._spec.plan()
        self._registry = HostRegistry(self._plan)
        self._emit("keeper-up", components=len(self._plan), address=self._address)
        files: list[Mapping[str, bytes]] = list(files_by_host.values())
        if not any(GENESIS_FILE in each for each in files):
            await self._has_seed_files.wait()
            files.append(self._seed_files)
        self._files, self._chain = await asyncio.to_thread(complete_files, files, self._spec)
        self._emit("chain-prepared", **self._chain)
        for each in self._plan:
            if command := each.settings.get("program", {}).get("awaited"):
                self._emit("awaited", component=each.actor_name, command=command)
        answered = files_by_host.keys() & self._agents.keys()
        # Later, one host's full disk must not keep the controller from serving the others.
        await (asyncio.gather(*map(self._deliver, answered)) if is_first_start else self._deliver_to(answered))
        self._handles = await asyncio.to_thread(self._ray.ClusterActors(self._spec).ensure_components, self._plan)
        self._emit("actors-created", actors=len(self._plan))

    def _newer_spec(self) -> ClusterSpec | None:
        spec = newest_spec_on_hosts(self._files_by_host, self._spec.marker)
        return spec if spec is not None and spec.version > self._spec.version else None

    def _ensure_agents(self, spec: ClusterSpec) -> dict[str, Any]:
        cluster = self._ray.ClusterActors(spec)
        return {address: cluster.ensure_agent(address) for address in spec.placement.hosts()}

    async def _fetch_host_files(self) -> dict[str, dict[str, bytes]]:
        """Fetch the files stored on each host, by address.

        All hosts must respond before new secrets are generated. If the responses so far contain enough, the remaining
        hosts are skipped after `host_wait_timeout_s`. A newer spec ends the wait, because it may name other hosts.
        """
        files_by_host = self._files_by_host
        started_at = time.monotonic()

        async def fetch(address: str) -> None:
            while address not in files_by_host:
                try:
                    files_by_host[address] = await _await_result(self._agents[address].fetch.remote())
                # retry, for example if the agent died: a skipped host might have the secrets
                except Exception as error:
                    self._log.warning("fetching files from host failed", host=address, error=repr(error))
                    await asyncio.sleep(RETRY_S)
            self._emit("host-up", address=address)

        fetches = [asyncio.create_task(fetch(address)) for address in self._agents]
        try:
            waiting: set[asyncio.Task[None]] = set(fetches)
            while waiting and self._newer_spec() is None:
                _, waiting = await asyncio.wait(waiting, timeout=FETCH_POLL_S)
                if waiting and time.monotonic() - started_at >= host_wait_timeout_s(files_by_host, self._spec):
                    self._emit("going-on-without", hosts=sorted(set(self._agents) - set(files_by_host)))
                    break
        finally:
            for task in fetches:
                task.cancel()
        return files_by_host

    async def _check_hosts(self, answered: Collection[str]) -> None:
        """Before the first start, raise `CannotStart` if a host has unusable directories or busy ports."""
        agents = {address: self._agents[address] for address in answered}
        if problems := await _find_host_problems(agents, self._spec.plan()):
            raise CannotStart(f"{problems} (to use other ports, pass --port-offset)")

    def _files_for(self, address: str, files: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return a host's share of *files*. Only hosts that run Raft get the Raft password."""
        return without_secrets(files, () if address in self._spec.placement.groups else (RAFT_PASSWORD_FILE,))

    async def _deliver(self, address: str) -> None:
        """Send a host its files."""
        files = self._files_for(address, self._files)
        files[SPEC_FILE] = msgspec.json.encode(self._spec)
        files[STATE_FILE] = msgspec.json.encode(self._spec.run_state())
        await _await_result(self._agents[address].deliver.remote(files))
        self._emit("delivered", address=address)

    # Monitoring

    def _update_host_watchers(self) -> None:
        for address in self._host_watchers.keys() - self._agents.keys():
            self._host_watchers.pop(address).cancel()
            self._registry.reachable.discard(address)
            self._sent_endpoints.pop(address, None)
        for address in self._agents.keys() - self._host_watchers.keys():
            self._host_watchers[address] = self._tasks.create_task(self._watch_host(address))

    async def _watch_host(self, address: str) -> None:
        """Monitor one host until cancelled: track its processes and reachability, and redeliver missing files."""
        known = ""
        pending: asyncio.Future[Any] | None = None
        while True:
            agent = self._agents[address]
            pending = pending or asyncio.wrap_future(agent.poll_report.remote(known, REPORT_POLL_S).future())
            await asyncio.wait({pending}, timeout=SILENT_S_MAX)
            try:
                if not pending.done():
                    raise TimeoutError("silent")  # keep the call pending: the host responds to it when it is back
                answered = pending
                pending = None
                known, content = answered.result()
                report = msgspec.json.decode(content, type=HostReport)
                if report.order_version > self._spec.version:
                    raise NewerSpecFound(
                        f"{address} has spec version {report.order_version}, the controller has {self._spec.version}"
                    )
                await self._update_files(address, report)
                self._on_report(address, report)
            except NewerSpecFound:
                raise
            except Exception as error:
                known = ""
                self._on_unreachable(address, error)
                await asyncio.sleep(RETRY_S)

    async def _update_files(self, address: str, report: HostReport) -> None:
        """Send a host the files that it lacks. A host whose disk is full gets them after a later report."""
        try:
            if not report.delivered or report.order_version < self._spec.version:
                await self._deliver(address)
            await self._send_endpoints(address)
        except OSError as error:
            self._log.warning("writing files on host failed", host=address, error=str(error)[-ERROR_LENGTH_MAX:])

    async def _record_events(self) -> None:
        """Have an agent record the events that only the controller sees: if possible, the one on its own host."""
        while True:
            await asyncio.sleep(host_losses.POLL_S)
            self._unrecorded += self._losses.poll(host_losses.roles_by_host(self._spec, self._plan), time.time())
            reachable = self._registry.reachable & self._agents.keys()
            while self._unrecorded and reachable:
                agent = self._agents[self._address if self._address in reachable else min(reachable)]
                agent.request.remote("record-event", {"event": msgspec.to_builtins(self._unrecorded.popleft())})

    async def _watch_ray_hosts(self) -> None:
        while True:
            await asyncio.sleep(RAY_HOSTS_POLL_S)
            try:
                await self._read_ray_hosts()
            except Exception as error:  # for example, the Ray head is down
                self._log.warning("listing Ray's hosts failed", error=repr(error))

    async def _read_ray_hosts(self) -> None:
        hosts = read_hosts(await asyncio.to_thread(self._ray.nodes))
        self._losses.on_response(host_losses.head_of(self._spec), time.time())
        if hosts != self._ray_hosts:
            self._ray_hosts = hosts
            self._changed.set()

    async def _recreate_killed_actors(self) -> None:
        """Recreate the actors that Ray does not restart, which are those that `ray.kill` removed."""
        while True:
            await asyncio.sleep(MISSING_ACTORS_POLL_S)
            if self._registry.all_serving and self._registry.reachable >= self._agents.keys():
                continue
            try:
                async with self._recreating:
                    await self._recreate_missing()
            except Exception as error:  # for example, the Ray head is down
                self._log.warning("recreating killed actors failed", error=repr(error))

    async def _keep_jaeger_running(self) -> None:
        """Recreate Jaeger's actor if it is gone or silent. A restarted head may not know that the actor has died."""
        while True:
            cluster = self._ray.ClusterActors(self._spec)
            try:
                await asyncio.to_thread(cluster.ensure_jaeger_responds)
            except Exception as error:  # for example, the Ray head is down
                self._log.warning("recreating Jaeger failed", error=repr(error))
            await asyncio.sleep(JAEGER_POLL_S)

    async def _recreate_missing(self) -> None:
        cluster = self._ray.ClusterActors(self._spec)
        existing = await asyncio.to_thread(cluster.existing_names)
        for address in self._agents:
            if self._ray.AGENT_PREFIX + address not in existing:
                self._agents[address] = await asyncio.to_thread(cluster.ensure_agent, address)
        if missing := [each for each in self._plan if each.actor_name not in existing]:
            self._log.info("recreating killed actors", components=[each.actor_name for each in missing])
            self._handles |= await asyncio.to_thread(cluster.ensure_components, missing)

    def _on_report(self, address: str, report: HostReport) -> None:
        self._losses.on_response(address, time.time(), report.agent_pid)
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

    async def _publish_endpoints(self) -> None:
        """Rebuild and distribute ``endpoints.json`` after every change."""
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
                generated=decode_generated_accounts(self._files.get(ACCOUNTS_FILE)),
                ray_hosts=self._ray_hosts,
            )
            self._endpoints = found.encode()
            self._public_endpoints = found.without_secret_keys().encode()
            sending = (self._send_endpoints(address) for address in list(self._registry.reachable))
            await asyncio.gather(*sending, return_exceptions=True)  # a host that fails now gets the file later
            if not self._is_ready and self._registry.all_serving:
                self._is_ready = True
                self._emit("ready")
                if self._is_first_start:
                    self._unrecorded.append(Event(Kind.OPERATOR, CLUSTER, self._spec.command_at, time.time(), "up"))

    async def _send_endpoints(self, address: str) -> None:
        """Send ``endpoints.json`` to a host, unless it has the current content. An outage forces a resend."""
        content = self._endpoints
        if content and self._sent_endpoints.get(address) != content:
            sent = self._agents[address].write_endpoints.remote(content)
            await asyncio.wait_for(asyncio.wrap_future(sent.future()), SEND_S_MAX)
            self._sent_endpoints[address] = content

    async def _handle_endpoints(self, request: web.Request) -> web.Response:
        if not self._endpoints:
            return web.Response(status=503, text="still starting\n")
        return web.Response(body=self._public_endpoints, content_type="application/json")

    def _emit(self, event: str, **details: Any) -> None:
        after_s = round(time.time() - self._spec.command_at, 3)
        self._events.append({"event": event, "after_s": after_s, **details})
        self._event_count += 1
        del self._events[:-EVENTS_MAX]
        self._log.info(event, **details)

    def _unresponsive_hosts(self) -> str:
        return ", ".join(address for address in self._agents if address not in self._files_by_host) or "none"


Keeper = Controller
"""The name under which the actor loads the controller. It determines the name of the log file, ``Keeper-0.jsonl``."""


async def _await_result(reference: Any) -> Any:
    """Await the result of a Ray call to an agent, for at most `START_S_MAX`."""
    return await asyncio.wait_for(asyncio.wrap_future(reference.future()), START_S_MAX)


async def _find_host_problems(agents: Mapping[str, Any], plan: list[ComponentPlan]) -> str:
    """Describe the unusable directories and busy ports that keep the hosts of *agents* from running *plan*."""

    async def check(address: str) -> list[str]:
        wanted = [socket for each in plan if each.host == address for socket in listen_addresses(each)]
        reason = await _await_result(agents[address].prepare.remote())
        busy = await _await_result(agents[address].busy_addresses.remote(wanted))
        return [*([f"{address}: {reason}"] if reason else []), *(f"{each} is in use" for each in busy)]

    return "; ".join(problem for found in await asyncio.gather(*map(check, agents)) for problem in found)


def complete_files(
    files_by_host: list[Mapping[str, bytes]], spec: ClusterSpec
) -> tuple[dict[str, bytes], dict[str, Any]]:
    """Merge the hosts' genesis and secret files, generating any that no host has.

    Returns:
        The files by name, and the content of ``chain.json``.

    Raises:
        ChainMismatch: If two hosts have different versions of a file.
    """
    with tempfile.TemporaryDirectory(prefix="flashblocks-") as name:
        directory = Path(name)
        for file in (*DATA_FILES, *OPTIONAL_FILES):
            contents = {files[file] for files in files_by_host if file in files}
            if len(contents) > 1 and file not in SECRET_NAMES:  # those differ during a rotation
                raise data_directory.ChainMismatch(f"the hosts have different versions of {file} in {spec.data_dir}")
            for content in contents:
                (directory / file).write_bytes(content)
        secrets = merge_secrets(files_by_host)
        try:
            chain = data_directory.prepare_data_directory(directory, spec.options, int(time.time()), is_multi_host=True)
        except data_directory.ChainMismatch as error:
            raise data_directory.ChainMismatch(str(error).replace(name, spec.data_dir)) from None
        # Hosts write the files in this order, so that none has a genesis without the keys of its accounts.
        names = [*(file for file in OPTIONAL_FILES if (directory / file).exists()), *DATA_FILES]
        if spec.options.seats.get("op-node"):  # for another L1 than the simulated one, the operator provides the rest
            names += [DEPENDENCY_SET_FILE, *(() if spec.options.l1 else (ROLLUP_FILE, L1_CHAIN_FILE))]
        return {file: (directory / file).read_bytes() for file in names} | secrets, chain
