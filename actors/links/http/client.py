"""Minimal HTTP/1.1 client for calls inside the cluster: keep-alive, one request at a time per connection.

A call through aiohttp's client costs an idle process twice as much, and an idle cluster makes a hundred calls a second.
Plain HTTP to an IP address needs none of that client's features (DNS, TLS, redirects).
"""

import asyncio
import ipaddress
import zlib
from collections.abc import Mapping
from functools import lru_cache
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

from flashblocks.actors.links.deadlines import Deadlines
from flashblocks.actors.links.progress import ProgressMeter

HEAD_BYTES_MAX: Final = 64 * 1024
LINE_END: Final = b"\r\n"
HEAD_END: Final = b"\r\n\r\n"
STATUSES_WITHOUT_BODY: Final = (204, 304)
GZIP_WBITS: Final = 16 + zlib.MAX_WBITS
USER_AGENT: Final = "flashblocks"
HEAD_CACHE_SIZE: Final = 16
IDLE_S_MAX: Final = 20.0
"""Idle time after which a connection is not reused.

Servers close idle connections (this project's after 120 s), and a request that races with the close gets no response.
"""


class BadResponse(ConnectionError):
    """The response is not valid HTTP, or was truncated."""


class ResponseTooLarge(Exception):
    """The server responded, but the body exceeds the size limit."""


def direct_address(url: str) -> tuple[str, int] | None:
    """Return host and port of an ``http://`` URL with a literal IP address, or None for any other URL."""
    parts = urlsplit(url)
    try:
        if parts.scheme != "http" or "@" in parts.netloc or parts.hostname is None:
            return None
        ipaddress.ip_address(parts.hostname)
        return parts.hostname, parts.port or 80
    except ValueError:
        return None


class ConnectionPool:
    """Keep-alive connections to one server. Requests beyond `connections_max` wait for a free connection."""

    def __init__(self, host: str, port: int, connections_max: int) -> None:
        self._host = host
        self._port = port
        self._host_header = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._semaphore = asyncio.Semaphore(connections_max)
        self._idle: list[_Connection] = []
        self._busy: set[_Connection] = set()
        self._deadlines = Deadlines()

    async def request(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes, timeout_s: float, size_bytes_max: int
    ) -> tuple[int, bytes]:
        """Send a request and return the status code and body of the response.

        Raises:
            TimeoutError: If no complete response arrives within `timeout_s`, including the wait for a connection. The
                time starts again whenever the response makes progress.
            OSError: If the connection fails or the response is malformed.
            ResponseTooLarge: If the body exceeds `size_bytes_max`.
        """
        head = _encode_request_head(method, path, self._host_header, *headers.items())
        due = asyncio.get_running_loop().time() + timeout_s
        if self._semaphore.locked():
            async with asyncio.timeout_at(due):
                await self._semaphore.acquire()
        else:
            await self._semaphore.acquire()
        try:
            connection = self._pop_idle() or await self._connect(due)
            request = b"%b%d\r\n\r\n%b" % (head, len(body), body)
            return await self._round_trip(connection, request, due, timeout_s, size_bytes_max)
        finally:
            self._semaphore.release()

    def close(self) -> None:
        """Abort all connections; requests in flight fail."""
        for connection in (*self._idle, *self._busy):
            connection.abort()
        self._idle.clear()

    async def _round_trip(
        self, connection: _Connection, request: bytes, due: float, timeout_s: float, size_bytes_max: int
    ) -> tuple[int, bytes]:
        self._busy.add(connection)
        try:
            pending = connection.send_request(request, size_bytes_max)
            connection.progress = ProgressMeter(
                lambda: self._deadlines.postpone(pending, pending.get_loop().time() + timeout_s)
            )
            response = await self._deadlines.wait(pending, due)
        except BaseException:
            connection.abort()
            raise
        finally:
            connection.progress = None
            self._busy.discard(connection)
        if connection.reusable:
            self._idle.append(connection)
        else:
            connection.abort()
        return response

    def _pop_idle(self) -> _Connection | None:
        while self._idle:
            connection = self._idle.pop()
            if connection.reusable:
                return connection
            connection.abort()
        return None

    async def _connect(self, due: float) -> _Connection:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout_at(due):
            _, connection = await loop.create_connection(lambda: _Connection(loop), self._host, self._port)
        return connection


