"""The live page component: serves the page and streams cluster events to browsers. It is not on the data path."""

import asyncio
import os
import tempfile
import time
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.options import Group, Host, LogLevel, Name
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.http.fast_path import PostResponse
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected, RpcResponseTooLarge
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.operator_methods import Operators, require_token, restrict_to_operators
from flashblocks.actors.links.jsonrpc.server import Access, CallRules, ExtraPaths, Method
from flashblocks.actors.links.jsonrpc.session import RpcSession
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.chaos.target import DrillError
from flashblocks.cli.output import CommandError
from flashblocks.cli.page.drill_runner import DrillRunner
from flashblocks.cli.page.fault_injector import FaultInjector
from flashblocks.cli.page.guarantees import GuaranteeTracker
from flashblocks.cli.page.monitor import ClusterMonitor
from flashblocks.cli.page.page_target import PageTarget
from flashblocks.cli.page.static_files import ROUTES, serve_index
from flashblocks.cli.page.timeline import TimelineReader, read_local_timeline
from flashblocks.cli.trace.command import read_trace
from flashblocks.page.event_log import EventLog
from flashblocks.page.events import Event
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.logs import Logger
from flashblocks.wire.files import FILE_BYTES_MAX, FileError, decode_text
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, SERVER_ERROR, RpcError

MONITOR_LINGER_S = 10.0
"""How long monitoring continues after the last browser disconnects, in case the page is only being reloaded."""

SIZE_POLL_S = 1.0
NODE_CALL_S_MAX = 10.0
HOPS_WINDOW_S = 10.0
HOPS_REUSE_S = 3.0
READ_ONLY_PREFIXES = ("eth_get", "eth_blockNumber", "eth_call", "debug_traceTransaction")
LOOPBACK = ("127.0.0.1", "::1", "localhost")


class Settings(ServerLimits, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the live page."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    port: Annotated[int, Meta(description="TCP port that serves the page; 0 picks a free port")] = 8090
    data_dir: Annotated[
        str,
        Meta(
            description="Directory for logs and saved drill histories; if empty, histories go to the temporary "
            "directory"
        ),
    ] = ""
    log_level: LogLevel = "info"
    endpoints_path: Annotated[str, Meta(description="Path to the cluster's endpoints.json")]
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the cluster's JWT secret, which protects the fault controls when --host is "
            "not loopback; if empty, they are disabled there"
        ),
    ] = ""
    operator_addresses: Annotated[
        tuple[str, ...],
        Meta(description="IP addresses or networks that may inject faults without a JWT; !ADDRESS always needs one"),
    ] = ()
    connections_max: Annotated[int, Meta(description="Maximum number of open connections")] = 256


