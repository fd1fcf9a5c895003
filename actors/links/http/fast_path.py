"""Fast-path HTTP server for plain POSTs, which are nearly all the traffic on a JSON-RPC port.

aiohttp takes longer to handle such a request than most RPC methods take to run. Any other request (an upgrade, a health
probe, a browser request, a head split across packets) is handed off to aiohttp, which then keeps the connection.
"""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec
from aiohttp.http import SERVER_SOFTWARE
from aiohttp.log import server_logger

from flashblocks.actors.links.http.compression import GZIP_HEADERS
from flashblocks.actors.links.memory_budget import MemoryBudget, strip_exception

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
PIPELINED_BYTES_MAX: Final = 64 * 1024  # of pipelined requests buffered while one is being handled
WRITE_BYTES_MAX: Final = 1024 * 1024  # the transport copies what it cannot send at once, which blocks the event loop
HEAD_CACHE_SIZE: Final = 32  # the request heads of one client differ only in Content-Length
CACHED_HEAD_BYTES_MAX: Final = 1024
POST_HEAD_PATTERN: Final = re.compile(
    rb"POST (/[!-~]{0,256}) HTTP/1\.1\r\n((?:[A-Za-z0-9-]{1,64}:[\t -~]{0,2048}\r\n){1,64})\r\n"
)
AIOHTTP_ONLY_HEADERS: Final = frozenset(
    ("content-encoding", "expect", "origin", "sec-websocket-key", "trailer", "transfer-encoding", "upgrade")
)
INTERNAL_ERROR_RESPONSE: Final = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class PostResponse(msgspec.Struct, frozen=True):
    """The body, content type and status code of a response to a POST."""

    body: bytes
    content_type: str = "application/msgpack"
    status: int = 200
    is_gzip: bool = False
    release: Callable[[], None] | None = None
    """Set if the body already counts in a memory budget, and called when it has been written or discarded."""

    @staticmethod
    def text(status: int, text: str) -> PostResponse:
        """Create a plain-text response."""
        return PostResponse(text.encode(), "text/plain; charset=utf-8", status)


PostHandler = Callable[[bytes], Awaitable[PostResponse]]
Headers = Mapping[str, str]
"""Request headers by lowercase name."""


class PostService(NamedTuple):
    """The handlers, memory budgets and timeouts shared by all connections of a port."""

    find_handler: Callable[[asyncio.Transport, str, Headers], PostHandler | None]
    """Returns the handler for a request's path and headers, or None to hand the connection off to aiohttp."""
    request_budget: MemoryBudget
    response_budget: MemoryBudget
    idle_s_max: float
    """Timeout before a connection's first request, and between requests."""
    request_s_max: float
    """Timeout for a request body. The connection then goes to aiohttp, which waits as long again."""
    response_s_max: float
    """Timeout for the client to read a response."""
    headers: tuple[str, ...]
    """Extra header lines added to every response."""
    reuses_handlers: bool
    """Whether a handler may also serve the connection's next request, if that differs only in its body."""