class _Connection(asyncio.Protocol):
    """One HTTP client connection, which parses one response per request."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.progress: ProgressMeter | None = None
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._response: asyncio.Future[tuple[int, bytes]] | None = None
        self._received = bytearray()
        self._size_bytes_max = 0
        self._body: _BodyParser | None = None
        self._keep_alive = True
        self._idle_since = loop.time()

    @property
    def reusable(self) -> bool:
        """Whether another request can be sent on this connection."""
        alive = self._transport is not None and not self._transport.is_closing()
        alive = alive and self._loop.time() < self._idle_since + IDLE_S_MAX
        return alive and self._keep_alive and self._response is None and not self._received

    def send_request(self, request: bytes, size_bytes_max: int) -> asyncio.Future[tuple[int, bytes]]:
        """Send a request and return a future for its response. A caller that abandons it must call `abort`."""
        assert self._transport is not None and self._response is None
        self._size_bytes_max = size_bytes_max
        self._body = None
        self._response = self._loop.create_future()
        self._transport.write(request)
        return self._response

    def abort(self) -> None:
        """Close the connection immediately and discard any partial response."""
        self._body = None
        if self._transport is not None:
            self._transport.abort()

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        """Complete a response that is delimited by EOF; otherwise fail the pending request."""
        if self._body is not None and self._body.until_eof and exc is None:
            self._finish()
        else:
            self._fail(exc or BadResponse("connection closed before the response was complete"))

    def data_received(self, data: bytes) -> None:
        """Parse the next part of the response."""
        self._received += data
        if self._response is None or self._response.done():
            self.abort()  # unsolicited data
            return
        if self.progress is not None:
            self.progress.add(len(data))
        try:
            if self._body is None:
                self._body = self._read_head()
            if self._body is not None and self._body.feed(self._received, self._size_bytes_max):
                self._finish()
        except (BadResponse, ResponseTooLarge) as error:
            self._fail(error)
        except ValueError as error:
            self._fail(BadResponse(f"response is not valid HTTP: {error}"))

    def _read_head(self) -> _BodyParser | None:
        end = self._received.find(HEAD_END)
        if end < 0:
            if len(self._received) > HEAD_BYTES_MAX:
                raise BadResponse("response headers are too long")
            return None
        status, self._keep_alive, headers = _parse_response_head(bytes(self._received[:end]))
        del self._received[: end + len(HEAD_END)]
        return self._read_head() if 100 <= status < 200 else _BodyParser(status, headers)

    def _finish(self) -> None:
        assert self._body is not None
        if self._response is not None and not self._response.done():
            try:
                self._response.set_result((self._body.status, self._body.decode(self._size_bytes_max)))
            except (BadResponse, ResponseTooLarge) as error:
                return self._fail(error)
            self._response, self._body, self._idle_since = None, None, self._loop.time()

    def _fail(self, error: Exception) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(error)
        self.abort()


class _BodyParser:
    """Incremental parser for one response body: fixed-length, chunked, or delimited by EOF."""

    def __init__(self, status: int, headers: Mapping[str, str]) -> None:
        self.status = status
        self.content = bytearray()
        self._is_gzip = headers.get("content-encoding") == "gzip"
        self._chunked = headers.get("transfer-encoding", "").endswith("chunked")
        length = None if self._chunked else headers.get("content-length")
        if status in STATUSES_WITHOUT_BODY:
            length = "0"
        self.until_eof = length is None and not self._chunked
        self._remaining_bytes = 0 if length is None else int(length)
        """Bytes still expected: of the body, or of the current chunk including its CRLF."""
        _require_non_negative(self._remaining_bytes)
        self._in_trailer = False

    def feed(self, received: bytearray, size_bytes_max: int) -> bool:
        """Consume body bytes from `received`, and return whether the body is complete.

        Raises:
            ResponseTooLarge: If the body exceeds `size_bytes_max`.
        """
        complete = self._feed_chunks(received, size_bytes_max) if self._chunked else self._feed_plain(received)
        if len(self.content) + (0 if self._chunked else self._remaining_bytes) > size_bytes_max:
            raise ResponseTooLarge
        return complete

    def decode(self, size_bytes_max: int) -> bytes:
        """Return the complete body, decompressed if necessary. Raise BadResponse or ResponseTooLarge."""
        if not self._is_gzip:
            return bytes(self.content)
        stream = zlib.decompressobj(GZIP_WBITS)
        try:
            content = stream.decompress(self.content, size_bytes_max + 1)
        except zlib.error as error:
            raise BadResponse(f"response is not valid gzip: {error}") from None
        if len(content) > size_bytes_max:
            raise ResponseTooLarge
        if not stream.eof:
            raise BadResponse("gzip data is truncated")
        return content

    def _feed_plain(self, received: bytearray) -> bool:
        piece = received if self.until_eof else received[: self._remaining_bytes]
        self.content += piece
        self._remaining_bytes = max(0, self._remaining_bytes - len(piece))
        del received[: len(piece)]
        return not self.until_eof and not self._remaining_bytes

    def _feed_chunks(self, received: bytearray, size_bytes_max: int) -> bool:
        while received and len(self.content) <= size_bytes_max:
            if self._remaining_bytes:
                piece = received[: self._remaining_bytes]
                del received[: len(piece)]
                self._remaining_bytes -= len(piece)
                self.content += piece
                if not self._remaining_bytes:
                    del self.content[-len(LINE_END) :]
                continue
            end = received.find(LINE_END)
            if end < 0:
                if len(received) > HEAD_BYTES_MAX:
                    raise BadResponse("chunk size line is too long")
                break
            line = bytes(received[:end])
            del received[: end + len(LINE_END)]
            if self._in_trailer:
                if not line:
                    return True
                continue
            size = _require_non_negative(int(line.partition(b";")[0], 16))
            self._in_trailer = size == 0
            self._remaining_bytes = size + len(LINE_END) if size else 0
        return False


@lru_cache(HEAD_CACHE_SIZE)
def _encode_request_head(method: str, path: str, host: str, *headers: tuple[str, str]) -> bytes:
    """Encode the request line and headers, up to but excluding the value of Content-Length."""
    fields = {"Host": host, "Accept": "*/*", "User-Agent": USER_AGENT, **dict(headers)}
    head = "".join((f"{method} {path} HTTP/1.1\r\n", *(f"{name}: {value}\r\n" for name, value in fields.items())))
    if head.count("\n") > len(fields) + 1 or head.count("\r") > len(fields) + 1:
        raise ValueError("HTTP header contains a line break")
    return head.encode() + b"Content-Length: "


@lru_cache(HEAD_CACHE_SIZE)
def _parse_response_head(head: bytes) -> tuple[int, bool, Mapping[str, str]]:
    """Return the status code, whether the connection is kept alive, and the lowercased headers."""
    first, *lines = head.decode("latin-1").split("\r\n")
    version, _, rest = first.partition(" ")
    if not version.startswith("HTTP/1."):
        raise BadResponse("response is not HTTP/1.x")
    named = (line.partition(":") for line in lines)
    headers = {name.strip().lower(): value.strip().lower() for name, _, value in named}
    status = int(rest[:3])
    # A server that refuses a token may close the connection without notice, instead of reading the body.
    is_closing = version == "HTTP/1.0" or headers.get("connection") == "close" or status == HTTPStatus.UNAUTHORIZED
    return status, not is_closing, headers


def _require_non_negative(size: int) -> int:
    if size < 0:
        raise BadResponse("negative content length or chunk size")
    return size
