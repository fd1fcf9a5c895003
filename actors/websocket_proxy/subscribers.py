"""The public side of the websocket-proxy: who is let in, in which format, and one write per subscriber."""

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import cached_property
from typing import Any

import brotli
import msgspec
import orjson
from websockets.asyncio.server import ServerConnection
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.typing import Subprotocol

from flashblocks.actors.links.websocket.broadcast import BroadcastGroup
from flashblocks.actors.links.websocket.connections import (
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
from flashblocks.tracing.context import traceparent_of
from flashblocks.websocket_proxy.filters import FlashblockIndex
from flashblocks.websocket_proxy.handshake import (
    Format,
    StreamRequest,
    parse_stream_request,
    pick_subprotocol,
    subprotocols,
)
from flashblocks.websocket_proxy.limits import INSTANCE_LIMIT, PER_IP_LIMIT, ConnectionLimits, ConnectionSlot, Rejection
from flashblocks.websocket_proxy.ordering import FlashblockEvent
from flashblocks.wire.dialects import Dialect, FlashblockPosition, as_subblock
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.forwarded_for import client_address
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame, encode_frame
from flashblocks.wire.hexadecimal import WireError, data
from flashblocks.wire.jwt import has_valid_token

BROTLI_QUALITY = 5  # the deployed proxies' choice; quality 11, the library's default, costs 50 times as much
BROTLI_WINDOW_LOG2 = 22

CLIENT_MESSAGE_BYTES_MAX = 64 * 1024


class Outgoing:
    """A flashblock on its way out: each form is made when the first subscriber needs it, and kept for the others.

    So a foreign one is opened only for those who want frames or filter. If it then proves to be none, to them it is one
    that could not be had.
    """

    def __init__(
        self, arrival: FlashblockEvent, dialect: Dialect, previous: FlashblockPosition | None, *, traced: bool = False
    ) -> None:
        self._arrival = arrival
        self._item: FlashblockFrame | ExternalFlashblock = arrival.item
        self._dialect, self._previous, self._traced = dialect, previous, traced
        self._made: dict[Format, bytes] = {}

    @property
    def traceparent(self) -> str:
        """That of the frame; a foreign flashblock has none."""
        return "" if isinstance(self._item, ExternalFlashblock) else self._item.traceparent

    @property
    def size_bytes(self) -> int:
        """As it came."""
        return len(self._item.text if isinstance(self._item, ExternalFlashblock) else self._item.body)

    @cached_property
    def text(self) -> bytes:
        """The public JSON in the proxy's dialect, with its trace where that is wanted.

        A foreign one is passed on exactly as it came, if it need not lose its hashes.
        """
        if isinstance(self._item, ExternalFlashblock):
            text, told = self._item.text, self._item.block_hash != b""
        else:
            traceparent = traceparent_of(self._item.traceparent) if self._traced else ""
            text, told = encode_json(decode_body(self._item.body), traceparent, self._previous), True
        return as_subblock(text) if told and self._dialect == "subblocks" else text

    @cached_property
    def touched(self) -> FlashblockIndex:
        """What filters ask."""
        item = self._item
        try:
            return FlashblockIndex(item.flashblock if isinstance(item, ExternalFlashblock) else decode_body(item.body))
        except WireError:
            return FlashblockIndex(None)

    def frame(self) -> FlashblockFrame | AnnounceGapFrame:
        """For our own subscribers, with all that is known of it, under the epoch of the stream."""
        try:
            frame = self._item.frame if isinstance(self._item, ExternalFlashblock) else self._item
        except WireError:
            return AnnounceGapFrame(self._arrival.number, self._arrival.index, self._arrival.index)
        epoch = self._arrival.epoch or 0
        return frame if frame.epoch == epoch else msgspec.structs.replace(frame, epoch=epoch)

    def message(self, form: Format) -> bytes:
        """The whole WebSocket message in one format."""
        made = self._made.get(form)
        if made is None:
            made = self._made[form] = self._make(form)
        return made

    def _make(self, form: Format) -> bytes:
        match form:
            case "frame":
                return binary_message(encode_frame(self.frame()))
            case "text":
                return text_message(self.text)
            case "binary":
                return binary_message(self.text)
            case "brotli":
                packed = brotli.compress(self.text, quality=BROTLI_QUALITY, lgwin=BROTLI_WINDOW_LOG2)
                return binary_message(packed)


Announced = AnnounceGapFrame | RewindFrame


class Announcement:
    """A gap or a rewind on its way out: a frame for our own, JSON for those who asked for announcements."""

    def __init__(self, told: Announced) -> None:
        text = orjson.dumps(_announcement_json(told))
        self._made: dict[Format, bytes] = {
            "frame": binary_message(encode_frame(told)),
            "text": text_message(text),
            "binary": binary_message(text),
            "brotli": binary_message(brotli.compress(text, quality=BROTLI_QUALITY, lgwin=BROTLI_WINDOW_LOG2)),
        }

    def message(self, form: Format) -> bytes:
        """The whole WebSocket message in one format."""
        return self._made[form]


def _announcement_json(told: Announced) -> dict[str, Any]:
    if isinstance(told, AnnounceGapFrame):
        return {"gap": {"block_number": told.number, "index_from": told.index_from, "index_to": told.index_to}}
    block = {"block_number": told.number, "block_hash": data(told.block_hash)}
    return {"rewind": {**block, "epoch": told.epoch, "reason": told.reason}}


class ServingCounters(msgspec.Struct):
    """Under the names of the original's metrics."""

    sent_messages: int = 0
    failed_messages: int = 0
    new_connections: int = 0
    closed_connections: int = 0
    lagged_connections: int = 0
    rate_limited_requests: int = 0
    per_ip_rate_limited_requests: int = 0
    global_rate_limited_requests: int = 0
    unauthorized_requests: int = 0
    bytes_broadcasted: int = 0
    client_pong_disconnects: int = 0


class ServingOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How the public port behaves; times in seconds."""

    default_format: Format
    public: bool
    ip_header: str
    trusted_proxies: Container[str]
    own_secret: bytes | None
    """Of the tokens that the cluster's own show."""
    queue_messages_max: int
    send_timeout_s: float
    ping_interval_s: float | None
    pong_timeout_s: float | None


class ProxyConnection(SubscriberConnection):
    """A subscriber's connection, with its place in the limits, its door and its wishes."""

    ticket: ConnectionSlot | None = None
    door: StreamRequest
    form: Format = "text"
    on_lost: Callable[["ProxyConnection"], None] | None = None

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio's word that the socket is gone: whatever became of the handshake, the slot is free again."""
        super().connection_lost(exc)
        if self.on_lost is not None:
            self.on_lost(self)


Greeting = Callable[[Query], tuple[list[Outgoing], list[Announced]]]
Patience = Callable[[Query], Awaitable[None]]


class Subscribers:
    """The server on the public port.

    `greeting(query)` tells what a new subscriber is owed; `patience(query)` is awaited before it is asked.
    """

    def __init__(
        self,
        host: str,
        port: int,
        limits: ConnectionLimits,
        options: ServingOptions,
        greeting: Greeting,
        patience: Patience,
        routes: Routes,
    ) -> None:
        self.counters = ServingCounters()
        self.limits = limits
        self._options = options
        self._greeting = greeting
        self._patience = patience
        self._routes = routes
        self._server = StreamServer(
            host,
            port,
            ProxyConnection,
            self._serve_client,
            self._process_request,
            _pick,
            ping_interval_s=options.ping_interval_s,
            pong_timeout_s=options.pong_timeout_s,
            message_bytes_max=CLIENT_MESSAGE_BYTES_MAX,
        )
        self._plain: dict[Format, BroadcastGroup[ProxyConnection]] = defaultdict(BroadcastGroup)
        self._filtered: dict[ProxyConnection, None] = {}
        self._announced: dict[ProxyConnection, None] = {}

    @property
    def port(self) -> int:
        """The bound port (after `start`; before it, the wanted one)."""
        return self._server.port

    def __len__(self) -> int:
        return len(self._filtered) + sum(map(len, self._plain.values()))

    @property
    def queued_max(self) -> int:
        """How many messages the slowest subscriber has still to take."""
        connections = [*self._filtered, *(each for group in self._plain.values() for each in group)]
        return max((connection.queued for connection in connections), default=0)

    async def start(self) -> None:
        """Bind and serve; raises `OSError` when the port is taken."""
        await self._server.start()

    async def close(self) -> None:
        """Say goodbye to everybody (1001) and free the port. Bounded by the close time-out; idempotent."""
        await self._server.close()

    def publish(self, outgoing: Outgoing) -> None:
        """Give a flashblock to everybody who wants it: no await, no copy, one write each."""
        for form, group in self._plain.items():
            if count := len(group):
                message = outgoing.message(form)
                self._offered(message, count, group.broadcast(message))
        if self._filtered:
            touched = outgoing.touched
            wishes = [each.door.filter for each in self._filtered if each.door.filter is not None]
            touched.search_addresses(address for wish in wishes for address in wish.addresses)
            for connection in list(self._filtered):
                wish = connection.door.filter
                if wish is None or wish.matches(touched):
                    self._write(connection, outgoing.message(connection.form))

    def announce(self, told: Announced) -> None:
        """Tell of a gap or a rewind to those who understand it."""
        made = Announcement(told)
        for connection in list(self._announced):
            self._write(connection, made.message(connection.form))

    def _write(self, connection: ProxyConnection, message: bytes) -> None:
        self._offered(message, 1, () if connection.try_send(message) else (connection,))

    def _offered(self, message: bytes, count: int, slow: Sequence[ProxyConnection]) -> None:
        count -= len(slow)
        self.counters.sent_messages += count
        self.counters.bytes_broadcasted += count * len(message)
        for connection in slow:
            self._shed(connection)

    def _shed(self, connection: ProxyConnection) -> None:
        self._forget(connection)
        self.counters.lagged_connections += 1
        self.counters.failed_messages += connection.queued + 1
        reason = f"too slow: {connection.queued} messages behind; resume with ?from=<block>.<index>"
        self._server.shed(connection, reason)

    def _process_request(self, connection: ServerConnection, request: Request) -> Response | None:
        assert isinstance(connection, ProxyConnection)
        try:
            query = parse_query(request.path)
        except BadQuery as error:
            return _refusal(Rejection(400, str(error)))
        route = self._routes.get(query.path)
        if route is not None:
            return call_route(route, request)
        own = has_valid_token(self._options.own_secret, get_header(request, "Authorization"), time.time())
        door = parse_stream_request(query.path, dict(query.parameters), self.limits, public=own or self._options.public)
        if isinstance(door, Rejection):
            return _refusal(door)
        ticket = (
            self.limits.acquire_internal() if own else self.limits.acquire(self._ip_of(connection, request), door.key)
        )
        if isinstance(ticket, Rejection):
            if ticket.status == 401:
                self.counters.unauthorized_requests += 1
            else:
                self.counters.rate_limited_requests += 1
                self.counters.per_ip_rate_limited_requests += ticket.message == PER_IP_LIMIT
                self.counters.global_rate_limited_requests += ticket.message == INSTANCE_LIMIT
            return _refusal(ticket)
        connection.ticket, connection.door, connection.on_lost = ticket, door, self._lost
        return None

    def _ip_of(self, connection: ProxyConnection, request: Request) -> str:
        address = connection.remote_address
        said = get_header(request, self._options.ip_header) or ""
        return client_address(str(address[0]) if address else "", said, self._options.trusted_proxies)

    def _lost(self, connection: ProxyConnection) -> None:
        ticket, connection.ticket = connection.ticket, None
        if ticket is not None:
            self.limits.release(ticket)

    async def _serve_client(self, connection: ServerConnection) -> None:
        assert isinstance(connection, ProxyConnection) and connection.request is not None
        connection.queue_messages_max = self._options.queue_messages_max
        connection.send_timeout_s = self._options.send_timeout_s
        named = subprotocols.get(connection.subprotocol or "")
        connection.form = named or connection.door.format or self._options.default_format
        try:
            query = parse_query(connection.request.path)
            await self._patience(query)
            self._welcome(connection, query)
            async for _ in connection:
                pass  # subscribers have nothing to say; what they say is read and dropped
        except ConnectionClosed:
            pass
        finally:
            self._forget(connection)
            self.counters.closed_connections += 1
            sent = connection.protocol.close_sent
            if sent is not None and sent.reason == "keepalive ping timeout":
                self.counters.client_pong_disconnects += 1

    def _welcome(self, connection: ProxyConnection, query: Query) -> None:
        # No await between the greeting and the registration: nothing published can fall in between.
        self.counters.new_connections += 1
        owed, told = self._greeting(query)
        wish = connection.door.filter
        messages = [each.message(connection.form) for each in owed if wish is None or wish.matches(each.touched)]
        if connection.form == "frame" or connection.door.announcements:
            self._announced[connection] = None
            messages = [*(Announcement(each).message(connection.form) for each in told), *messages]
        connection.send_backlog(messages)
        if wish is None:
            self._plain[connection.form].add(connection)
        else:
            self._filtered[connection] = None

    def _forget(self, connection: ProxyConnection) -> None:
        self._plain[connection.form].discard(connection)
        self._filtered.pop(connection, None)
        self._announced.pop(connection, None)


def _refusal(refused: Rejection) -> Response:
    return to_response(json_reply(refused.status, {"message": refused.message}))


def _pick(_connection: ServerConnection, offered: Sequence[Subprotocol]) -> Subprotocol | None:
    picked = pick_subprotocol(list(offered))
    return Subprotocol(picked) if picked is not None else None
