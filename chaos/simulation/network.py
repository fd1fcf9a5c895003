"""The in-memory network: calls, links and lifelines between simulated processes, with their failures.

The hosts are the groups and the edge (proxies, rpc-node, clients). Nothing is lost within a host. Between hosts, a
call may be lost or get a late response. A link preserves order like TCP, retransmits what is lost, stalls while its
path is cut, and breaks after LINK_SILENCE_S without contact. One end of a cut path may be an address, `slot:port`,
in place of its host.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from functools import partial
from types import CoroutineType
from typing import Any, NamedTuple

from flashblocks.actors.conductor.raft_supervisor import RaftStopped
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.bandwidth import Bottleneck
from flashblocks.chaos.simulation.kernel import (
    EventFilter,
    Process,
    VirtualClock,
    every_event,
    fail_future,
    resolve_future,
    running_process,
)
from flashblocks.execution.chain.persistence import REWOUND_BELOW_OLDEST_STATE
from flashblocks.execution.chain.store import StoreCorrupt, StoreError
from flashblocks.raft.journal import StorageError
from flashblocks.wire.jsonrpc import INTERNAL_ERROR, SERVER_ERROR, RpcError

LOCAL_S_MIN = 0.0002
LOCAL_S_SPREAD = 0.0006
REMOTE_S_MIN = 0.0004
REMOTE_S_SPREAD = 0.0016
STRAGGLER_SHARE = 0.01
STRAGGLER_S_MAX = 0.040
LINK_SILENCE_S = 3.0
RETRANSMIT_S = 0.2
RESTART_S = 0.3
LINK_RETRY_S_FIRST = 0.05
LINK_RETRY_S_MAX = 0.5
LIFELINE_RETRY_S_MIN = 0.02
LIFELINE_RETRY_S_MAX = 0.4
DEATH_NOTICE_S = 0.001


def split_url(url: str) -> tuple[str, str]:
    """Return the slot and the port of `[scheme://]slot[:port[/path][?query]]`."""
    slot, _, rest = url.rpartition("://")[2].partition(":")
    return slot, rest.partition("/")[0].partition("?")[0]


class PathImpairment(NamedTuple):
    """Loss probability and extra delay on the path from one host to another."""

    loss_share: float
    delay_s_max: float


class ComponentSlot:
    """A named component in the network. Its disk persists while its process is killed and restarted."""

    def __init__(
        self, network: Network, name: str, host: str, factory: Callable[[Process, Any], Any], disk: Any
    ) -> None:
        self.name = name
        self.host = host
        self.disk = disk
        self._network = network
        self._factory = factory
        self.process: Process | None = None
        self.component: Any = None
        self.is_kept_down = False
        self.exits = 0
        """How often the component has exited because of its store."""

    def start(self) -> None:
        """Start the component from its disk, unless it is already running or is kept down."""
        if self.process is not None or self.is_kept_down:
            return
        self.process = Process(self._network.clock, self.name, self.host)
        self.process.is_expected = partial(self._is_store_failure, self.process)
        try:
            self.process.run_inside(self._create_component, self.process)
        except Exception as error:
            if not self.process.is_expected(error):
                raise
            self.kill()
            self._network.clock.after(RESTART_S, None, self.start)
        else:
            self._network.on_start(self)

    def _create_component(self, process: Process) -> None:
        self.component = self._factory(process, self.disk)
        startup = self.component.start()
        if type(startup) is CoroutineType:
            process.spawn(self._run_component(startup, self.component))

    async def _run_component(self, startup: Coroutine[Any, Any, None], component: Any) -> None:
        """Run a component as `actors.component.process` does. Restart it, as Ray does, if its store calls for that."""
        process = running_process()
        try:
            await startup
            await component.run()
        except Exception as error:
            if not process.is_expected(error):
                raise
            self.exits += 1
            self._network.clock.after(0.0, None, self.kill)
            self._network.clock.after(RESTART_S, None, self.start)

    def _is_store_failure(self, process: Process, error: BaseException) -> bool:
        """Return whether an injected fault of the disk, or a rewind that is too deep for the store, explains it."""
        if isinstance(error, BaseExceptionGroup):
            return all(self._is_store_failure(process, each) for each in error.exceptions)
        if isinstance(error, StoreCorrupt):
            return REWOUND_BELOW_OLDEST_STATE in str(error) or self.disk.is_damaged or process.has_disk_error
        if isinstance(error, RaftStopped):
            return process.has_disk_error and os.strerror(errno.EIO) in str(error)
        return process.has_disk_error and isinstance(error, StoreError | StorageError | OSError)

    def kill(self) -> None:
        """Kill the component's process, like SIGKILL."""
        process = self.process
        self.process = None
        if process is not None:
            process.kill()
            self._network.on_death(self, process)
            self.component = None

    def pause(self, defers: EventFilter = every_event) -> None:
        """Stop the component's process, like SIGSTOP, or only the thread whose events `defers` selects."""
        if self.process is not None and not (self.process.paused and self.process.defers in (every_event, defers)):
            self.process.pause(defers)
            self._network.on_pause(self.process)

    def wake(self) -> None:
        """Resume the component's process, like SIGCONT."""
        if self.process is not None and self.process.paused:
            self.process.wake()


