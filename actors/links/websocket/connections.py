"""WebSocket connection classes for fan-out: a message is serialised once, and slow subscribers delay no others.

A loop over `await connection.send(message)` serialises the message once per subscriber and blocks on the first slow
reader. `websockets.broadcast` does not block but is unbounded: unread messages stay in memory until the connection
times out. Here a subscriber with a full socket gets a reference to the message in a short queue, and a subscriber with
a full queue is disconnected with close code 1013 (try again later).
"""

import asyncio
import re
import time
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

from flashblocks.actors.component.aligned_timers import aligned_delay_s
from flashblocks.actors.links.memory_budget import strip_exception
from flashblocks.actors.links.progress import PROGRESS_BYTES, ProgressMeter
from flashblocks.actors.links.tokens import WRONG_RECIPIENT, Recipient, Tokens
from flashblocks.wire.jwt import REVOKED_MESSAGE, Authorization

QUEUE_MESSAGES_DEFAULT = 256
SEND_TIMEOUT_S_DEFAULT = 5.0
WRITE_BATCH_MESSAGES = 16  # queued messages written before yielding to the event loop
BUILD_BATCH_S = 0.002
BUILD_PAUSE_RATIO = 3
"""Once a batch of a paced backlog took that much CPU time to build, its subscriber waits this many times as long."""
HANDSHAKES_MAX = 256
"""Limit on connections with an unfinished handshake; one more evicts the oldest."""
FRAGMENTS_MAX = 4096
"""Limit on the frames of one message. Empty frames pass the size limit, and `websockets` 15 does not count them."""
FRAGMENT_BYTES = 2 * 1024 * 1024
"""A larger message is sent in frames of this size, because a transport copies whatever it cannot write at once."""
LONG_HEADER_BYTES = 10  # of an unmasked frame of more than 64 KiB
READ_BYTES_MAX = 96 * 1024  # with asyncio's default of 256 KiB, libc maps fresh memory for every read
ALIGNED_PING_INTERVAL_S_MAX = 1.0
"""Links with a short ping interval all ping at once, to share wake-ups. A proxy's many subscribers must not."""
PROGRESS_INTERVAL_S_MIN = 0.1  # between a client's reports of progress; well below the time that any ping may take
PING_TIMEOUT_REASON = "keepalive ping timeout"
ACCEPT_LOOP_ITERATIONS = 3
"""Event loop iterations between accepting a socket and its `connection_made`, plus one as a margin."""
REVOCATION_CHECK_S = 1.0
"""Interval at which a connection that was opened with a JWT checks that the token's key is still accepted."""

_HTTP_1_0 = re.compile(rb"\A(GET \S+) HTTP/1\.0(?=\r\n|\Z)")
_EMPTY_BODY_HEADER = re.compile(rb"\r\ncontent-length: *0(?=\r\n|\Z)", re.IGNORECASE)


class HttpReply(NamedTuple):
    """The response to a plain HTTP GET on a WebSocket port."""

    status: int
    body: bytes
    content_type: str = "application/json"


Route = Callable[[], HttpReply]
Routes = Mapping[str, Route]
"""GET handlers by path. A handler is called for each request, so its reply is always current."""

ACCEPT: ContextVar[str] = ContextVar("accept", default="")
"""The Accept header of the request; set while a route handler runs."""
AUTHORIZATION: ContextVar[str] = ContextVar("authorization", default="")
"""The Authorization header of the request; set while a route handler runs."""


class Query(NamedTuple):
    """The parsed request target of a subscriber.

    `start` is the (block number, index) of the first flashblock to send, from `?from=<block>.<index>`, or None if the
    subscriber did not ask to resume. `rewind_epoch` is the epoch of the last rewind that the subscriber received (0 if
    it received none), from `?rewind_epoch=`, or None if it did not say.
    """

    path: str
    start: tuple[int, int] | None
    parameters: Mapping[str, str]
    rewind_epoch: int | None = None
    pairs: tuple[tuple[str, str], ...] = ()  # like `parameters`, but with repeated names


class BadQuery(ValueError):
    """The request target is malformed. The message is sent to the client with HTTP 400."""


