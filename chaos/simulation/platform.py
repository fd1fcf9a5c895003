"""The `Platform` of simulated components: the interfaces of `flashblocks.actors.links` on the in-memory network.

Addresses have the form `slot:port`. JSON-RPC values and frames are passed as objects, without encoding.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method, Probes
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.links.websocket.frame_server import LinkCounters
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Connection, Network, ReconnectingLink
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import noop_tracer
from flashblocks.wire.engine import Envelope
from flashblocks.wire.frames import Frame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, RpcError

PEER_CALL_S_MAX = 0.5
NO_STAGES = StageRecorder(noop_tracer())


def create_platform(
    network: Network, process: Process, clock_skew: list[float], unknown: frozenset[str] = frozenset()
) -> Platform:
    """Create the platform of a simulated process. RPC calls to the methods in `unknown` fail as not found."""
    platform_class: Any = Platform  # the simulated classes match the field types only structurally
    return platform_class(  # type: ignore[no-any-return]
        rpc_client=partial(RpcClient, network, process, unknown),
        rpc_server=partial(RpcServer, process),
        frame_client=partial(FrameClient, network, process),
        frame_server=partial(FrameServer, process),
        lifeline=partial(Lifeline, network, process),
        backfill=partial(Backfill, network, process),
        monotonic=process.clock.time,
        cpu_time=process.clock.time,
        schedule_time=lambda: process.clock.now + clock_skew[0],
        random_float=process.clock.draw,
        stages=lambda *_: NO_STAGES,
        fault_point=process.reach_fault_point,
    )


class RpcClient:
    """Simulated JSON-RPC client of one port."""

    def __init__(
        self,
        network: Network,
        process: Process,
        unknown: frozenset[str],
        url: str,
        *,
        timeout_s: float = 10.0,
        **ignored: Any,
    ) -> None:
        self.url = url
        self._timeout_s = timeout_s
        self._unknown = unknown
        self._network = network
        self._process = process
        self._slot, _, self._port = url.rpartition(":")

    async def call(
        self, method: str, *params: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Call a method and return its result. Raises RpcRejected or RpcNoResponse."""
        if method in self._unknown:
            raise RpcRejected(METHOD_NOT_FOUND, f"the method {method} does not exist/is not available")
        return await self._request(timeout_s, "call", method, params)

    async def post_json(
        self, request: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Send a batch request and return the responses."""
        return await self._request(timeout_s, "batch", request)

    async def post_binary(
        self, path: str, body: bytes, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """POST a binary body to a path and return the response."""
        return await self._request(timeout_s, "call", path, (body,))

    async def get(self, path: str, timeout_s: float | None = None) -> tuple[int, bytes]:
        """GET a health probe and return (status code, body)."""
        status, text = await self._request(timeout_s, "probe", path)
        return status, text.encode()

    async def close(self) -> None:
        """Do nothing; the simulated client holds no connection."""

    def _request(self, timeout_s: float | None, *arguments: Any) -> Awaitable[Any]:
        limit_s = self._timeout_s if timeout_s is None else timeout_s
        return self._network.call(self._process, self._slot, self._port, *arguments, timeout_s=limit_s)


class RpcServer:
    """Simulated JSON-RPC server on a port of its process."""

    def __init__(
        self,
        process: Process,
        host: str,
        port: int,
        methods: Mapping[str, Method],
        *,
        probes: Callable[[], Probes] = Probes,
        fallback: Callable[[str, list[Any]], Awaitable[Any]] | None = None,
        registry: Any = None,
        **ignored: Any,
    ) -> None:
        self.methods = dict(methods)
        self.registry = registry
        self.url = f"{host}:{port}"
        self._process = process
        self._port = str(port)
        self._probes = probes
        self._fallback = fallback

    async def start(self) -> None:
        """Start serving on the port."""
        self._process.ports[self._port] = self._serve

    def _serve(self, kind: str, request: Any, params: tuple[Any, ...] = ()) -> Any:
        match kind:
            case "call":
                return self._call(request, params)
            case "batch":
                return self._batch(request)
            case _:
                return self._probes().health

    async def _call(self, method: str, params: Iterable[Any]) -> Any:
        handler = self.methods.get(method)
        try:
            if handler is not None:
                return await handler(*params)
            if self._fallback is not None:
                return await self._fallback(method, list(params))
        except WireError as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        raise RpcError(METHOD_NOT_FOUND, f"the method {method} does not exist/is not available")

    async def _batch(self, requests: list[dict[str, Any]]) -> list[dict[str, Any]]:
        responses = []
        for request in requests:
            try:
                response: dict[str, Any] = {"result": await self._call(request["method"], request["params"])}
            except RpcError as error:
                response = {"error": {"code": error.code, "message": error.message}}
            responses.append({"id": request["id"], **response})
        return responses


class FrameClient:
    """Simulated subscriber side of a frame link."""

    speaks_frames = True

    def __init__(
        self,
        network: Network,
        process: Process,
        url: str,
        on_frame: Callable[[Any], None],
        on_change: Callable[[bool], None] | None = None,
        *,
        start: Callable[[], tuple[int, int] | None] = lambda: None,
        **ignored: Any,
    ) -> None:
        self.url = url
        self.counters = LinkCounters()
        self._create_link = partial(ReconnectingLink, network, process, url, on_frame, on_change, start)
        self._link: ReconnectingLink | None = None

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

    def __init__(
        self,
        process: Process,
        host: str,
        port: int,
        path: str | None = "/ws",
        *,
        greet: Callable[[Query], Iterable[Frame]] = lambda query: (),
        on_frame: Callable[[Any, Frame], None] = lambda peer, frame: None,
        on_peer: Callable[[Any, bool], None] = lambda peer, joined: None,
        **ignored: Any,
    ) -> None:
        self.port = port
        self.counters = LinkCounters()
        self.peers = list[Connection]()
        self._process = process
        self._greet = greet
        self._on_change = on_peer
        self.on_peer_frame = on_frame

    async def start(self) -> None:
        """Start serving on the port."""
        self._process.ports[str(self.port)] = self

    async def run(self) -> None:
        """Wait until cancelled."""
        await asyncio.get_running_loop().create_future()

    def publish(self, frame: Frame, *, known: bool = False) -> None:
        """Send a frame to every subscriber."""
        for peer in self.peers:
            peer.to_client(frame)

    def send(self, peer: Connection, frame: Frame) -> None:
        """Send a frame to one subscriber."""
        peer.to_client(frame)

    def on_peer(self, peer: Connection, start: tuple[int, int] | None) -> None:
        """Send a new subscriber its initial frames and register it."""
        for frame in self._greet(Query("/ws", start, {})):
            peer.to_client(frame)
        self.peers.append(peer)
        self._on_change(peer, True)

    def on_peer_lost(self, peer: Connection) -> None:
        """Remove a disconnected subscriber."""
        self.peers.remove(peer)
        self._on_change(peer, False)


class Lifeline:
    """Simulated liveness watch that reports a component's death immediately and its restart soon after."""

    def __init__(self, network: Network, process: Process, url: str, on_change: Callable[[bool], None]) -> None:
        self.up = False
        self._on_change = on_change
        self._watch = partial(network.watch, process, url.rpartition(":")[0], self._notify)

    def start(self) -> None:
        """Start watching the component."""
        self._watch()

    def _notify(self, up: bool) -> None:
        self.up = up
        self._on_change(up)


class Backfill:
    """Simulated source of blocks from the other groups' execution clients."""

    def __init__(self, network: Network, process: Process, urls: list[str], log: Any) -> None:
        self._network = network
        self._process = process
        self._slots = [url.rpartition(":")[0] for url in urls]

    async def fetch(self, number: int) -> Envelope | None:
        """Return the payload of block `number`, or None if no peer currently has it."""
        for slot in self._slots:
            try:
                block = await self._network.call(self._process, slot, "block", number, timeout_s=PEER_CALL_S_MAX)
            except (RpcRejected, RpcNoResponse):
                continue
            if block.envelope is not None:
                return block.envelope  # type: ignore[no-any-return]
        return None
