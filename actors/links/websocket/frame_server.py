"""The link between our own components: flashblock frames over WebSocket, pre-encoded, bounded, reconnecting.

A server publishes; a client subscribes and may send frames back. Peers that offer the sub-protocol
`flashblocks.frame.v1` exchange binary frames (`flashblocks.wire.frames`); any other subscriber gets the public JSON
text of every flashblock and nothing else, so that foreign tools can listen at every port of the data path.
"""

import time
from collections.abc import Callable, Iterable, Sequence

import msgspec
from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.frames import CloseCode
from websockets.http11 import Request, Response
from websockets.typing import Subprotocol

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.http.admission import check_origin_and_host
from flashblocks.actors.links.websocket.connections import (
    QUEUE_MESSAGES_DEFAULT,
    BadQuery,
    Query,
    Routes,
    SubscriberConnection,
    binary_message,
    call_route,
    get_header,
    json_reply,
    parse_query,
    text_message,
    to_response,
)
from flashblocks.actors.links.websocket.stream_server import StreamServer
from flashblocks.tracing.context import frame_traceparent
from flashblocks.wire.dialects import FlashblockPosition, PredecessorTracker
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import (
    FRAME_SIZE_BYTES_MAX,
    SUBPROTOCOL,
    FlashblockFrame,
    Frame,
    RewindFrame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jwt import TokenError, check_token, has_valid_token

FRAME_SUBPROTOCOL = Subprotocol(SUBPROTOCOL)

PING_INTERVAL_S = 0.5
PONG_TIMEOUT_S = 3.0  # rollup-boost allows 1.5 s; on a busy machine that closes healthy links
PEERS_MAX_DEFAULT = 256


class LinkCounters(msgspec.Struct):
    """What one end of a link has seen since it started."""

    sent: int = 0
    received: int = 0
    malformed: int = 0
    shed: int = 0
    refused: int = 0
    attempts: int = 0
    connects: int = 0
    losses: int = 0


class Peer:
    """One subscriber of a `FrameServer`, from its handshake to its end."""

    __slots__ = ("_connection", "frames", "is_internal", "query", "remote")

    def __init__(self, connection: SubscriberConnection, query: Query, is_internal: bool = False) -> None:
        self._connection = connection
        self.query = query
        self.frames: bool = connection.subprotocol == FRAME_SUBPROTOCOL
        """True for one of ours (binary frames both ways), False for a listener of public JSON."""
        address = connection.remote_address
        self.remote: str = f"{address[0]}:{address[1]}" if address else "?"
        self.is_internal = is_internal
        """True for a component of the cluster, which has a place of its own."""


class FrameServer:
    """Publishes frames to subscribers on one port and hands back what they send.

    `greet(query)` gives the frames a new subscriber gets before anything published later; `on_frame(peer, frame)` and
    `on_peer(peer, joined)` are called on the loop, in order, and must not block. An exception out of a callback is our
    own bug: it fails `tasks` and ends `run()`. `path` None accepts every path (as builders and rollup-boost do).
    `routes` answers plain GETs on the same port. With a `secret`, frames are spoken only with peers that show a token
    of it; web pages are served on no such port. Who shows a token of `own_secret` has a place that
    strangers cannot take. With `traceparent_in_metadata` the public JSON tells each flashblock's trace.
    """

    def __init__(
        self,
        host: str,
        port: int,
        path: str | None = "/ws",
        *,
        greet: Callable[[Query], Iterable[Frame]] | None = None,
        on_frame: Callable[[Peer, Frame], None] | None = None,
        on_peer: Callable[[Peer, bool], None] | None = None,
        routes: Routes | None = None,
        queue_messages_max: int = QUEUE_MESSAGES_DEFAULT,
        peers_max: int = PEERS_MAX_DEFAULT,
        traceparent_in_metadata: bool = False,
        secret: bytes | None = None,
        own_secret: bytes | None = None,
        tasks: Tasks | None = None,
    ) -> None:
        self.counters = LinkCounters()
        self._path = path
        self._host, self._secret, self._own_secret = host, secret, own_secret
        self._greet = greet
        self._on_frame = on_frame
        self._on_peer = on_peer
        self._routes: Routes = routes or {}
        self._queue_messages_max = queue_messages_max
        self._peers_max = peers_max
        self._traced = traceparent_in_metadata
        self._predecessors = PredecessorTracker()
        self._peers: dict[Peer, SubscriberConnection] = {}
        self._server = StreamServer(
            host,
            port,
            SubscriberConnection,
            self._serve_peer,
            self._process_request,
            _select_subprotocol,
            ping_interval_s=PING_INTERVAL_S,
            pong_timeout_s=PONG_TIMEOUT_S,
            message_bytes_max=FRAME_SIZE_BYTES_MAX,
        )
        self._tasks = tasks or Tasks()

    @property
    def port(self) -> int:
        """The bound port (after `start`; before it, the wanted one)."""
        return self._server.port

    @property
    def peers(self) -> list[Peer]:
        """The subscribers connected now."""
        return list(self._peers)

    async def start(self) -> None:
        """Bind and serve; raises `OSError` when the port is taken."""
        await self._server.start()

    async def run(self) -> None:
        """Wait for ever; raise what a callback raised, if one does."""
        await self._tasks.wait()

    async def close(self) -> None:
        """Say goodbye to every peer (1001) and free the port. Bounded by the close time-out; idempotent."""
        await self._server.close()

    def publish(self, frame: Frame, *, known: bool = False) -> None:
        """Give a frame to every subscriber: encoded once, never waiting for anyone.

        One that is `known` from elsewhere goes only to those who speak frames, and so tell it apart.
        """
        messages = self._messages(frame)
        for peer, connection in list(self._peers.items()):
            if peer.frames or not known:
                self._send_or_shed(peer, connection, messages)

    def send(self, peer: Peer, frame: Frame) -> None:
        """Give a frame to one subscriber (nothing happens when it has gone)."""
        connection = self._peers.get(peer)
        if connection is not None:
            self._send_or_shed(peer, connection, self._messages(frame))

    def _messages(self, frame: Frame) -> "_EncodedFrame":
        if isinstance(frame, RewindFrame):
            self._predecessors.rewind_to(frame.number)
        if not isinstance(frame, FlashblockFrame):
            return _EncodedFrame(frame)
        self._predecessors.record(frame.number, frame.index)
        return _EncodedFrame(frame, self._traced, self._predecessors.predecessor(frame.number, frame.index))

    def _send_or_shed(self, peer: Peer, connection: SubscriberConnection, messages: "_EncodedFrame") -> None:
        message = messages.binary() if peer.frames else messages.text()
        if message is None:
            return
        if connection.try_send(message):
            self.counters.sent += 1
            return
        self.counters.shed += 1
        del self._peers[peer]
        self._server.shed(connection, f"too slow: more than {self._queue_messages_max} messages behind")

    def _process_request(self, connection: ServerConnection, request: Request) -> Response | None:
        try:
            query = parse_query(request.path)
        except BadQuery as error:
            return to_response(json_reply(400, {"message": str(error)}))
        route = self._routes.get(query.path)
        if route is not None:
            return call_route(route, request)
        if self._path is not None and query.path != self._path:
            return to_response(json_reply(404, {"message": "not found"}))
        rejection = check_origin_and_host(
            get_header(request, "Origin"), get_header(request, "Host") or "", (), self._host
        )
        if rejection is not None:
            return to_response(json_reply(403, {"message": rejection}))
        if self._secret is not None and SUBPROTOCOL in (get_header(request, "Sec-WebSocket-Protocol") or ""):
            try:
                check_token(self._secret, get_header(request, "Authorization"), time.time())
            except TokenError as error:
                return to_response(json_reply(401, {"message": f"frames are for the cluster's own: {error}"}))
        is_internal = self._is_internal(request)
        if sum(peer.is_internal is is_internal for peer in self._peers) >= self._peers_max:
            self.counters.refused += 1
            return to_response(json_reply(429, {"message": f"more than {self._peers_max} subscribers"}))
        return None

    def _is_internal(self, request: Request) -> bool:
        return has_valid_token(self._own_secret, get_header(request, "Authorization"), time.time())

    async def _serve_peer(self, connection: ServerConnection) -> None:
        assert isinstance(connection, SubscriberConnection) and connection.request is not None
        connection.queue_messages_max = self._queue_messages_max
        peer = Peer(connection, parse_query(connection.request.path), self._is_internal(connection.request))
        # What a stranger's wish raises ends its connection only; what the other callbacks raise is our own bug.
        backlog = [] if self._greet is None else list(self._greet(peer.query))
        try:
            self._add_peer(peer, connection, backlog)
            try:
                await self._read_loop(peer, connection)
            finally:
                self._remove_peer(peer)
        except Exception as bug:
            self._tasks.fail(bug)
            raise

    async def _read_loop(self, peer: Peer, connection: SubscriberConnection) -> None:
        try:
            async for message in connection:
                if not self._receive(peer, message):
                    await connection.close(CloseCode.INVALID_DATA, "malformed frame")
                    return
        except ConnectionClosed:
            pass  # the peer's end of the link broke; its absence is what on_peer tells

    def _add_peer(self, peer: Peer, connection: SubscriberConnection, backlog: list[Frame]) -> None:
        # No await between the greeting and the registration: nothing published can fall in between.
        self.counters.connects += 1
        messages = [self._messages(frame) for frame in backlog]
        connection.send_backlog([each.binary if peer.frames else each.text for each in messages])
        self._peers[peer] = connection
        if self._on_peer is not None:
            self._on_peer(peer, True)

    def _remove_peer(self, peer: Peer) -> None:
        self.counters.losses += 1
        self._peers.pop(peer, None)
        if self._on_peer is not None:
            self._on_peer(peer, False)

    def _receive(self, peer: Peer, message: str | bytes) -> bool:
        if not peer.frames or isinstance(message, str):
            return True  # listeners of public JSON have nothing to say; what they say is read and dropped
        try:
            frame = decode_frame(message)
        except WireError:
            self.counters.malformed += 1
            return False
        self.counters.received += 1
        if self._on_frame is not None:
            self._on_frame(peer, frame)
        return True


class _EncodedFrame:
    """A frame's WebSocket messages, each made when the first subscriber needs it and kept for the others."""

    __slots__ = ("_binary", "_frame", "_previous", "_text", "_traced")

    def __init__(self, frame: Frame, traced: bool = False, previous: FlashblockPosition | None = None) -> None:
        self._frame, self._traced, self._previous = frame, traced, previous
        self._binary: bytes | None = None
        self._text: bytes | None = None

    def binary(self) -> bytes:
        if self._binary is None:
            self._binary = binary_message(encode_frame(self._frame))
        return self._binary

    def text(self) -> bytes | None:
        """The public JSON; None for a frame that is not a flashblock."""
        if self._text is None and isinstance(self._frame, FlashblockFrame):
            traceparent = frame_traceparent(self._frame.traceparent) if self._traced else ""
            self._text = text_message(encode_json(decode_body(self._frame.body), traceparent, self._previous))
        return self._text


def _select_subprotocol(_connection: ServerConnection, offered: Sequence[Subprotocol]) -> Subprotocol | None:
    return FRAME_SUBPROTOCOL if FRAME_SUBPROTOCOL in offered else None