class Network:
    """The simulated network, which carries all traffic between component slots and applies network faults."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self.slots: dict[str, ComponentSlot] = {}
        self.cut: dict[tuple[str, str], float] = {}
        self.impairments: dict[tuple[str, str], PathImpairment] = {}
        self.regions: dict[str, int] = {}
        """The region of each host. The others are in region 0."""
        self.round_trip_s = 0.0
        """Between two regions."""
        self.bottlenecks: dict[tuple[str, str], Bottleneck] = {}
        """What limits Raft's messages on the path from one host to another. The other paths have no rate."""
        self._bottlenecks_by_paths: dict[tuple[tuple[str, str], ...], Bottleneck] = {}
        self.connections: dict[Connection, None] = {}
        self._lifelines: dict[str, list[tuple[Process, Callable[[bool], None], list[bool]]]] = {}
        self._serving: dict[Process, dict[_Call, None]] = {}

    def add(self, name: str, host: str, factory: Callable[[Process, Any], Any], disk: Any = None) -> ComponentSlot:
        """Register a component on `host`. `factory(process, disk)` creates the component on every start."""
        slot = self.slots[name] = ComponentSlot(self, name, host, factory, disk)
        return slot

    def limit_rate(self, source: str, targets: Iterable[str], mbit: float) -> None:
        """Let the paths from one host to these others share `mbit` Mbit/s, or change the rate that they share."""
        paths = tuple((source, target) for target in targets)
        bottleneck = self._bottlenecks_by_paths.setdefault(paths, Bottleneck(self.clock, mbit))
        bottleneck.mbit = mbit
        self.bottlenecks |= dict.fromkeys(paths, bottleneck)

    def delay_s(self, source: str, target: str) -> float:
        """Return a random one-way delay between two hosts, in seconds."""
        draw = self.clock.draw
        if source == target:
            return LOCAL_S_MIN + LOCAL_S_SPREAD * draw()
        delay = REMOTE_S_MIN + REMOTE_S_SPREAD * draw() + self.distance_s(source, target)
        if draw() < STRAGGLER_SHARE:
            delay += STRAGGLER_S_MAX * draw()
        impairment = self.impairments.get((source, target)) if self.impairments else None
        return delay if impairment is None else delay + impairment.delay_s_max * draw()

    def distance_s(self, source: str, target: str) -> float:
        """Return the one-way delay between the regions of two hosts."""
        return 0.0 if self.regions.get(source, 0) == self.regions.get(target, 0) else self.round_trip_s / 2

    def is_cut(self, source: str, target: str, address: str = "", for_s: float = 0.0) -> bool:
        """Return whether the path between two hosts, or only that of a server's `address`, has been cut for `for_s`."""
        if not self.cut:
            return False
        paths = ((source, target), (source, address), (address, target))
        return any(path in self.cut and self.clock.now - self.cut[path] >= for_s for path in paths)

    def has_been_cut_for(self, one: str, other: str, seconds: float, address: str = "") -> bool:
        """Return whether the path between two hosts has been cut, in either direction, for at least `seconds`."""
        return self.is_cut(one, other, address, seconds) or self.is_cut(other, one, address, seconds)

    def reachable(self, source: str, target: str, address: str = "") -> bool:
        """Return whether the path between two hosts is open in both directions."""
        return not self.has_been_cut_for(source, target, 0.0, address)

    def cut_path(self, source: str, target: str) -> None:
        """Cut the path from `source` to `target`. The reverse direction is unaffected."""
        self.cut.setdefault((source, target), self.clock.now)
        self.clock.after(LINK_SILENCE_S + 0.001, None, self._close_silent_connections)

    def restore_path(self, source: str, target: str) -> None:
        """Restore a cut path and deliver the link messages that stalled on it."""
        if self.cut.pop((source, target), None) is not None:
            for connection in list(self.connections):
                connection.flush()

    def restore_all(self) -> None:
        """Restore every cut path and remove all impairments."""
        self.impairments.clear()
        for path in list(self.cut):
            self.restore_path(*path)

    # Calls

    def call(self, caller: Process, slot: str, port: str, *arguments: Any, timeout_s: float) -> asyncio.Future[Any]:
        """Call a component's port.

        The future gives the result, RpcRejected, or RpcNoResponse by `timeout_s`.
        """
        target = self.slots[slot]
        future = self.clock.create_future()
        unanswered = [future]  # the response empties it, or the timer would keep the result in memory
        self.clock.after(timeout_s, caller, _time_out, unanswered)
        path = (caller.host, target.host)
        if self.is_cut(*path, f"{slot}:{port}") or not caller.alive or self.is_lost(path):
            return future
        call = _Call(self, caller, target, port, arguments, future, unanswered)
        self.clock.after(self.delay_s(*path), None, call.arrive)
        return future

    def is_lost(self, path: tuple[str, str]) -> bool:
        """Return whether the next packet on a path is lost."""
        impairment = self.impairments.get(path) if self.impairments else None
        return impairment is not None and self.clock.draw() < impairment.loss_share

    def reply(self, call: _Call, function: Callable[..., Any], outcome: Any) -> None:
        """Deliver a response to the caller, unless the return path is cut or drops it."""
        path = (call.target.host, call.caller.host)
        if not self.is_cut(*path, f"{call.target.name}:{call.port}") and not self.is_lost(path):
            self.clock.after(self.delay_s(*path), call.caller, call.complete, function, outcome)

    def serving(self, process: Process) -> dict[_Call, None]:
        """Return the calls that a process is currently handling."""
        return self._serving.setdefault(process, {})

    # Lifelines

    def watch(self, process: Process, slot: str, on_change: Callable[[bool], None]) -> None:
        """Call `on_change(False)` immediately when the component dies, and `on_change(True)` soon after it starts."""
        entry = (process, on_change, [False])
        self._lifelines.setdefault(slot, []).append(entry)
        self._probe_lifeline(slot, entry)

    def _probe_lifeline(self, slot: str, entry: tuple[Process, Callable[[bool], None], list[bool]]) -> None:
        process, on_change, known = entry
        target = self.slots[slot].process
        if target is not None and not target.paused and not known[0]:
            known[0] = True
            process.after(DEATH_NOTICE_S, on_change, True)
        elif target is not None and not known[0]:
            process.after(LIFELINE_RETRY_S_MAX, self._probe_lifeline, slot, entry)

    def on_start(self, slot: ComponentSlot) -> None:
        """Notify a component's watchers, after a reconnect delay, that it has started."""
        for entry in self._lifelines.get(slot.name, ()):
            if entry[0].alive:
                spread = LIFELINE_RETRY_S_MIN + LIFELINE_RETRY_S_MAX * self.clock.draw()
                entry[0].after(spread, self._probe_lifeline, slot.name, entry)

    def on_death(self, slot: ComponentSlot, process: Process) -> None:
        """Close a dead process's connections, as its kernel would. Peers notice promptly if the path is open."""
        entries = self._lifelines.get(slot.name, [])
        entries[:] = [entry for entry in entries if entry[0].alive]
        for watcher, on_change, known in entries:
            if known[0]:
                known[0] = False
                watcher.after(DEATH_NOTICE_S, on_change, False)
        for call in self._serving.pop(process, {}):
            self.reply(call, fail_future, RpcNoResponse("connection closed"))
        for connection in list(self.connections):
            if process in (connection.client, connection.server):
                connection.on_process_death(process)

    def close_port(self, process: Process, port: str) -> None:
        """Stop serving a port and break the connections that it accepted."""
        endpoint = process.ports.pop(port, None)
        for connection in list(self.connections):
            if connection.endpoint is endpoint:
                connection.break_now()

    def on_pause(self, process: Process) -> None:
        """Break a paused process's links after LINK_SILENCE_S, because peers can detect a hang only by silence."""
        self.clock.after(LINK_SILENCE_S + 0.001, None, self._close_silent_connections)

    def _close_silent_connections(self) -> None:
        now = self.clock.now
        for connection in list(self.connections):
            ends = (connection.client, connection.server)
            silent = (end for end in ends if end.paused and end.defers(connection.send))
            hung = any(now - end.paused_at >= LINK_SILENCE_S for end in silent)
            if hung or self.has_been_cut_for(ends[0].host, ends[1].host, LINK_SILENCE_S, connection.address):
                connection.break_now()


