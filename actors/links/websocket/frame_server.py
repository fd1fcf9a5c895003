"""Server end of a frame link, which carries flashblocks between components over WebSocket.

The server publishes frames, encoded once, into bounded queues; clients subscribe and may send frames back. Peers that
offer a subprotocol `flashblocks.frame.vN` exchange binary frames (`flashblocks.wire.frames`). Any other subscriber
receives only the public JSON of each flashblock, so third-party tools can listen at every port on the data path.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import msgspec
from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.frames import CloseCode
from websockets.http11 import Request, Response
from websockets.typing import Subprotocol

from flashblocks.actors.component.open_files import fit_connection_limits
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.http.connection_limits import check_origin_and_host
from flashblocks.actors.links.tokens import Recipient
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
    refuse_token,
    text_message,
    to_response,
)
from flashblocks.actors.links.websocket.pings import CLIENT_HEADER, Pings
from flashblocks.actors.links.websocket.stream_server import StreamServer
from flashblocks.actors.links.websocket.versions import SUBPROTOCOL_HEADER, UPGRADE_REQUIRED
from flashblocks.tracing.context import frame_traceparent
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.dialects import FlashblockPosition, PredecessorTracker
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import (
    FRAME_SUBPROTOCOLS,
    FlashblockFrame,
    Frame,
    RewindFrame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jwt import TokenError, authenticate, check_token, has_valid_token
from flashblocks.wire.keys import Secret
from flashblocks.wire.sizes import FRAME_SIZE_BYTES_MAX

OFFERED_SUBPROTOCOLS = [Subprotocol(name) for name in FRAME_SUBPROTOCOLS.names]

PING_INTERVAL_S = 0.5
PONG_TIMEOUT_S = 3.0  # upstream rollup-boost allows 1.5 s, which closes healthy links on a busy machine
PEERS_MAX_DEFAULT = 256


class LinkCounters(msgspec.Struct):
    """Message and connection counts of one end of a link since it started."""

    sent: int = 0
    received: int = 0
    malformed: int = 0
    shed: int = 0
    refused: int = 0
    attempts: int = 0
    connects: int = 0
    losses: int = 0


class Peer:
    """One connected subscriber of a `FrameServer`."""

    __slots__ = ("_connection", "frames", "is_internal", "query", "remote")

    def __init__(self, connection: SubscriberConnection, query: Query, is_internal: bool = False) -> None:
        self._connection = connection
        self.query = query
        self.frames: bool = connection.subprotocol in FRAME_SUBPROTOCOLS.names
        """True if the peer exchanges binary frames, False if it only receives public JSON."""
        address = connection.remote_address
        self.remote: str = f"{address[0]}:{address[1]}" if address else "?"
        self.is_internal = is_internal
        """True for a component of this cluster, which counts against a separate connection limit."""


class FrameServer:
    """Publishes frames to the subscribers of one port, and passes the frames they send to a callback.

    Requests from web pages are rejected. Callbacks run on the event loop, in order, and must not block. An exception
    from `on_frame` or `on_peer` is a bug: it fails `tasks` and propagates from `run()`.

    Args:
        path: The WebSocket path; None accepts any path, as builders and rollup-boost do.
        greet: Returns the backlog that a new subscriber receives before any later frame.
        on_frame: Called with each frame that a peer sends.
        on_peer: Called with True when a peer connects and False when it disconnects.
        routes: Handlers for plain HTTP GETs on the same port.
        traceparent_in_metadata: Whether the public JSON includes each flashblock's trace context.
        secret: If set, the frame subprotocol requires a JWT signed with this secret.
        own_secret: Peers with a JWT signed with this secret get reserved connections that other clients cannot use up.
        chain: The chain that the handshake names, for the client to check.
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
        secret: Secret | None = None,
        own_secret: Secret | None = None,
        tasks: Tasks | None = None,
        chain: ChainIdentity = UNKNOWN_CHAIN,
    ) -> None:
        self.counters = LinkCounters()
        self.pings = Pings()
        """The links of the peers that have `own_secret`."""
        self._path = path
        self._host = host
        self._secret = secret
        self._own_secret = own_secret
        self._recipient = Recipient(secret, own_secret)
        self._greet = greet
        self._on_frame = on_frame
        self._on_peer = on_peer
        self._routes: Routes = routes or {}
        self._queue_messages_max = queue_messages_max
        self._peers_max, _ = fit_connection_limits("stream", peers_max, peers_max)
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
            chain=lambda: chain,
        )
        self._tasks = tasks or Tasks()

    @property
    def port(self) -> int:
        """The bound port, or the configured port before `start`."""
        return self._server.port

    @property
    def peers(self) -> list[Peer]:
        """The currently connected subscribers."""
        return list(self._peers)

    async def start(self) -> None:
        """Bind and serve; raise OSError if the port is in use."""
        await self._server.start()

    async def run(self) -> None:
        """Wait until a callback fails, and raise its exception."""
        await self._tasks.wait()

    async def close(self) -> None:
        """Close every connection (code 1001) and release the port. Idempotent, and bounded by the close timeout."""
        await self._server.close()

    def publish(self, frame: Frame, *, known: bool = False) -> None:
        """Send a frame to every subscriber without blocking.

        Args:
            frame: The frame, which is encoded at most once per format.
            known: Whether the frame was already published elsewhere. It then goes only to binary subscribers, which can
                detect duplicates.
        """
        if isinstance(frame, RewindFrame):
            self._predecessors.rewind_to(frame.number)
        messages = self._messages(frame)
        for peer, connection in list(self._peers.items()):
            if peer.frames or not known:
                self._send_or_shed(peer, connection, messages)

    def send(self, peer: Peer, frame: Frame) -> None:
        """Send a frame to one subscriber; do nothing if it has disconnected."""
        connection = self._peers.get(peer)
        if connection is not None:
            self._send_or_shed(peer, connection, self._messages(frame))

    def _messages(self, frame: Frame) -> _EncodedFrame:
        if not isinstance(frame, FlashblockFrame):
            return _EncodedFrame(frame)
        self._predecessors.record(frame.number, frame.index)
        return _EncodedFrame(frame, self._traced, self._predecessors.predecessor(frame.number, frame.index))

    def _send_or_shed(self, peer: Peer, connection: SubscriberConnection, messages: _EncodedFrame) -> None:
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
        if (incompatible := reject_incompatible(request)) is not None:
            self.counters.refused += 1
            return incompatible
        if refusal := refuse_token(self._recipient, request):
            return refusal
        if self._secret is not None and FRAME_SUBPROTOCOLS.versions_in(get_header(request, SUBPROTOCOL_HEADER)):
            try:
                check_token(self._secret, get_header(request, "Authorization"), time.time())
            except TokenError as error:
                return to_response(
                    json_reply(401, {"message": f"the frame subprotocol requires the cluster's JWT: {error}"})
                )
        is_internal = self._is_internal(request)
        if sum(peer.is_internal is is_internal for peer in self._peers) >= self._peers_max:
            self.counters.refused += 1
            return to_response(json_reply(429, {"message": f"limit of {self._peers_max} subscribers reached"}))
        return None

    def _is_internal(self, request: Request) -> bool:
        return has_valid_token(self._own_secret, get_header(request, "Authorization"), time.time())

    async def _serve_peer(self, connection: ServerConnection) -> None:
        assert isinstance(connection, SubscriberConnection) and connection.request is not None
        connection.queue_messages_max = self._queue_messages_max
        header = get_header(connection.request, "Authorization")
        authorization = authenticate(self._secret or self._own_secret, header, time.time())
        is_internal = authorization is not None and self._is_internal(connection.request)
        peer = Peer(connection, parse_query(connection.request.path), is_internal)
        if authorization is None and self._secret is not None and peer.frames:
            return  # the token expired during the handshake, so a rotation could not end this connection
        connection.close_when_revoked(authorization)
        # The backlog depends on untrusted input, so an error here closes only this connection. Errors in other
        # callbacks are bugs.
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
            pass  # the connection broke; on_peer reports the disconnect

    def _add_peer(self, peer: Peer, connection: SubscriberConnection, backlog: list[Frame]) -> None:
        # No await between sending the backlog and registering the peer, so no published frame can be missed.
        self.counters.connects += 1
        messages = [self._messages(frame) for frame in backlog]
        connection.send_backlog(
            [each.binary if peer.frames else each.text for each in messages],
            is_paced=not peer.frames,  # converting to JSON is costly, and no component of ours waits for it
        )
        self._peers[peer] = connection
        if peer.is_internal and connection.request is not None:
            connection.on_pong = partial(self.pings.on_pong, peer)
            self.pings.add(peer, get_header(connection.request, CLIENT_HEADER), connection.send_ping)
        if self._on_peer is not None:
            self._on_peer(peer, True)

    def _remove_peer(self, peer: Peer) -> None:
        self.counters.losses += 1
        self._peers.pop(peer, None)
        self.pings.remove(peer)
        if self._on_peer is not None:
            self._on_peer(peer, False)

    def _receive(self, peer: Peer, message: str | bytes) -> bool:
        if not peer.frames or isinstance(message, str):
            return True  # messages from JSON subscribers, and text messages, are ignored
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
    """A frame's binary and JSON WebSocket messages, each encoded on first use and cached."""

    __slots__ = ("_binary", "_frame", "_previous", "_text", "_traced")

    def __init__(self, frame: Frame, traced: bool = False, previous: FlashblockPosition | None = None) -> None:
        self._frame = frame
        self._traced = traced
        self._previous = previous
        self._binary: bytes | None = None
        self._text: bytes | None = None

    def binary(self) -> bytes:
        """Return the frame's message."""
        if self._binary is None:
            self._binary = binary_message(encode_frame(self._frame))
        return self._binary

    def text(self) -> bytes | None:
        """Return the public JSON message, or None if the frame is not a flashblock."""
        if self._text is None and isinstance(self._frame, FlashblockFrame):
            traceparent = frame_traceparent(self._frame.traceparent) if self._traced else ""
            self._text = text_message(encode_json(decode_body(self._frame.body), traceparent, self._previous))
        return self._text


def reject_incompatible(request: Request) -> Response | None:
    """Return the response to a client that offers only frame subprotocols of other versions, else None."""
    if not (message := FRAME_SUBPROTOCOLS.incompatibility(get_header(request, SUBPROTOCOL_HEADER))):
        return None
    response = to_response(json_reply(UPGRADE_REQUIRED, {"message": message}))
    response.headers[SUBPROTOCOL_HEADER] = ", ".join(FRAME_SUBPROTOCOLS.names)
    return response


def _select_subprotocol(_connection: ServerConnection, offered: Sequence[Subprotocol]) -> Subprotocol | None:
    return next((name for name in OFFERED_SUBPROTOCOLS if name in offered), None)
