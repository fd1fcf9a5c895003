"""One WebSocket message, serialised once, written to many subscribers that cannot slow one another.

The obvious loop, `await connection.send(message)` per subscriber, serialises the message a thousand times and stops
at the first reader that does not read. `websockets.broadcast` does not stop, but has no bound: an unread message
waits in memory until the connection times out. Here a message is serialised once; a subscriber whose socket is full
gets it by reference into a short queue, and one whose queue is full is told to come back later (close code 1013).
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import orjson
from websockets.asyncio.client import ClientConnection
from websockets.asyncio.connection import Connection
from websockets.asyncio.server import Server, ServerConnection
from websockets.datastructures import Headers
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Event, State
from websockets.typing import DataLike

from flashblocks.actors.links.memory_budget import ClosedConnections, strip_exception

QUEUE_MESSAGES_DEFAULT = 256
SEND_TIMEOUT_S_DEFAULT = 5.0
WRITE_BATCH_MESSAGES = 16  # of a queue, before others have their turn
HANDSHAKES_MAX = 256
"""Connections at once that have not asked for anything yet; the next one takes the place of the oldest."""
READ_BYTES_MAX = 96 * 1024  # for asyncio's 256 KiB the C library maps fresh memory at every read
ACCEPT_LOOP_ITERATIONS = 3
"""Turns of the event loop from a socket's accept to its `connection_made`, with one to spare."""


class HttpReply(NamedTuple):
    """The answer to a plain GET on a WebSocket port."""

    status: int
    body: bytes
    content_type: str = "application/json"


Route = Callable[[], HttpReply]
Routes = Mapping[str, Route]
"""Path → what a plain GET of it answers. Read when the request arrives, so a reply always tells the present."""

ACCEPT: ContextVar[str] = ContextVar("accept", default="")
"""The formats that the asker of a route understands: its Accept header. Set while the route is asked."""
AUTHORIZATION: ContextVar[str] = ContextVar("authorization", default="")
"""What the asker shows: its header of that name, likewise."""


class Query(NamedTuple):
    """What a subscriber asked for in its request line.

    `start` is the (block number, index) of the first flashblock it wants (`?from=<block>.<index>`), inclusive,
    or None when it just wants the stream.
    """

    path: str
    start: tuple[int, int] | None
    parameters: Mapping[str, str]


class BadQuery(ValueError):
    """The request line is not understood; the text is meant for the client (HTTP 400)."""


def parse_query(target: str) -> Query:
    """Split a request target; raise `BadQuery` for an unreadable one or an unreadable `?from=`."""
    try:
        parts = urlsplit(_without_surrogates(target))
    except ValueError as error:
        raise BadQuery(f"request target: {error}") from None
    parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
    return Query(parts.path, parse_start(parameters.get("from")), parameters)


def parse_start(text: str | None) -> tuple[int, int] | None:
    """Read `<block>.<index>` (decimal; the index may be left out and is then 0)."""
    if not text:
        return None
    number, _, index = text.partition(".")
    index = index or "0"
    if not (number.isascii() and number.isdigit() and index.isascii() and index.isdigit()):
        raise BadQuery("from must be <block number>.<index>")
    if len(number) > 19 or len(index) > 9:
        raise BadQuery("from is out of range")
    return int(number), int(index)


def text_message(payload: bytes) -> bytes:
    """Serialise a whole unmasked text message (RFC 6455 §5.2), ready for any number of `offer` calls."""
    return Frame(Opcode.TEXT, payload).serialize(mask=False)


def binary_message(payload: bytes) -> bytes:
    """Serialise a whole unmasked binary message (RFC 6455 §5.2), ready for any number of `offer` calls."""
    return Frame(Opcode.BINARY, payload).serialize(mask=False)


def json_reply(status: int, value: Any) -> HttpReply:
    """Build a JSON answer to a plain GET."""
    return HttpReply(status, orjson.dumps(value))