def _time_out(unanswered: list[asyncio.Future[Any]]) -> None:
    if unanswered:
        fail_future(unanswered[0], RpcNoResponse("timeout"))


@dataclass(eq=False, slots=True)
class _Call:
    network: Network
    caller: Process
    target: ComponentSlot
    port: str
    arguments: tuple[Any, ...]
    future: asyncio.Future[Any]
    unanswered: list[asyncio.Future[Any]]

    def complete(self, function: Callable[..., Any], outcome: Any) -> None:
        self.unanswered.clear()
        function(self.future, outcome)

    def arrive(self) -> None:
        process = self.target.process
        if process is None:
            self._respond(fail_future, RpcNoResponse("connection refused"))
            return
        if process.paused or process.slow_s:
            self.network.serving(process)[self] = None
            self.network.clock.at(self.network.clock.now, process, self._serve, process)
        else:
            process.run_inside(self._serve, process)

    def _serve(self, process: Process) -> None:
        handler = process.ports.get(self.port)
        if handler is None:
            self._end(process, fail_future, RpcNoResponse("connection refused"))
            return
        try:
            result = handler(*self.arguments)
        except RpcError as error:
            self._end(process, fail_future, RpcRejected(error.code, error.message, error.data))
            return
        if type(result) is CoroutineType:
            self.network.serving(process)[self] = None
            self.network.clock.create_task(self._finish(process, result))
        else:
            self._end(process, resolve_future, result)

    async def _finish(self, process: Process, work: Coroutine[Any, Any, Any]) -> None:
        try:
            result = await work
        except RpcError as error:
            self._end(process, fail_future, RpcRejected(error.code, error.message, error.data))
        except (RpcRejected, RpcNoResponse) as error:
            self._end(process, fail_future, RpcRejected(SERVER_ERROR, str(error)))
        except Exception as error:
            if process.is_expected(error):
                self._end(process, fail_future, RpcRejected(INTERNAL_ERROR, "internal error"))
            elif process.alive:  # otherwise it comes from cleanup code that awaited while the process was killed
                process.clock.bug = error
        else:
            self._end(process, resolve_future, result)

    def _end(self, process: Process, function: Callable[..., Any], outcome: Any) -> None:
        self.network.serving(process).pop(self, None)
        self._respond(function, outcome)

    def _respond(self, function: Callable[..., Any], outcome: Any) -> None:
        if self.caller.alive and not self.future.done():
            self.network.reply(self, function, outcome)