def parse_query(target: str) -> Query:
    """Parse a request target; raise `BadQuery` if it or its resume position is malformed."""
    try:
        parts = urlsplit(_without_surrogates(target))
    except ValueError as error:
        raise BadQuery(f"request target: {error}") from None
    pairs = tuple(parse_qsl(parts.query, keep_blank_values=True))
    parameters = dict(pairs)
    start = parse_start(parameters.get("from"))
    return Query(parts.path, start, parameters, _parse_rewind_epoch(parameters.get("rewind_epoch")), pairs)


def _parse_rewind_epoch(text: str | None) -> int | None:
    if not text:
        return None
    if not (text.isascii() and text.isdigit()) or len(text) > 19:
        raise BadQuery("rewind_epoch must be a decimal number of at most 19 digits")
    return int(text)


def parse_start(text: str | None) -> tuple[int, int] | None:
    """Parse a decimal `<block>.<index>` position; the index defaults to 0."""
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
    """Serialise an unmasked text message (RFC 6455 §5.2) that can be passed to any number of `try_send` calls."""
    return _serialize(Opcode.TEXT, payload)


def binary_message(payload: bytes) -> bytes:
    """Serialise an unmasked binary message (RFC 6455 §5.2) that can be passed to any number of `try_send` calls."""
    return _serialize(Opcode.BINARY, payload)


def _serialize(opcode: Opcode, payload: bytes) -> bytes:
    """Serialise a message in which every frame but the last has exactly `FRAGMENT_BYTES`."""
    step = FRAGMENT_BYTES - LONG_HEADER_BYTES
    frames = [
        Frame(Opcode.CONT if start else opcode, payload[start : start + step], fin=start + step >= len(payload))
        for start in range(0, len(payload) or 1, step)
    ]
    return b"".join([frame.serialize(mask=False) for frame in frames])


def json_reply(status: int, value: Any) -> HttpReply:
    """Build a JSON reply to a plain HTTP GET."""
    return HttpReply(status, orjson.dumps(value))


def get_header(request: Request, name: str) -> str | None:
    """Return a request header, joining repeated values with commas (RFC 9110 §5.2), or None if absent."""
    values = request.headers.get_all(name)
    return _without_surrogates(", ".join(values)) if values else None


def _without_surrogates(text: str) -> str:
    """Escape the surrogates that `websockets` uses for non-text bytes; JSON and UTF-8 cannot encode them."""
    return text.encode(errors="backslashreplace").decode()


def _normalize_request(data: bytes) -> bytes:
    """Rewrite HTTP/1.0 and `Content-Length: 0`, which health checks send and older `websockets` rejects."""
    head, end, rest = data.partition(b"\r\n\r\n")
    return _EMPTY_BODY_HEADER.sub(b"", _HTTP_1_0.sub(rb"\1 HTTP/1.1", head)) + end + rest if end else data


def call_route(route: Route, request: Request) -> Response:
    """Call a route handler with `ACCEPT` and `AUTHORIZATION` set, and return its response."""
    ACCEPT.set(get_header(request, "Accept") or "")
    AUTHORIZATION.set(get_header(request, "Authorization") or "")
    return to_response(route())


def refuse_token(recipient: Recipient, request: Request, subject: str = "") -> Response | None:
    """Return the response to a request whose one-time token is used, or is not for this recipient and subject."""
    if recipient.admits(get_header(request, "Authorization"), subject.encode()):
        return None
    return to_response(HttpReply(WRONG_RECIPIENT, recipient.name.encode(), "text/plain"))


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
    """No-op replacement for the transport of a closed connection.

    In CPython 3.14.4 `abort()` raises AttributeError on a transport that was closed while it had bytes to flush, and
    `websockets` aborts every connection again after it was lost. CPython 3.14.8 has the fix (gh-156512).
    """

    def __init__(self, closed_transport: asyncio.Transport) -> None:
        super().__init__()
        self._closed_transport = closed_transport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Delegate to the original transport."""
        return self._closed_transport.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Return True: the connection is closed."""
        return True

    def get_write_buffer_size(self) -> int:
        """Return 0: nothing is buffered."""
        return 0

    def write(self, data: Any) -> None:
        """Discard the data."""

    def can_write_eof(self) -> bool:
        """Return False: the connection is already closed."""
        return False

    def close(self) -> None:
        """Do nothing: the connection is already closed."""

    def abort(self) -> None:
        """Do nothing: the connection is already closed."""


