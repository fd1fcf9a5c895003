"""The `Platform` of simulated components: the interfaces of `flashblocks.actors.links` on the in-memory network.

Addresses have the form `slot:port`, with an optional scheme and path. Frames are passed as objects, without encoding.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

import orjson
from aiohttp import WSMsgType

from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.actors.links.jsonrpc.server import (
    DEFAULT_RULES,
    NO_EXTRA_PATHS,
    CallRules,
    ExtraPaths,
    Method,
    Probes,
    RpcDispatcher,
)
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.links.websocket.frame_server import LinkCounters
from flashblocks.actors.links.websocket.pings import Pings
from flashblocks.chaos.simulation.forwarding import LOCAL_CALLER, SimulatedForwardingClient, WebSocketPort
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Connection, Network, ReconnectingLink, split_url
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import noop_tracer
from flashblocks.wire.frames import Frame
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, RpcError, error_response, result_response
from flashblocks.wire.jwt import bearer_header, has_valid_token
from flashblocks.wire.keys import Secret

CALLER_HEADERS = ("x-forwarded-for", "traceparent", "authorization", "user-agent")
NO_STAGES = StageRecorder(noop_tracer())


def create_platform(
    network: Network, process: Process, clock_skew: list[float], unknown: frozenset[str] = frozenset()
) -> Platform:
    """Create the platform of a simulated process. RPC calls to the methods in `unknown` fail as not found."""
    rpc_client = partial(RpcClient, network, process, unknown)
    platform_class: Any = Platform  # the simulated classes match the field types only structurally
    return platform_class(  # type: ignore[no-any-return]
        rpc_client=rpc_client,
        rpc_server=partial(RpcServer, network, process),
        frame_client=partial(FrameClient, network, process),
        frame_server=partial(FrameServer, network, process),
        lifeline=partial(Lifeline, network, process),
        backfill=partial(Backfill, rpc_client, process),
        forwarding_client=partial(SimulatedForwardingClient, network, process),
        monotonic=process.clock.time,
        cpu_time=process.clock.time,
        wall_time=lambda: process.clock.now + clock_skew[0],
        schedule_time=lambda: process.clock.now + clock_skew[0],
        random_float=process.clock.draw,
        stages=lambda *_: NO_STAGES,
        fault_point=process.reach_fault_point,
        simulated=True,
    )


def _over_the_wire(value: Any) -> Any:
    return orjson.loads(orjson.dumps(value))


class RpcClient:
    """Simulated JSON-RPC client of one port. Its calls count as local, unless `remote_address` is set."""

    remote_address = ""

    def __init__(
        self,
        network: Network,
        process: Process,
        unknown: frozenset[str],
        url: str,
        *,
        jwt_secret: Secret | None = None,
        timeout_s: float = 10.0,
        **ignored: Any,
    ) -> None:
        self.url = url
        self.timeout_s = timeout_s
        self._secret = jwt_secret
        self._unknown = unknown
        self._network = network
        self._process = process
        self._slot, self._port = split_url(url)

    async def call(
        self, method: str, *params: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Call a method and return its result. Raises RpcRejected or RpcNoResponse."""
        if method in self._unknown:
            raise RpcRejected(METHOD_NOT_FOUND, f"the method {method} does not exist/is not available")
        return await self._request(timeout_s, "call", method, _over_the_wire(params), self._caller(headers))

    async def post_json(
        self, request: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Send a batch request and return the responses."""
        return await self._request(timeout_s, "batch", _over_the_wire(request), (), self._caller(headers))

    async def post_binary(
        self, path: str, body: bytes, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """POST a binary body to a path and return the response."""
        return await self._request(timeout_s, "post", path, (body,), self._caller(headers))

    async def get(self, path: str, timeout_s: float | None = None) -> tuple[int, bytes]:
        """GET a health probe and return (status code, body)."""
        status, text = await self._request(timeout_s, "probe", path)
        return status, text.encode()

    async def close(self) -> None:
        """Do nothing; the simulated client holds no connection."""

    def _caller(self, headers: dict[str, str] | None) -> Caller:
        if not headers and self._secret is None and not self.remote_address:
            return LOCAL_CALLER
        # Servers check tokens against the system clock.
        sent = {**(headers or {}), **bearer_header(self._secret, time.time())}
        named = {name.lower(): value for name, value in sent.items()}
        forwarded_for, traceparent, authorization, user_agent = [named.get(name, "") for name in CALLER_HEADERS]
        address, is_local = self.remote_address or LOCAL_CALLER.address, not (forwarded_for or self.remote_address)
        return Caller(address, forwarded_for, traceparent, authorization, user_agent, is_local)

    def _request(self, timeout_s: float | None, *arguments: Any) -> Awaitable[Any]:
        limit_s = self.timeout_s if timeout_s is None else timeout_s
        return self._network.call(self._process, self._slot, self._port, *arguments, timeout_s=limit_s)


class RpcServer(RpcDispatcher):
    """Simulated JSON-RPC server on a port of its process. The port requires no JWT."""

    accepts_batches = True
    refuses_posts_with: HTTPStatus | None = None

    def __init__(
        self,
        network: Network,
        process: Process,
        host: str,
        port: int,
        methods: Mapping[str, Method],
        *,
        rules: CallRules = DEFAULT_RULES,
        paths: ExtraPaths = NO_EXTRA_PATHS,
        probes: Callable[[], Probes] = Probes,
        registry: Any = None,
        **ignored: Any,
    ) -> None:
        super().__init__(methods, rules)
        self.registry = registry
        self.host = process.name
        self.port = port
        self._network = network
        self._process = process
        self._paths = paths
        self._probes = probes
        self._bound: list[str] = []

    @property
    def url(self) -> str:
        """The server's HTTP address."""
        return f"http://{self.host}:{self.port}"

    async def start(self) -> None:
        """Start serving on the port; 0 picks a free port."""
        self.port = self._process.bind(self.port, self._serve)
        self._bound = [str(self.port)]
        for path, endpoint in self._paths.links.items():
            self._bound.append(f"{self.port}{path}")
            self._process.ports[self._bound[-1]] = WebSocketPort(self._process, endpoint)

    async def close(self) -> None:
        """Release the port and break its links. Idempotent."""
        while self._bound:
            self._network.close_port(self._process, self._bound.pop())

    def _serve(self, kind: str, request: Any, params: Sequence[Any] = (), caller: Caller = LOCAL_CALLER) -> Any:
        if kind == "probe":
            return self._probes().response_to(request)
        return self._respond(kind, request, params, caller)

    async def _respond(self, kind: str, request: Any, params: Sequence[Any], caller: Caller) -> Any:
        CALLER.set(caller)
        if kind == "post":
            return await self._post(request, *params)
        result = await (self._batch(request) if kind == "batch" else self.call(request, list(params)))
        return _over_the_wire(result)

    async def _post(self, path: str, body: bytes) -> bytes:
        if self.refuses_posts_with is not None or path not in self._paths.posts:
            status = self.refuses_posts_with or HTTPStatus.NOT_FOUND
            raise RpcError(status, status.phrase)
        response = await self._paths.posts[path](body)
        if response.status != HTTPStatus.OK:
            raise RpcError(response.status, response.body.decode(errors="replace"))
        return response.body

    async def _batch(self, requests: Any) -> Any:
        if isinstance(requests, dict):
            return await self._response_to(requests)
        if not self.accepts_batches:
            return None  # no JSON-RPC response, as with a closed connection
        responses: list[dict[str, Any]] = []
        for group in self._group_calls(requests):
            if group[0]["method"] in self._concurrent_methods:
                responses += await asyncio.gather(*map(self._response_to, group))
            else:
                responses.append(await self._response_to(group[0]))
        return responses

    async def _response_to(self, request: dict[str, Any]) -> dict[str, Any]:
        try:
            return result_response(request["id"], await self.call(request["method"], request.get("params", [])))
        except RpcError as error:
            return error_response(request["id"], error)


class Handshake(NamedTuple):
    """What a `FrameClient` with a name and a secret tells a `FrameServer`. Other clients send only `start`."""

    start: tuple[int, int] | None
    name: str
    authorization: str


class FrameClient:
    """Simulated subscriber side of a frame link."""

    def __init__(
        self,
        network: Network,
        process: Process,
        url: str,
        on_frame: Callable[[Any], None],
        on_change: Callable[[bool], None] | None = None,
        *,
        on_foreign: Callable[[str], None] | None = None,
        start: Callable[[], tuple[int, int] | None] | None = None,
        secret: Secret | None = None,
        name: str = "",
        **ignored: Any,
    ) -> None:
        self.url = url
        self.counters = LinkCounters()

        def receive(message: Any) -> None:
            if message is WSMsgType.PING and self._link is not None:
                self._link.send(WSMsgType.PONG)
            else:
                (on_foreign if on_foreign and isinstance(message, str) else on_frame)(message)

        def handshake() -> Handshake | tuple[int, int] | None:
            position = None if start is None else start()
            if secret is None or not name:
                return position
            return Handshake(position, name, bearer_header(secret, time.time())["Authorization"])

        self._create_link = partial(
            ReconnectingLink, network, process, ":".join(split_url(url)), receive, on_change, handshake
        )
        self._link: ReconnectingLink | None = None

    @property
    def speaks_frames(self) -> bool:
        """Whether the link is connected to a server that sends frames, not JSON."""
        connection = None if self._link is None else self._link.connection
        return connection is not None and getattr(connection.endpoint, "speaks_frames", True)

    @property
    def connected(self) -> bool:
        """Whether the link is connected."""
        return self._link is not None and self._link.connected

    async def start(self) -> None:
        """Start connecting."""
        self._link = self._create_link()

    async def run(self) -> None:
        """Wait until cancelled."""
        await asyncio.get_running_loop().create_future()

    async def close(self) -> None:
        """Close the link."""
        if self._link is not None:
            self._link.close()

    def send(self, frame: Frame) -> bool:
        """Send a frame to the server and return whether the link is connected."""
        if self._link is not None:
            self._link.send(frame)
        return self.connected


class FrameServer:
    """Simulated server that publishes frames to subscribers on a port of its process."""

    speaks_frames = True

    def __init__(
        self,
        network: Network,
        process: Process,
        host: str,
        port: int,
        path: str | None = "/ws",
        *,
        greet: Callable[[Query], Iterable[Frame]] = lambda query: (),
        on_frame: Callable[[Any, Frame], None] = lambda peer, frame: None,
        on_peer: Callable[[Any, bool], None] = lambda peer, joined: None,
        own_secret: Secret | None = None,
        **ignored: Any,
    ) -> None:
        self.port = port
        self.counters = LinkCounters()
        self.peers = list[Connection]()
        self._network = network
        self._process = process
        self._greet = greet
        self._on_change = on_peer
        self._on_frame = on_frame
        self._own_secret = own_secret
        self.pings = Pings()
        self.corrupt: Callable[[Frame], Frame] = lambda frame: frame
        """Applied to every published frame; a fault may replace it."""

    async def start(self) -> None:
        """Start serving on the port; 0 picks a free port."""
        self.port = self._process.bind(self.port, self)

    async def close(self) -> None:
        """Release the port and disconnect the subscribers. Idempotent."""
        if self._process.ports.get(str(self.port)) is self:
            self._network.close_port(self._process, str(self.port))

    async def run(self) -> None:
        """Wait until cancelled."""
        await asyncio.get_running_loop().create_future()

    def publish(self, frame: Frame, *, known: bool = False) -> None:
        """Send a frame to every subscriber."""
        frame = self.corrupt(frame)
        for peer in self.peers if frame else ():
            peer.to_client(frame)

    def send(self, peer: Connection, frame: Frame) -> None:
        """Send a frame to one subscriber."""
        peer.to_client(frame)

    def on_peer(self, peer: Connection, start: Handshake | tuple[int, int] | None) -> None:
        """Send a new subscriber its initial frames and register it."""
        if isinstance(start, Handshake):
            if has_valid_token(self._own_secret, start.authorization, time.time()):
                self.pings.add(peer, start.name, partial(peer.to_client, WSMsgType.PING))
            start = start.start
        for frame in self._greet(Query("/ws", start, {})):
            peer.to_client(frame)
        self.peers.append(peer)
        self._on_change(peer, True)

    def on_peer_frame(self, peer: Connection, message: Any) -> None:
        """Handle a subscriber's frame or pong."""
        if message is WSMsgType.PONG:
            self.pings.on_pong(peer)
        else:
            self._on_frame(peer, message)

    def on_peer_lost(self, peer: Connection) -> None:
        """Remove a disconnected subscriber."""
        self.peers.remove(peer)
        self.pings.remove(peer)
        self._on_change(peer, False)


class Lifeline:
    """Simulated liveness watch that reports a component's death immediately and its restart soon after."""

    def __init__(self, network: Network, process: Process, url: str, on_change: Callable[[bool], None]) -> None:
        self.up = False
        self._on_change = on_change
        self._watch = partial(network.watch, process, split_url(url)[0], self._notify)

    def start(self) -> None:
        """Start watching the component."""
        self._watch()

    async def close(self) -> None:
        """Stop reporting changes."""
        self._on_change = lambda up: None

    def _notify(self, up: bool) -> None:
        self.up = up
        self._on_change(up)


class Backfill(PayloadBackfill):
    """The production source of blocks from execution clients, over simulated RPC clients."""

    def __init__(self, rpc_client: Any, process: Process, urls: list[str], log: Logger, **ignored: Any) -> None:
        super().__init__([], log)
        self._peers = ExecutionPeers(urls, rpc_client, process.clock.time)