def get_header(request: Request, name: str) -> str | None:
    """What a request says under a name; said more than once it is one list, as RFC 9110 §5.2 reads it."""
    values = request.headers.get_all(name)
    return _without_surrogates(", ".join(values)) if values else None


def _without_surrogates(text: str) -> str:
    """Bytes that were no text, spelled out: JSON and UTF-8 do not take them as `websockets` hands them over."""
    return text.encode(errors="backslashreplace").decode()


def call_route(route: Route, request: Request) -> Response:
    """Ask a route for its reply to a request."""
    ACCEPT.set(get_header(request, "Accept") or "")
    AUTHORIZATION.set(get_header(request, "Authorization") or "")
    return to_response(route())


def to_response(reply: HttpReply) -> Response:
    """Turn a reply into the response that `process_request` returns instead of an upgrade."""
    status = HTTPStatus(reply.status)
    headers = Headers(
        [
            ("Connection", "close"),
            ("Content-Length", str(len(reply.body))),
            ("Content-Type", reply.content_type),
        ]
    )
    return Response(status.value, status.phrase, headers, reply.body)


class ClosedTransport(asyncio.Transport):
    """Stands in for the transport of a connection that is gone.

    In CPython 3.11 `abort()` raises AttributeError on a transport that was closed while it had bytes to flush, and
    `websockets` aborts every connection once more after it was lost.
    """

    def __init__(self, closed_transport: asyncio.Transport) -> None:
        super().__init__()
        self._closed_transport = closed_transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Answer as the old transport does."""
        return self._closed_transport.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Say that it is over."""
        return True

    def get_write_buffer_size(self) -> int:
        """Say that nothing waits to be written."""
        return 0

    def write(self, data: Any) -> None:
        """Drop the bytes: nobody is there."""

    def can_write_eof(self) -> bool:
        """Say that there is no half left to close."""
        return False

    def close(self) -> None:
        """Do nothing: it is closed."""

    def abort(self) -> None:
        """Do nothing: it is closed."""


def release_buffers(connection: Connection) -> None:
    """Free what has arrived on a connection that is over, and was not read.

    `websockets` leaves a connection in circles of references, so half a message of megabytes would wait for Python's
    cyclic collector, which looks rarely where there is a chain in memory.
    """
    ClosedConnections.count += 1
    connection.recv_messages.frames.queue.clear()
    protocol = connection.protocol
    protocol.parser.close()
    protocol.reader.buffer = bytearray()
    for exception in (protocol.parser_exc, protocol.handshake_exc, connection.connection_exc):
        strip_exception(exception)
    connection.connection_exc = None  # an error in a text holds the text


class IdlePingConnection(Connection):
    """Asks whether the other end lives (a ping) only when nothing came from there for a ping interval.

    `websockets` asks every time, and from both ends: 88 times a second in a cluster of five groups at rest.
    """

    idle_intervals = 1.0  # in ping intervals
    _received_at = float("-inf")
    _idle_future: asyncio.Future[None] | None = None  # what a ping waits for
    _timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio's word that there is a socket."""
        super().connection_made(transport)
        if hasattr(transport, "max_size"):
            transport.max_size = READ_BYTES_MAX

    def data_received(self, data: bytes) -> None:
        """Asyncio's word that something came, whatever it is."""
        self._received_at = self.loop.time()
        super().data_received(data)
        if self._timer is not None and self._timer.when() < self._received_at + self._idle_timeout_s / 2:
            self._timer.cancel()  # to put it off now costs less than to be woken for that
            self._check_idle()

    async def ping(self, data: DataLike | None = None) -> Awaitable[float]:
        """Send a ping; the library's own only when the other end has been silent."""
        if asyncio.current_task() is self.keepalive_task:
            self._idle_future = self.loop.create_future()
            self._check_idle()
            try:
                await self._idle_future
            finally:
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._idle_future = None
        return await super().ping(data)

    @property
    def _idle_timeout_s(self) -> float:
        return self.idle_intervals * (self.ping_interval or 0.0)

    def _check_idle(self) -> None:
        due, self._timer = self._received_at + self._idle_timeout_s, None
        if due > self.loop.time():
            self._timer = self.loop.call_at(due, self._check_idle)
        elif self._idle_future is not None and not self._idle_future.done():
            self._idle_future.set_result(None)