def release_buffers(connection: Connection) -> None:
    """Free the unread data of a closed connection.

    `websockets` leaves connections in reference cycles. A partial message of several megabytes would otherwise wait for
    the cyclic garbage collector, which runs rarely in a process that holds a chain in memory.
    """
    connection.recv_messages.frames.queue.clear()
    protocol = connection.protocol
    protocol.parser.close()
    protocol.reader.buffer = bytearray()
    strip_exception(protocol.parser_exc)
    strip_exception(protocol.handshake_exc)
    for name, value in vars(connection).items():  # the attribute's name depends on the version
        if isinstance(value, BaseException):
            strip_exception(value)
            setattr(connection, name, None)  # a UnicodeDecodeError holds the whole message


class IdlePingConnection(Connection):
    """A connection that sends a keepalive ping only after receiving nothing for a ping interval.

    The keepalive task of `websockets` pings on every interval and from both ends, 88 times a second in an idle
    five-group cluster, and takes several event loop iterations for each ping. Here one timer replaces it, and any
    received data counts as a pong.
    """

    idle_intervals = 1.0  # idle time before a ping, in ping intervals

    def __init__(self, *args: Any, ping_interval: float | None, **kwargs: Any) -> None:
        super().__init__(*args, ping_interval=None, **kwargs)
        self._idle_s_max = None if ping_interval is None else self.idle_intervals * ping_interval
        self._received_at = self.loop.time()
        self._awaits_pong = False
        self._continuation_frames = 0
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set up the connection, limit the size of each socket read, and start the idle timer."""
        super().connection_made(transport)
        if hasattr(transport, "max_size"):
            transport.max_size = READ_BYTES_MAX
        if self._idle_s_max is not None:
            self._timer = self.loop.call_later(self._idle_s_max, self._check_idle, self._idle_s_max)

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the disconnect and stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Process incoming data and restart the idle timer."""
        now = self._received_at = self.loop.time()
        super().data_received(data)
        timer = self._timer
        idle_s_max = self._idle_s_max
        if timer is None or idle_s_max is None or self.protocol.state is not State.OPEN:
            return
        if self._awaits_pong and idle_s_max <= ALIGNED_PING_INTERVAL_S_MAX:
            self._received_at = min(now, now + aligned_delay_s(idle_s_max) - idle_s_max)
        if self._awaits_pong or timer.when() < now + idle_s_max / 2:  # cheaper than a spurious wake-up
            self._awaits_pong = False
            timer.cancel()
            self._timer = self.loop.call_at(self._received_at + idle_s_max, self._check_idle, idle_s_max)

    def process_event(self, event: Event) -> None:
        """Handle an event, or fail the connection if its message has more than `FRAGMENTS_MAX` frames."""
        if isinstance(event, Frame) and event.opcode is Opcode.CONT:
            self._continuation_frames += 1
            if self._continuation_frames >= FRAGMENTS_MAX:
                return self._fail(CloseCode.MESSAGE_TOO_BIG, "too many fragments")
            if event.fin:
                self._continuation_frames = 0
        if self._continuation_frames < FRAGMENTS_MAX:  # otherwise the frame follows a message that was cut off
            super().process_event(event)

    def send_pong(self, payload: bytes = b"") -> None:
        """Send an unsolicited pong, if the connection is open."""
        if self.protocol.state is State.OPEN and not self.transport.is_closing():
            self.protocol.send_pong(payload)
            self.send_data()

    def _fail(self, code: CloseCode, reason: str) -> None:
        """Send a close frame, and discard whatever the peer sends from now on."""
        self.protocol.fail(code, reason)
        self.send_data()

    def _check_idle(self, idle_s_max: float) -> None:
        """Ping an idle peer, and close the connection if that ping or the closing handshake is unanswered."""
        state = self.protocol.state
        if state is State.OPEN and self._awaits_pong:
            self._fail(CloseCode.INTERNAL_ERROR, PING_TIMEOUT_REASON)
        if state in (State.CLOSING, State.CLOSED) or self._awaits_pong:
            self._timer = self.loop.call_later(self.close_timeout or 0.0, self.transport.abort)
            return
        wait_s = idle_s_max if state is State.CONNECTING else self._received_at + idle_s_max - self.loop.time()
        if wait_s <= 0:
            self.protocol.send_ping(b"")
            self.send_data()
            self._awaits_pong = self.ping_timeout is not None
            wait_s = idle_s_max if self.ping_timeout is None else self.ping_timeout
        self._timer = self.loop.call_later(wait_s, self._check_idle, idle_s_max)