class Page:
    """The live page server of one cluster. It monitors the cluster only while a browser is connected."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        platform = platform.for_chain_of(settings)
        self.settings = settings
        self._log = log
        self._platform = platform
        self._clock = platform.schedule_time
        self._target = PageTarget(Path(settings.endpoints_path), rpc_client=platform.rpc_client)
        self._genesis_hash: str | None = None  # of the chain that the event log and the guarantees describe
        self._event_log = EventLog()
        self._guarantees = GuaranteeTracker()
        self._encode = msgspec.json.Encoder().encode
        self._subscribers: set[RpcSession] = set()
        self._tasks = Tasks()
        self._monitor_task: asyncio.Task[None] | None = None
        self._monitor_lock = asyncio.Lock()  # a cancelled monitor ends before the next one starts
        self._linger_timer: asyncio.TimerHandle | None = None
        self._upload_lock = asyncio.Lock()  # a history takes many times its size in memory
        self._sent_timeline: dict[str, Any] | None = None
        self._hops_lock = asyncio.Lock()
        self._hops: Any = None
        self._hops_expire_at = 0.0
        self._faults = FaultInjector(self._target, self._publish, self._clock)
        self._drills = DrillRunner(
            self._target, Path(settings.data_dir or tempfile.gettempdir()) / "drills", self._publish, self._clock
        )
        secret = read_jwt_secret(settings.jwt_secret_path)
        buttons: dict[str, Method] = {
            "page_press": self._inject_fault,
            "page_drill": self._start_drill,
            "page_load": self._start_load,
        }
        self._operators: Operators | None = None
        if settings.host in LOOPBACK or settings.operator_addresses:
            self._operators = Operators(secret, settings.operator_addresses)
            buttons = restrict_to_operators(buttons, secret, settings.operator_addresses)
        else:
            buttons = require_token(secret, buttons)
        self.server = platform.rpc_server(
            settings.host,
            settings.port,
            {
                "flashblocks_status": self._status,
                "page_uploadLimit": self._upload_limit,
                "page_kept": self._saved_histories,
                "page_trace": self._trace,
                "page_hops": self._recent_hops,
                **buttons,
            },
            rules=CallRules(session_methods={"page_follow": self._subscribe}, fallback=self._forward_to_node),
            name="page",
            access=Access(method_secrets=[secret]),
            log=log,
            paths=ExtraPaths(home=serve_index, routes=ROUTES, posts={"/replay": self._replay}),
            limits=settings,
        )

    async def start(self) -> None:
        """Bind and serve."""
        await self.server.start()

    async def run(self) -> None:
        """Wait until a background task fails, and raise its exception."""
        await self._tasks.wait()

    async def close(self) -> None:
        """Stop monitoring, lift active faults, stop running drills and close the server."""
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        await self._tasks.close()
        await self._faults.close()
        await self._drills.close()
        await self.server.close()
        await self._target.close()

    def status(self) -> dict[str, Any]:
        """Return the component's identity and the number of connected browsers."""
        return {"component": "page", "name": self.settings.name, "pid": os.getpid(), "open": len(self._subscribers)}

    async def _status(self) -> dict[str, Any]:
        return self.status()

    async def _subscribe(self, session: RpcSession) -> dict[str, Any]:
        """Return the cluster summary and recent events, and send later events to `session` as notifications."""
        endpoints = self._endpoints()
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        if session not in self._subscribers:
            self._subscribers.add(session)
            session.on_close.append(lambda: self._on_unsubscribed(session))
        if self._monitor_task is None:
            if endpoints.genesis_hash != self._genesis_hash:
                self._genesis_hash = endpoints.genesis_hash
                self._event_log = EventLog()
                self._guarantees = GuaranteeTracker()
            self._monitor_task = self._tasks.spawn(self._monitor())
        drills = await asyncio.to_thread(self._drills.available_drills)
        timeline = await asyncio.to_thread(read_local_timeline, endpoints)
        self._sent_timeline = None  # the other hosts' events follow, so that the page does not wait for them
        return {
            "cluster": cluster_summary(endpoints),
            "buttons": self._faults.available_faults(),
            "drills": drills,
            "timeline": timeline,
            "token": self._operators is None or not self._operators.include_caller(),
            "events": msgspec.to_builtins(self._event_log.all()),
        }

    def _endpoints(self) -> Endpoints:
        try:
            return self._target.endpoints()
        except DrillError:
            raise RpcError(SERVER_ERROR, "the cluster is still starting, or has stopped") from None

    async def _monitor(self) -> None:
        """Monitor the cluster until cancelled or until the cluster stops. Start afresh when it has been scaled."""
        try:
            while True:
                async with self._monitor_lock, asyncio.TaskGroup() as tasks:
                    monitor = ClusterMonitor(self._target, self._guarantees, self._publish, self._platform)
                    monitoring = tasks.create_task(monitor.run())
                    following = tasks.create_task(self._follow_timeline())
                    await self._announce_next_size()
                    monitoring.cancel()
                    following.cancel()
        except* DrillError as errors:
            self._log.info("cluster stopped; monitoring ends", error=str(errors.exceptions[0]))
            self._monitor_task = None
            for session in self._subscribers:
                session.notify("page_stopped", None)

    async def _follow_timeline(self) -> None:
        """Send the browsers the events of `flashblocks trace events` whenever they change."""
        with TimelineReader() as reader:
            while True:
                if (timeline := await reader.poll(self._target.endpoints())) != self._sent_timeline:
                    self._sent_timeline = timeline
                    for session in self._subscribers:
                        session.notify("page_event", {"kind": "timeline", "at": self._clock(), **timeline})

    async def _announce_next_size(self) -> None:
        """Wait until the cluster's summary changes, and send the new one to the browsers."""
        known = cluster_summary(self._target.endpoints())
        while (summary := cluster_summary(self._target.endpoints())) == known:  # noqa: ASYNC110
            await asyncio.sleep(SIZE_POLL_S)
        for session in self._subscribers:
            session.notify("page_cluster", summary)

    async def _inject_fault(self, kind: str, who: str, shown_leader: str | None = None) -> bool:
        """Inject a fault into a component, a group or the leader, which must still be the one that the user saw."""
        try:
            await self._faults.inject(str(kind), str(who), str(shown_leader or ""))
        except DrillError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        self._log.info("pressed", kind=kind, who=who)
        return True

    async def _start_drill(self, name: str) -> bool:
        """Start a drill from the catalogue; its progress is published as events."""
        try:
            self._drills.start(str(name))
        except DrillError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        return True

    async def _start_load(self) -> bool:
        """Start sending test transactions."""
        try:
            await self._drills.start_load()
        except DrillError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        return True

    async def _saved_histories(self, name: str = "") -> Any:
        """Return the names of the saved drill histories or, given a name, that history as replay data."""
        if not name:
            return self._drills.saved_histories()
        try:
            return await asyncio.to_thread(_replay_history, self._drills.read_history(str(name)))
        except DrillError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        except ValueError as error:
            raise RpcError(SERVER_ERROR, f"{name}: {error}") from None

    async def _upload_limit(self) -> int:
        """Return the size in bytes of the largest file that `_replay` accepts."""
        return self.settings.request_size_bytes_max

    async def _replay(self, content: bytes) -> PostResponse:
        """Convert an uploaded history file to replay data, or respond with the reason why it is not a history."""
        try:
            async with self._upload_lock:
                played = await asyncio.to_thread(_replay_history, content, self.settings.request_size_bytes_max)
        except ValueError as error:
            return PostResponse(str(error).encode(), "text/plain; charset=utf-8", status=400)
        return PostResponse(self._encode(played), "application/json")

    async def _trace(self, what: str) -> Any:
        """Return the `flashblocks trace` result for any subject, or null if there is no trace yet."""
        try:
            return await asyncio.to_thread(read_trace, Path(self._endpoints().data_dir), str(what))
        except CommandError as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None

    async def _recent_hops(self) -> Any:
        """Return the summary of recent transactions' traces. All browsers share one reading of the files."""
        async with self._hops_lock:
            if time.monotonic() >= self._hops_expire_at:
                self._hops = await asyncio.to_thread(_read_hops, Path(self._endpoints().data_dir))
                self._hops_expire_at = time.monotonic() + HOPS_REUSE_S
            return self._hops

    async def _forward_to_node(self, method: str, params: list[Any]) -> Any:
        """Forward a read-only RPC call from the page to the first rpc-node."""
        node = self._endpoints().rpc
        if not method.startswith(READ_ONLY_PREFIXES) or node is None:
            raise RpcError(METHOD_NOT_FOUND, f"the page does not forward {method[:100]}")
        try:
            return await self._target.client(node.http).call(method, *params, timeout_s=NODE_CALL_S_MAX)
        except RpcRejected as error:
            raise RpcError(error.code, error.message, error.data) from None
        except RpcResponseTooLarge:
            raise RpcError(SERVER_ERROR, "the rpc-node's response is too large") from None
        except RpcNoResponse:
            raise RpcError(SERVER_ERROR, "the rpc-node does not respond", {"temporary": True}) from None

    def _on_unsubscribed(self, session: RpcSession) -> None:
        self._subscribers.discard(session)
        if not self._subscribers:
            self._linger_timer = asyncio.get_running_loop().call_later(MONITOR_LINGER_S, self._stop_monitoring)

    def _stop_monitoring(self) -> None:
        if self._monitor_task is not None and not self._subscribers:
            self._monitor_task.cancel()
            self._monitor_task = None

    def _publish(self, event: Event) -> None:
        self._event_log.add(event)
        text = b'{"jsonrpc":"2.0","method":"page_event","params":' + self._encode(event) + b"}"
        for session in self._subscribers:
            session.send(text)