class FastPostProtocol(asyncio.Protocol):
    """Serves plain POSTs on one connection.

    `hand_off(transport, received)` passes the connection to aiohttp. A running request's task is kept in
    `handler_tasks`.
    """

    def __init__(
        self,
        service: PostService,
        address: str,
        handler_tasks: set[asyncio.Task[None]],
        hand_off: Callable[[asyncio.Transport, bytes], None],
    ) -> None:
        self._service = service
        self._address = address
        self._handler_tasks = handler_tasks
        self._hand_off = hand_off
        self._loop = asyncio.get_running_loop()
        self.transport: asyncio.Transport | None = None
        self.at_eof = False
        self._received = bytearray()
        self._reusable: tuple[tuple[str, Headers], PostHandler] | None = None
        self._head_end = self._request_end = 0  # body offsets of a partially received request
        self._partial_body = service.request_budget.reserve(address, self._cancel_and_abort)
        self._body_timer: asyncio.TimerHandle | None = None
        self._handler_task: asyncio.Task[None] | None = None
        self._drained: asyncio.Future[None] | None = None  # set while a response is waiting to be read
        self._idle_since = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    async def close(self, seconds: float) -> None:
        """Close the connection after its running request has finished, waiting at most `seconds`."""
        if self._handler_task is not None:
            await asyncio.wait((self._handler_task,), timeout=seconds)
        self._cancel_and_abort()

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and start the idle timer."""
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        transport.set_write_buffer_limits(0)  # so that resume_writing signals a completely written response
        self._timer = self._loop.call_later(self._service.idle_s_max, self._check_idle)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the buffers. A running request may be submitting a transaction, so its handler decides to stop."""
        self._detach()
        self.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Buffer incoming data, and parse it unless a request is still being handled."""
        self._received += data
        if self._handler_task is None:
            self._parse_request()
        elif len(self._received) > PIPELINED_BYTES_MAX and self.transport is not None:
            self.transport.pause_reading()

    def eof_received(self) -> bool:
        """Keep a half-closed connection open while a request is being handled."""
        if self._handler_task is None or self.transport is None:
            return False
        self.at_eof = True
        self.transport.pause_reading()  # resuming after the response reports the EOF again
        return True

    def pause_writing(self) -> None:
        """Note that the response could not be written at once."""
        self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """Wake the writer: the response has been written, or the connection is closed."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def _parse_request(self) -> None:
        """Start handling the next request once it has arrived completely."""
        received = self._received
        transport = self.transport
        if not received or transport is None:
            return
        if len(received) < self._request_end:
            self._partial_body.grow(len(received) - self._head_end - self._partial_body.size_bytes)
            return
        head_end = received.find(b"\r\n\r\n") + 4
        head = (_parse_head_cached if head_end <= CACHED_HEAD_BYTES_MAX else _parse_head)(bytes(received[:head_end]))
        handler = None if head is None else self._find_handler(transport, head, head_end)
        if head is None or handler is None:
            self._hand_off_to_aiohttp()
            return
        end = head_end + head.length
        if len(received) < end:
            self._head_end = head_end
            self._request_end = end
            self._partial_body.grow(len(received) - head_end)
            self._body_timer = self._loop.call_later(self._service.request_s_max, self._hand_off_to_aiohttp)
            return
        self._release_partial_body()
        body = bytes(received[head_end:end])
        del received[:end]
        self._handler_task = self._loop.create_task(self._handle_request(handler, body, closes=head.closes))
        self._handler_tasks.add(self._handler_task)

    def _find_handler(self, transport: asyncio.Transport, head: _Head, head_bytes: int) -> PostHandler | None:
        if self._reusable is not None and self._reusable[0] == (head.path, head.headers):
            return self._reusable[1]
        handler = self._service.find_handler(transport, head.path, head.headers)
        if handler is not None and self._service.reuses_handlers and head_bytes <= CACHED_HEAD_BYTES_MAX:
            self._reusable = (head.path, head.headers), handler
        return handler

    def _release_partial_body(self) -> None:
        if self._request_end:
            self._request_end = 0
            self._partial_body.shrink()
        if self._body_timer is not None:
            self._body_timer.cancel()
            self._body_timer = None

    def _hand_off_to_aiohttp(self) -> None:
        """Pass the connection, and any data received for the next request, to aiohttp."""
        received = self._received
        transport = self.transport
        self._detach()
        if transport is not None:
            transport.set_write_buffer_limits()
            self._hand_off(transport, bytes(received))

    async def _handle_request(self, handler: PostHandler, body: bytes, *, closes: bool) -> None:
        reservation = self._service.request_budget.reserve(self._address, self._cancel_and_abort)
        reservation.grow(len(body))
        try:
            response = await handler(body)
            reservation.shrink()
            try:
                await self._write(response, ("Connection: close",) if closes else ())
            finally:
                if response.release is not None:
                    response.release()
            if closes and self.transport is not None:
                self.transport.close()
        except (TimeoutError, asyncio.CancelledError) as error:
            self._abort()
            strip_exception(error)
        except Exception:
            server_logger.exception("Error handling request")
            if self.transport is not None:
                self.transport.write(INTERNAL_ERROR_RESPONSE)
                self.transport.close()
        finally:
            reservation.shrink()
            if self._handler_task is not None:
                self._handler_tasks.discard(self._handler_task)
            self._handler_task = None
        self._idle_since = self._loop.time()
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()
            self._parse_request()

    async def _write(self, response: PostResponse, headers: tuple[str, ...]) -> None:
        if self.transport is None:
            return
        head = _encode_response_head(
            response.status, response.content_type, response.is_gzip, self._service.headers + headers, int(time.time())
        )
        body = response.body
        self.transport.write(b"%b\r\nContent-Length: %d\r\n\r\n%b" % (head, len(body), body[:WRITE_BYTES_MAX]))
        if self._drained is None and len(body) <= WRITE_BYTES_MAX:
            return
        unread = self._service.response_budget.reserve(self._address, self._cancel_and_abort)
        unread.grow(len(body) if response.release is None else 0)
        try:
            async with asyncio.timeout(self._service.response_s_max):
                for start in range(WRITE_BYTES_MAX, len(body), WRITE_BYTES_MAX):
                    await self._drain()
                    if self.transport is None:
                        return
                    self.transport.write(body[start : start + WRITE_BYTES_MAX])
                await self._drain()
        finally:
            self._drained = None
            unread.shrink()

    async def _drain(self) -> None:
        await (self._drained or asyncio.sleep(0))
        self._drained = None

    def _check_idle(self) -> None:
        """Close the connection if it has been idle for too long; otherwise restart the idle timer."""
        left_s = self._idle_since + self._service.idle_s_max - self._loop.time()
        if self._handler_task is not None or self._request_end:
            left_s = self._service.idle_s_max
        elif left_s <= 0:
            self._cancel_and_abort()
            return
        self._timer = self._loop.call_later(left_s, self._check_idle)

    def _cancel_and_abort(self) -> None:
        if self._handler_task is not None:
            self._handler_task.cancel()
        self._abort()

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def _detach(self) -> None:
        self.transport, self._received = None, bytearray()
        self._reusable = None
        self._release_partial_body()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Head(NamedTuple):
    path: str
    headers: Headers  # without Content-Length
    length: int
    closes: bool  # the connection, after the response


