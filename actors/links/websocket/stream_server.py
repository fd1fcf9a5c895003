"""WebSocket server for pre-serialised messages, shared by frame links and the websocket-proxy."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, cast

from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.exceptions import ConnectionClosed, InvalidHandshake
from websockets.http11 import Request, Response
from websockets.typing import Subprotocol

from flashblocks.actors.links.listening import listen_addresses
from flashblocks.actors.links.websocket.connections import (
    ConnectionTracker,
    Routes,
    SubscriberConnection,
    call_route,
    json_reply,
    to_response,
)
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity

HANDSHAKE_TIMEOUT_S = 5.0
CLOSE_TIMEOUT_S = 1.0
WRITE_HIGH_WATER_BYTES = 256 * 1024


def _is_own_error(record: logging.LogRecord) -> bool:
    """Return False for a client's failed handshake, such as a port probe, which `websockets` 15 logs as an error."""
    error = record.exc_info[1] if record.exc_info else None
    return not (isinstance(error, InvalidHandshake | ConnectionClosed) and "handshake" in record.getMessage())


_LIBRARY_LOG = logging.getLogger("websockets.server.flashblocks")
_LIBRARY_LOG.addFilter(_is_own_error)


class StreamServer:
    """A WebSocket server that sheds slow subscribers and shuts down in bounded time.

    Args:
        connection_class: The class instantiated for each connection.
        serve_peer: Runs for the lifetime of each connection.
        process_request: May return an HTTP response instead of upgrading a request.
        chain: Returns the chain that each response names.
    """

    def __init__(
        self,
        host: str,
        port: int,
        connection_class: type[SubscriberConnection],
        serve_peer: Callable[[ServerConnection], Awaitable[None]],
        process_request: Callable[[ServerConnection, Request], Response | None],
        select_subprotocol: Callable[[ServerConnection, Sequence[Subprotocol]], Subprotocol | None],
        *,
        ping_interval_s: float | None,
        pong_timeout_s: float | None,
        message_bytes_max: int,
        chain: Callable[[], ChainIdentity] = lambda: UNKNOWN_CHAIN,
    ) -> None:
        self._host = host
        self._port = port
        self._tracker = ConnectionTracker(connection_class)
        self._serve_peer = serve_peer
        self._process_request = process_request
        self._options: dict[str, Any] = {
            "select_subprotocol": select_subprotocol,
            "process_response": lambda connection, request, response: response.headers.update(chain().headers),
            "ping_interval": ping_interval_s,
            "ping_timeout": pong_timeout_s,
            "max_size": message_bytes_max,
        }
        self._server: Server | None = None
        self._shedding: set[asyncio.Task[None]] = set()

    @property
    def port(self) -> int:
        """The bound port, or the configured port before `start`."""
        return self._port if self._server is None else int(self._server.sockets[0].getsockname()[1])

    async def start(self) -> None:
        """Bind and serve; raise OSError if the port is in use."""
        with listen_addresses(self._host, self._port) as (hosts, port):
            self._server = await serve(
                self._serve,
                cast(Any, hosts),  # passed to `create_server`, which takes a list
                port,
                process_request=self._process_request,
                compression=None,
                open_timeout=HANDSHAKE_TIMEOUT_S,
                close_timeout=CLOSE_TIMEOUT_S,
                write_limit=WRITE_HIGH_WATER_BYTES,
                create_connection=cast(Any, self._tracker),
                logger=_LIBRARY_LOG,
                **self._options,
            )

    async def _serve(self, connection: ServerConnection) -> None:
        assert isinstance(connection, SubscriberConnection)
        await connection.serve(self._serve_peer)

    async def close(self) -> None:
        """Close every connection (code 1001) and release the port. Idempotent, and bounded by the close timeout."""
        if self._server is None:
            return
        await self._tracker.close(self._server)
        if self._shedding:
            await asyncio.wait(self._shedding)

    def shed(self, connection: SubscriberConnection, reason: str) -> None:
        """Disconnect a slow subscriber with code 1013, without waiting for it."""
        task = connection.shed(reason)
        self._shedding.add(task)
        task.add_done_callback(self._shedding.discard)


class HttpRoutesServer:
    """A server that only handles plain HTTP GETs and never upgrades to a WebSocket."""

    def __init__(self, host: str, port: int, routes: Routes) -> None:
        self._routes = routes
        self._server = StreamServer(
            host,
            port,
            SubscriberConnection,
            _unreachable_handler,
            self._handle_request,
            lambda connection, offered: None,
            ping_interval_s=None,
            pong_timeout_s=None,
            message_bytes_max=1,
        )

    @property
    def port(self) -> int:
        """The bound port."""
        return self._server.port

    async def start(self) -> None:
        """Bind and serve; raise OSError if the port is in use."""
        await self._server.start()

    async def close(self) -> None:
        """Release the port. Idempotent."""
        await self._server.close()

    def _handle_request(self, connection: ServerConnection, request: Request) -> Response:
        route = self._routes.get(request.path.partition("?")[0])
        if route is None:
            return to_response(json_reply(404, {"message": "not found"}))
        return call_route(route, request)


async def _unreachable_handler(connection: ServerConnection) -> None:
    """Do nothing: `process_request` responds to every request, so this handler is never called."""