def _read_hops(data_dir: Path) -> Any:
    from flashblocks.chaos.checking.service_levels import P99_SAMPLES_MIN
    from flashblocks.tracing.summary import summarize
    from flashblocks.tracing.window import read_window

    until = time.time() - EXPORT_S
    section = summarize(read_window(data_dir, until - HOPS_WINDOW_S, until)).transactions
    return msgspec.to_builtins(section) | {"p99_samples_min": P99_SAMPLES_MIN}


def _replay_history(content: bytes, bytes_max: int = FILE_BYTES_MAX) -> Any:
    """Return the replay data of a history file. Raise ValueError with the cause; the caller adds the name."""
    from flashblocks.chaos.history import decode
    from flashblocks.cli.page.replay import replay  # imported lazily: it loads the whole drill catalogue

    try:
        text = decode_text(content, "")
    except FileError as error:
        raise ValueError(str(error).removeprefix(": ")) from None
    if len(text) > bytes_max:
        raise ValueError(f"larger than the limit of {bytes_max:,} bytes when unpacked; use flashblocks drill report")
    return msgspec.to_builtins(replay(list(decode(text))))


def cluster_summary(endpoints: Endpoints) -> dict[str, Any]:
    """Return the cluster description that the page needs, without generated keys or file paths."""
    forked = endpoints.forked
    return {
        "name": endpoints.name,
        "chain_id": endpoints.chain_id,
        "genesis_hash": endpoints.genesis_hash,
        **({"forked": {"chainId": forked.chain_id, "number": forked.number}} if forked else {}),
        "rpc": msgspec.to_builtins(endpoints.rpc),
        "accounts": [account.address for account in endpoints.accounts],
        "keys": {account.address: account.private_key for account in endpoints.without_secret_keys().accounts},
        "jaeger": endpoints.jaeger,
        "stream": endpoints.stream,
        "block_time_s": endpoints.block_time_s,
        "flashblock_time_ms": endpoints.flashblock_time_ms,
        "groups": {group.name: list(group.actors) for group in endpoints.groups},
        "others": {each.name: [component] for component, found in endpoints.edge().items() for each in found},
    }