class LinkClientConnection(IdlePingConnection, ClientConnection):
    """A client connection that can safely be aborted twice and frees its buffers when closed."""

    idle_intervals = 1.1  # longer than the server's, so that only the server pings
    on_message: Callable[[str | bytes], None] | None = None
    """Fast-path callback for unfragmented messages when none is queued; `recv` returns the others one iteration later.
    """
    tokens = Tokens(None)
    """Their renewals are sent in unsolicited pongs, which other servers ignore (RFC 6455 §5.5.3)."""
    on_progress: Callable[[], None] | None = None
    """Called now and then while much data arrives, even within one message."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._progress = ProgressMeter(self._report_progress)
        self._reported_at = float("-inf")

    def data_received(self, data: bytes) -> None:
        """Process incoming data, and renew the token if that is due. Keepalives cause this on an idle connection."""
        super().data_received(data)
        self._progress.add(len(data))
        if (renewal := self.tokens.take_renewal()) is not None:
            self.send_pong(renewal.encode())

    def _report_progress(self) -> None:
        if self.on_progress is not None and self.loop.time() >= self._reported_at + PROGRESS_INTERVAL_S_MIN:
            self._reported_at = self.loop.time()
            self.on_progress()

    def _check_idle(self, idle_s_max: float) -> None:
        if self.protocol.state is State.OPEN and not self.transport.is_reading():
            self._received_at = self.loop.time()  # the consumer is slow, so a pong would not be read
        super()._check_idle(idle_s_max)

    def process_event(self, event: Event) -> None:
        """Pass a complete message to `on_message` if possible; otherwise let the library queue the frame."""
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
        """Close the connection and free its unread data."""
        await super().close(code, reason)
        release_buffers(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the disconnect and replace the transport with a `ClosedTransport`."""
        super().connection_lost(exc)
        self.transport = ClosedTransport(self.transport)


class ConnectionTracker:
    """Connection factory that tracks a server's connections from accept to close, so that shutdown is prompt.

    `websockets` closes only connections that have completed the handshake. A stalled handshake would delay shutdown by
    the whole handshake timeout, and a connection accepted during shutdown would leak.
    """

    def __init__(self, connection_class: type[SubscriberConnection]) -> None:
        self._connection_class = connection_class
        self._connections: dict[SubscriberConnection, None] = {}  # in accept order
        self._closed = False

    def __call__(self, *args: Any, **kwargs: Any) -> SubscriberConnection:
        """Create a tracked connection; passed to `websockets` as `create_connection`."""
        connection = self._connection_class(*args, **kwargs)
        connection.tracker = self
        return connection

    def add(self, connection: SubscriberConnection) -> None:
        """Track a new connection, or abort it during shutdown.

        Beyond `HANDSHAKES_MAX` pending handshakes the oldest is aborted; legitimate clients finish theirs quickly.
        """
        self._connections[connection] = None
        if len(self._connections) > HANDSHAKES_MAX:
            handshaking = [each for each in self._connections if each.protocol.state is State.CONNECTING]
            if len(handshaking) > HANDSHAKES_MAX:
                handshaking[0].transport.abort()
        if self._closed:
            connection.transport.abort()

    def remove(self, connection: SubscriberConnection) -> None:
        """Stop tracking a closed connection."""
        self._connections.pop(connection, None)

    async def close(self, server: Server) -> None:
        """Close the server: send 1001 on open connections and abort pending handshakes. Time-bounded and idempotent."""
        self._closed = True
        if not server.is_serving():
            return
        loop = asyncio.get_running_loop()
        for listening in server.sockets:
            loop.remove_reader(listening.fileno())
        for _ in range(ACCEPT_LOOP_ITERATIONS):
            # asyncio leaks a socket that was accepted but has no transport yet when its server is closed.
            await asyncio.sleep(0)
        server.close()
        for connection in list(self._connections):
            if connection.protocol.state is State.CONNECTING:
                connection.transport.abort()
        await server.wait_closed()


