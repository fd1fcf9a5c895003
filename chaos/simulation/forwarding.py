"""Transaction links on the in-memory network: the production client and endpoint, over a simulated WebSocket."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

from aiohttp import WSMsgType

from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.links.jsonrpc.server import WebSocketEndpoint
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Connection, Network, ReconnectingLink, split_url
from flashblocks.wire.transactions import PATH

LOCAL_CALLER = Caller("127.0.0.1", is_local=True)

Message = bytes | WSMsgType
"""A binary message, a ping or a pong."""


class SimulatedWebSocket:
    """One end of a connection, with the part of aiohttp's WebSocket interface that transaction links use."""

    def __init__(self, connection: Connection, *, is_server: bool) -> None:
        self.closed = False
        self._connection = connection
        self._is_server = is_server
        self._received = asyncio.Queue[Message | None]()

    def deliver(self, message: Message | None) -> None:
        """Queue a received message; None marks the end of the connection."""
        if message is WSMsgType.PING:
            self._connection.send(self._is_server, WSMsgType.PONG)
            return
        self.closed = self.closed or message is None
        self._received.put_nowait(message)

    def __aiter__(self) -> SimulatedWebSocket:
        return self

    async def __anext__(self) -> SimpleNamespace:
        message = await self._received.get()
        if message is None:
            raise StopAsyncIteration
        return SimpleNamespace(type=message if message is WSMsgType.PONG else WSMsgType.BINARY, data=message)

    async def send_bytes(self, message: bytes) -> None:
        """Send a message to the other end."""
        self._connection.send(self._is_server, message)

    async def ping(self) -> None:
        """Send a ping, which the other end answers."""
        self._connection.send(self._is_server, WSMsgType.PING)

    def get_extra_info(self, name: str) -> None:
        """Return None, because there is no socket."""

    async def close(self, **ignored: Any) -> None:
        """Break the connection."""
        self._connection.break_now()


class WebSocketPort:
    """Accepts simulated connections for a production `WebSocketEndpoint`."""

    def __init__(self, process: Process, endpoint: WebSocketEndpoint) -> None:
        self._process = process
        self._endpoint = endpoint
        self._sockets: dict[Connection, SimulatedWebSocket] = {}

    def on_peer(self, peer: Connection, headers: dict[str, str]) -> None:
        """Serve a new connection, unless the endpoint rejects its headers."""
        request: Any = SimpleNamespace(headers=headers)
        self._sockets[peer] = SimulatedWebSocket(peer, is_server=True)
        if self._endpoint.reject(request) is None:
            self._process.spawn(self._serve(self._sockets[peer], request))
        else:
            peer.break_now()

    async def _serve(self, websocket: Any, request: Any) -> None:
        CALLER.set(LOCAL_CALLER)
        await self._endpoint.serve(websocket, request)

    def on_peer_frame(self, peer: Connection, message: Message) -> None:
        """Pass a message to the connection's reader."""
        self._sockets[peer].deliver(message)

    def on_peer_lost(self, peer: Connection) -> None:
        """End the connection's reader."""
        self._sockets.pop(peer).deliver(None)


class _Session:
    """Replaces aiohttp's client session: `ws_connect` waits for the next connection of a reconnecting link."""

    def __init__(self, network: Network, process: Process, url: str) -> None:
        self._network = network
        self._process = process
        self._address = ":".join(split_url(url)) + PATH
        self._headers: dict[str, str] = {}
        self._link: ReconnectingLink | None = None
        self._opened = asyncio.Queue[SimulatedWebSocket]()
        self._socket: SimulatedWebSocket | None = None

    @asynccontextmanager
    async def ws_connect(self, url: str, headers: dict[str, str], **ignored: Any) -> AsyncIterator[SimulatedWebSocket]:
        self._headers = headers
        if self._link is None:
            self._link = ReconnectingLink(
                self._network, self._process, self._address, self._deliver, self._on_change, lambda: self._headers
            )
        yield await self._opened.get()

    def close(self) -> None:
        if self._link is not None and self._process.alive:  # the network closes a dead process's connections
            self._link.close()

    def _deliver(self, message: Message | None) -> None:
        assert self._socket is not None
        self._socket.deliver(message)

    def _on_change(self, up: bool) -> None:
        if up:
            assert self._link is not None and self._link.connection is not None
            self._socket = SimulatedWebSocket(self._link.connection, is_server=False)
            self._opened.put_nowait(self._socket)
        else:
            self._deliver(None)


class SimulatedForwardingClient(ForwardingClient):
    """The production `ForwardingClient`, except that it connects over the in-memory network."""

    def __init__(
        self, network: Network, process: Process, url: str, on_change: Callable[[bool], None], **options: Any
    ) -> None:
        super().__init__(url, on_change, **options)
        self._session: Any = _Session(network, process, url)

    async def _keep_connected(self) -> None:
        try:
            while True:
                with suppress(TimeoutError):
                    await self._run_connection(self._session)
        finally:
            self._session.close()