class LinkClientConnection(IdlePingConnection, ClientConnection):
    """A client connection whose end may be noticed twice without harm, and leaves nothing."""

    idle_intervals = 1.1  # so that the server asks first, and is heard
    on_message: Callable[[str | bytes], None] | None = None
    """Gets a message of one frame at once, where none waits before it; `recv` gets the others, a turn later."""

    def process_event(self, event: Event) -> None:
        """The library's word that a frame came."""
        if (
            self.on_message is not None
            and isinstance(event, Frame)
            and event.fin
            and not self.recv_messages.frames.queue
        ):
            if event.opcode is Opcode.BINARY:
                return self.on_message(bytes(event.data))
            if event.opcode is Opcode.TEXT and (text := str(event.data, "latin-1")).isascii():
                return self.on_message(text)
        super().process_event(event)

    async def close(self, code: CloseCode | int = CloseCode.NORMAL_CLOSURE, reason: str = "") -> None:
        """Say goodbye, or hear that there is nobody: either way it was read to its end."""
        await super().close(code, reason)
        release_buffers(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio's word that the socket is gone."""
        super().connection_lost(exc)
        self.transport = ClosedTransport(self.transport)


class ConnectionTracker:
    """Every connection of one server, from its accept to its end, so that closing does not wait for the unfinished.

    `websockets` closes only connections whose handshake is done; a stalled one would hold a closing server for the
    whole handshake time-out, and one accepted in the very moment of closing would be forgotten.
    """

    def __init__(self, connection_class: type["SubscriberConnection"]) -> None:
        self._connection_class = connection_class
        self._connections: dict[SubscriberConnection, None] = {}  # in the order of their accepts
        self._closed = False

    def __call__(self, *args: Any, **kwargs: Any) -> "SubscriberConnection":
        """Make a connection, in the place of its class."""
        connection = self._connection_class(*args, **kwargs)
        connection.tracker = self
        return connection

    def add(self, connection: "SubscriberConnection") -> None:
        """Note a new connection; once shut, cut it off. Whoever means it is through with the handshake in no time."""
        self._connections[connection] = None
        if len(self._connections) > HANDSHAKES_MAX:
            handshaking = [each for each in self._connections if each.protocol.state is State.CONNECTING]
            if len(handshaking) > HANDSHAKES_MAX:
                handshaking[0].transport.abort()
        if self._closed:
            connection.transport.abort()

    def remove(self, connection: "SubscriberConnection") -> None:
        """Forget a connection that is gone."""
        self._connections.pop(connection, None)

    async def close(self, server: Server) -> None:
        """Close the server: goodbye (1001) to the open connections, an end to the others. Bounded; idempotent."""
        self._closed = True
        if not server.is_serving():
            return
        loop = asyncio.get_running_loop()
        for listening in server.sockets:
            loop.remove_reader(listening.fileno())
        for _ in range(ACCEPT_LOOP_ITERATIONS):
            # CPython 3.11 loses a socket that was accepted but has no transport yet when its server is closed.
            await asyncio.sleep(0)
        server.close()
        for connection in list(self._connections):
            if connection.protocol.state is State.CONNECTING:
                connection.transport.abort()
        await server.wait_closed()
        while server.handler_tasks:
            await asyncio.wait(list(server.handler_tasks))


Message = bytes | Callable[[], bytes | None]
"""A prepared message, or what makes it once there is room for it: None where there is nothing to say."""


class SubscriberConnection(IdlePingConnection, ServerConnection):
    """A server connection that takes prepared messages into a bounded queue instead of waiting for the reader.

    Only whole messages made by `text_message` and `binary_message` may be offered, and the connection must have no
    extension (compression off), because the bytes go to the socket as they are.
    """

    tracker: ConnectionTracker | None = None
    on_busy: Callable[[], None] | None = None
    """Hears once that its `idle_socket` is so no more."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.queue_messages_max = QUEUE_MESSAGES_DEFAULT
        self.send_timeout_s = SEND_TIMEOUT_S_DEFAULT
        self._queued: deque[Message] = deque()
        self._writing = False
        self._backlog_queued = 0
        self._paused_since = 0.0
        self._serving = False

    async def serve(self, handler: Callable[[ServerConnection], Awaitable[None]]) -> None:
        """Talk until the peer is gone, and leave nothing of it."""
        self._serving = True
        try:
            await handler(self)
        finally:
            self._serving = False
            if self.protocol.state is State.CLOSED:
                release_buffers(self)

    @property
    def queued(self) -> int:
        """How many messages wait for this reader beyond what its socket buffers hold."""
        return len(self._queued)

    def idle_socket(self) -> int | None:
        """Its descriptor, if it is open and nothing waits to be written: whole messages may go straight there."""
        transport = self.transport
        is_busy = self._queued or transport.is_closing() or transport.get_write_buffer_size()
        return None if is_busy or self.protocol.state is not State.OPEN else transport.get_extra_info("socket").fileno()

    def mark_busy(self) -> None:
        """Something else is written to it, or it ends."""
        callback, self.on_busy = self.on_busy, None
        if callback is not None:
            callback()

    def send_data(self) -> None:
        """The library's way to the socket, taken after all that it hears or says."""
        self.mark_busy()
        super().send_data()

    def try_send(self, message: bytes) -> bool:
        """Write one prepared message, or queue it; False when the reader is too slow and should be shed.

        A closing or closed connection takes and forgets everything.
        """
        self.mark_busy()
        if self.protocol.state is not State.OPEN or self.transport.is_closing():
            return True
        if not self.paused and not self._queued:
            self.transport.write(message)
            return True
        if len(self._queued) >= self.queue_messages_max + self._backlog_queued:
            return False
        if self.paused and self.loop.time() - self._paused_since > self.send_timeout_s:
            return False
        self._queued.append(message)
        return True

    def send_backlog(self, messages: Sequence[Message]) -> None:
        """Write the messages a new subscriber is owed. They do not count against its queue: it asked for them.

        It may have asked for thousands: each is made when there is room for it, and others are served in between.
        """
        self.mark_busy()
        self._queued.extend(messages)
        self._backlog_queued += len(messages)
        self._write_queued()

    def shed(self, reason: str) -> asyncio.Task[None]:
        """Start closing a reader that is too slow (code 1013, "try again later"); never waits for it."""
        self._queued.clear()
        return self.loop.create_task(self.close(CloseCode.TRY_AGAIN_LATER, reason))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Asyncio's word that there is a socket."""
        super().connection_made(transport)
        if self.tracker is not None:
            self.tracker.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Asyncio's word that the socket is gone."""
        if self.tracker is not None:
            self.tracker.remove(self)
        self.mark_busy()
        self._queued.clear()
        super().connection_lost(exc)
        self.transport = ClosedTransport(self.transport)
        if not self._serving:
            release_buffers(self)

    def pause_writing(self) -> None:
        """Asyncio's word that the socket is full."""
        super().pause_writing()
        self._paused_since = self.loop.time()

    def resume_writing(self) -> None:
        """Asyncio's word that there is room again: the queue goes first, in order."""
        super().resume_writing()
        self._write_queued()

    def _write_queued(self) -> None:
        if self._writing:
            return
        if self.protocol.state is not State.OPEN or self.transport.is_closing():
            self._queued.clear()
        for _ in range(WRITE_BATCH_MESSAGES):
            if not self._queued or self.paused:
                return
            self._backlog_queued = max(0, self._backlog_queued - 1)
            queued = self._queued.popleft()
            message = queued if isinstance(queued, bytes) else queued()
            if message is not None:
                self.transport.write(message)
        self._writing = True
        self.loop.call_soon(self._write_next_batch)

    def _write_next_batch(self) -> None:
        self._writing = False
        self._write_queued()