class Connection:
    """An established link, ordered in both directions until it breaks. `endpoint` is the server-side handler."""

    frames = True
    """Every simulated peer uses the binary frame protocol."""

    def __init__(
        self, network: Network, client: Process, server: Process, endpoint: Any, link: Any, address: str = ""
    ) -> None:
        self.address = address
        self.network = network
        self.client = client
        self.server = server
        self.endpoint = endpoint
        self._link = link
        self.remote = client.name
        self.broken = False
        self._due = {True: 0.0, False: 0.0}
        self._stalled: dict[bool, list[Any]] = {True: [], False: []}
        network.connections[self] = None

    def send(self, to_client: bool, message: Any) -> None:
        """Send a message to the client if `to_client`, otherwise to the server."""
        source, target = (self.server, self.client) if to_client else (self.client, self.server)
        if self.broken or not source.alive:
            return
        clock = self.network.clock
        delay_s = self.network.delay_s(source.host, target.host)
        if self.network.is_lost((source.host, target.host)):
            delay_s += RETRANSMIT_S
        due = max(self._due[to_client], clock.now + delay_s)
        self._due[to_client] = due
        clock.at(due, target, self._deliver, to_client, message)

    def _deliver(self, to_client: bool, message: Any) -> None:
        if self.broken:
            return
        source, target = (self.server, self.client) if to_client else (self.client, self.server)
        if self._stalled[to_client] or self.network.is_cut(source.host, target.host, self.address):
            self._stalled[to_client].append(message)
        elif to_client:
            self._link.deliver(message)
        else:
            self.endpoint.on_peer_frame(self, message)

    def to_client(self, message: Any) -> None:
        """Send a message from the server to the client."""
        self.send(True, message)

    def flush(self) -> None:
        """Resend the messages that stalled on a path that has been restored."""
        for to_client, stalled in self._stalled.items():
            source, target = (self.server, self.client) if to_client else (self.client, self.server)
            if stalled and not self.network.is_cut(source.host, target.host, self.address):
                messages = list(stalled)
                stalled.clear()
                for message in messages:
                    self.send(to_client, message)

    def on_process_death(self, dead: Process) -> None:
        """Break the connection because one end died: immediately, or after LINK_SILENCE_S if the path is cut."""
        other = self.server if dead is self.client else self.client
        if self.network.is_cut(dead.host, other.host, self.address):
            self.network.clock.after(LINK_SILENCE_S, None, self.break_now)
        elif distance_s := self.network.distance_s(dead.host, other.host):
            self.network.clock.at(max(self.network.clock.now + distance_s, *self._due.values()), None, self.break_now)
        else:
            self.break_now()

    def break_now(self) -> None:
        """Break the connection and notify both ends."""
        if self.broken:
            return
        self.broken = True
        self.network.connections.pop(self, None)
        self.client.after(DEATH_NOTICE_S, self._link.on_connection_lost, self)
        self.server.after(DEATH_NOTICE_S, self.endpoint.on_peer_lost, self)