def _parse_head(raw: bytes) -> _Head | None:
    """Parse a request head; return None if aiohttp must handle the request."""
    head = POST_HEAD_PATTERN.fullmatch(raw)
    headers = None if head is None else _parse_headers(head[2])
    length = "" if headers is None else headers.pop("content-length", "")
    if head is None or headers is None or not length.isdecimal() or int(length) > BODY_BYTES_MAX:
        return None
    return _Head(head[1].decode(), headers, int(length), headers.get("connection", "").lower() == "close")


_parse_head_cached = lru_cache(HEAD_CACHE_SIZE)(_parse_head)


@lru_cache(HEAD_CACHE_SIZE)
def _encode_response_head(status: int, content_type: str, is_gzip: bool, headers: tuple[str, ...], now: int) -> bytes:
    """Encode the status line and all headers except Content-Length."""
    first = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"
    date = formatdate(now, usegmt=True)
    if is_gzip:
        headers += tuple(f"{name}: {value}" for name, value in GZIP_HEADERS.items())
    return "\r\n".join(
        (first, f"Content-Type: {content_type}", *headers, f"Date: {date}", f"Server: {SERVER_SOFTWARE}")
    ).encode()


def _parse_headers(lines: bytes) -> dict[str, str] | None:
    """Parse header lines; return None if aiohttp must handle the request."""
    headers: dict[str, str] = {}
    for line in lines.decode("ascii").split("\r\n")[:-1]:
        name, _, value = line.partition(":")
        name = name.lower()
        if name in headers or name in AIOHTTP_ONLY_HEADERS:
            return None
        headers[name] = value.strip()
    is_plain = headers.get("connection", "keep-alive").lower() in ("keep-alive", "close")
    return headers if "host" in headers and is_plain else None