Message = bytes | Callable[[], bytes | None]
"""A serialised message, or a function that builds it when it can be written (returning None to skip it)."""


class SubscriberConnection(IdlePingConnection, ServerConnection):
    """A server connection that puts serialised messages in a bounded queue instead of waiting for the reader.

    Bytes are written to the socket unchanged. Only complete messages from `text_message` or `binary_message` may be
    sent, and the connection must not use extensions such as compression.
    """

    tracker: ConnectionTracker | None = None
    on_pong: Callable[[], None] | None = None
    """Called for each pong of an authenticated client."""
    on_busy: Callable[[], None] | None = None
    """Called once when the descriptor returned by `idle_socket` may no longer be written directly."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.queue_messages_max = QUEUE_MESSAGES_DEFAULT
        self.send_timeout_s = SEND_TIMEOUT_S_DEFAULT
        self._queued: deque[Message | memoryview] = deque()
        self._writing = False
        self._allowed_lag = 0  # queued messages that do not count against the limit
        self._is_paced = False
        self._paused_since: float | None = None  # or since the full write buffer last shrank
        self._buffered_bytes = 0  # at that time
        self._serving = False
        self._authorization: Authorization | None = None
        self._revocation_timer: asyncio.TimerHandle | None = None

    def close_when_revoked(self, authorization: Authorization | None) -> None:
        """Close the connection once the key of its token is rotated out, unless the client renews the token."""
        self._authorization = authorization
        if authorization is not None and not self.transport.is_closing():
            delay_s = aligned_delay_s(REVOCATION_CHECK_S)
            self._revocation_timer = self.loop.call_later(delay_s, self._check_revocation, authorization)

    def _check_revocation(self, authorization: Authorization) -> None:
        if not authorization.revoked:
            self.close_when_revoked(authorization)
            return
        # Without the closing handshake, during which the peer could go on sending.
        self._fail(CloseCode.POLICY_VIOLATION, REVOKED_MESSAGE)
        self.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Process incoming data, normalizing a request that arrives in one piece."""
        super().data_received(_normalize_request(data) if self.request is None and data[:4] == b"GET " else data)

    def process_event(self, event: Event) -> None:
        """Handle an event, and take a renewal from a pong (`LinkClientConnection.tokens`)."""
        if self._authorization is not None and isinstance(event, Frame) and event.opcode is Opcode.PONG:
            self._authorization.renew(str(event.data, "latin-1"))
            if self.on_pong is not None:
                self.on_pong()
        super().process_event(event)

    def send_ping(self) -> None:
        """Send a ping ahead of the queued messages, if the connection is open."""
        if self.protocol.state is State.OPEN and not self.transport.is_closing():
            self.protocol.send_ping(b"")
            self.send_data()

    async def serve(self, handler: Callable[[ServerConnection], Awaitable[None]]) -> None:
        """Run `handler`, then free the connection's buffers if it is closed."""
        self._serving = True
        try:
            await handler(self)
        finally:
            self._serving = False
            if self.protocol.state is State.CLOSED:
                release_buffers(self)

    @property
    def queued(self) -> int:
        """Number of messages queued for this subscriber, not counting the socket buffers."""
        return len(self._queued)

    def idle_socket(self) -> int | None:
        """Return the file descriptor for direct writes if the connection is open and nothing is buffered, else None."""
        transport = self.transport
        is_busy = self._queued or transport.is_closing() or transport.get_write_buffer_size()
        return None if is_busy or self.protocol.state is not State.OPEN else transport.get_extra_info("socket").fileno()

    def mark_busy(self) -> None:
        """Call `on_busy` because other data is about to be written, or the connection is closing."""
        callback = self.on_busy
        self.on_busy = None
        if callback is not None:
            callback()

    def send_data(self) -> None:
        """Write the library's pending output; `websockets` calls this after every receive and send."""
        self.mark_busy()
        super().send_data()

    def try_send(self, message: bytes, *, is_overdue: bool = False) -> bool:
        """Write or queue one serialised message; return False if the subscriber is too slow and should be shed.

        A subscriber is too slow if it reads nothing for `send_timeout_s`, or if its queue grows by
        `queue_messages_max` from its shortest length. A message that `is_overdue` is part of a burst with which the
        sender catches up, and does not count. A closing or closed connection discards the message and returns True.
        """
        self.mark_busy()
        if self.protocol.state is not State.OPEN or self.transport.is_closing():
            return True
        if self._paused_since is None and not self._queued:
            self._write_first_frame(message)
            if self._queued:
                self._write_queued()
            return True
        if len(self._queued) >= self.queue_messages_max + self._allowed_lag or self._is_stalled():
            return False
        self._queued.append(message)
        self._allowed_lag += is_overdue
        return True

    def _write_first_frame(self, message: bytes | memoryview) -> None:
        """Write a message's first frame, and put any others at the front of the queue, without copying them."""
        if len(message) > FRAGMENT_BYTES:
            self._queued.appendleft(memoryview(message)[FRAGMENT_BYTES:])
        self.transport.write(message[:FRAGMENT_BYTES])

    def _is_stalled(self) -> bool:
        if self._paused_since is None:
            return False
        if self.transport.get_write_buffer_size() <= self._buffered_bytes - PROGRESS_BYTES:
            self._restart_send_timeout()
        return self.loop.time() - self._paused_since > self.send_timeout_s

    def _restart_send_timeout(self) -> None:
        self._paused_since = self.loop.time()
        self._buffered_bytes = self.transport.get_write_buffer_size()

    def send_backlog(self, messages: Sequence[Message], *, is_paced: bool = False) -> None:
        """Send a new subscriber the backlog it requested, which does not count against its queue limit.

        A backlog can have thousands of messages, so each is built only when it can be written, and the event loop runs
        between batches. If `is_paced`, costly messages take about a quarter of the time, which leaves room for others.
        """
        self.mark_busy()
        self._is_paced = is_paced
        self._queued.extend(messages)
        self._allowed_lag += len(messages)
        self._write_queued()

    def shed(self, reason: str) -> asyncio.Task[None]:
        """Start closing a slow subscriber with code 1013 (try again later), and return the closing task."""
        self._queued.clear()
        return self.loop.create_task(self.close(CloseCode.TRY_AGAIN_LATER, reason))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set up the connection and register it with the tracker."""
        super().connection_made(transport)
        if self.tracker is not None:
            self.tracker.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and drop its queue."""
        if self.tracker is not None:
            self.tracker.remove(self)
        if self._revocation_timer is not None:
            self._revocation_timer.cancel()
        self.mark_busy()
        self._queued.clear()
        super().connection_lost(exc)
        self.transport = ClosedTransport(self.transport)
        if not self._serving:
            release_buffers(self)

    def pause_writing(self) -> None:
        """Record when the socket's write buffer filled up."""
        super().pause_writing()
        self._restart_send_timeout()

    def resume_writing(self) -> None:
        """Resume writing, starting with the queued messages."""
        super().resume_writing()
        self._paused_since = None
        self._write_queued()

    def _write_queued(self) -> None:
        if self._writing:
            return
        built_s = 0.0
        for _ in range(WRITE_BATCH_MESSAGES):
            if self.protocol.state is not State.OPEN or self.transport.is_closing():
                self._queued.clear()
            if not self._queued or self._paused_since is not None:
                return
            queued = self._queued.popleft()
            self._allowed_lag = min(self._allowed_lag, len(self._queued))
            if not callable(queued):
                self._write_first_frame(queued)
                continue
            started_s = time.thread_time()
            message = queued()
            built_s += time.thread_time() - started_s
            if message is not None:
                self._write_first_frame(message)
            if self._is_paced and built_s > BUILD_BATCH_S:
                self._writing = True
                self.loop.call_later(BUILD_PAUSE_RATIO * built_s, self._write_next_batch)
                return
        self._writing = True
        self.loop.call_soon(self._write_next_batch)

    def _write_next_batch(self) -> None:
        self._writing = False
        self._write_queued()