class ReconnectingLink:
    """A client's link to `slot:port`, which reconnects automatically with backoff."""

    def __init__(
        self,
        network: Network,
        process: Process,
        slot: str,
        on_frame: Callable[[Any], None],
        on_change: Callable[[bool], None] | None = None,
        start: Callable[[], Any] = lambda: None,
    ) -> None:
        name, _, self._port = slot.partition(":")
        self._address = ":".join(split_url(slot))
        self.slot = network.slots[name]
        self.connection: Connection | None = None
        self._network = network
        self._process = process
        self._on_frame = on_frame
        self._on_change = on_change
        self._start = start
        self._retry_s = LINK_RETRY_S_FIRST
        self._closed = False
        self._try_connect()

    @property
    def connected(self) -> bool:
        """Whether the link is connected."""
        return self.connection is not None

    def send(self, message: Any) -> None:
        """Send a message to the server. The message is dropped if the link is down."""
        if self.connection is not None:
            self.connection.send(False, message)

    def deliver(self, message: Any) -> None:
        """Pass a received message to the client's handler."""
        self._on_frame(message)

    def close(self) -> None:
        """Close the link and stop reconnecting."""
        self._closed = True
        if self.connection is not None:
            self.connection.break_now()

    def _try_connect(self) -> None:
        if self._closed or self.connection is not None:
            return
        server = self.slot.process
        if self._endpoint_of(server) is None:
            self._process.after(self._retry_s * (0.5 + 0.5 * self._network.clock.draw()), self._try_connect)
            self._retry_s = min(2 * self._retry_s, LINK_RETRY_S_MAX)
            return
        assert server is not None
        self._process.after(2 * self._network.delay_s(self._process.host, self.slot.host), self._open, server)

    def _open(self, server: Process) -> None:
        if self._closed:
            return
        endpoint = self._endpoint_of(server)
        if endpoint is None:
            self._try_connect()
            return
        self._retry_s = LINK_RETRY_S_FIRST
        self.connection = Connection(self._network, self._process, server, endpoint, self, self._address)
        if self._on_change is not None:
            self._on_change(True)
        server.run_inside(endpoint.on_peer, self.connection, self._start())

    def _endpoint_of(self, server: Process | None) -> Any:
        if server is None or not server.alive or server.paused:
            return None
        is_reachable = self._network.reachable(self._process.host, self.slot.host, self._address)
        return server.ports.get(self._port) if is_reachable else None

    def on_connection_lost(self, connection: Connection) -> None:
        """Handle a broken connection and schedule a reconnect."""
        if self.connection is not connection:
            return
        self.connection = None
        if self._closed:
            return
        if self._on_change is not None:
            self._on_change(False)
        self._process.after(self._retry_s * self._network.clock.draw(), self._try_connect)
