"""A POST on a connection that stays open, which is nearly all that a JSON-RPC port hears, read without aiohttp.

aiohttp takes longer for it than most methods take to answer. Everything else – an upgrade, a probe, a browser's page, a
head in pieces – is left to it, from its first byte on and for the rest of the connection.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec
from aiohttp.helpers import rfc822_formatted_time
from aiohttp.http import SERVER_SOFTWARE
from aiohttp.log import server_logger

from flashblocks.actors.links.held import Held, bare

BODY_BYTES_MAX: Final = 4 * 1024 * 1024
AHEAD_BYTES_MAX: Final = 64 * 1024  # of the next requests, while one is answered
HEADS_REMEMBERED_MAX: Final = 32  # those of one client differ in the length of the body alone
REMEMBERED_BYTES_MAX: Final = 1024
HEAD: Final = re.compile(rb"POST (/[!-~]{0,256}) HTTP/1\.1\r\n((?:[A-Za-z0-9-]{1,64}:[\t -~]{0,2048}\r\n){1,64})\r\n")
LEFT_TO_AIOHTTP: Final = frozenset(
    ("content-encoding", "expect", "origin", "sec-websocket-key", "trailer", "transfer-encoding", "upgrade")
)
FAILED: Final = b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Said(msgspec.Struct, frozen=True):
    """An answer."""

    body: bytes
    content_type: str = "application/msgpack"
    status: int = 200

    @staticmethod
    def text(status: int, text: str) -> Said:
        """One in words."""
        return Said(text.encode(), "text/plain; charset=utf-8", status)


Answer = Callable[[bytes], Awaitable[Said]]
Headers = Mapping[str, str]
"""By names in small letters."""


class Service(NamedTuple):
    """What stands behind the connections of a port."""

    reads: Callable[[asyncio.Transport, str, Headers], Answer | None]
    """What answers the body that comes to this path after such a head; None leaves it to aiohttp."""
    arriving: Held
    unread: Held
    idle_s_max: float
    """Until a connection's first request, and between two of them."""
    request_s_max: float
    """For a body to arrive; then aiohttp has it, and waits once more."""
    answer_s_max: float
    """For an answer to be read."""
    headers: tuple[str, ...]
    """Further lines of every answer's head."""


class PlainPosts(asyncio.Protocol):
    """One connection; `give_over(transport, received)` has aiohttp take it. What is being answered is in `serving`."""

    def __init__(
        self,
        service: Service,
        address: str,
        serving: set[asyncio.Task[None]],
        give_over: Callable[[asyncio.Transport, bytes], None],
    ) -> None:
        self._service, self._address, self._serving, self._give_over = service, address, serving, give_over
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._head_end = self._wanted = 0  # of a request that is half here: where its body begins and ends
        self._half = service.arriving.holding(address, self._cut)
        self._late: asyncio.TimerHandle | None = None
        self._answering: asyncio.Task[None] | None = None
        self._written: asyncio.Future[None] | None = None  # while an answer waits to be read
        self._heard_at = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    async def end(self, seconds: float) -> None:
        """Close the connection once it has its answer, or after so long."""
        if self._answering is not None:
            await asyncio.wait((self._answering,), timeout=seconds)
        self._cut()

    # What asyncio calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """It is open."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.set_write_buffer_limits(0)  # we are told when an answer has been read to its end
        self._timer = self._loop.call_later(self._service.idle_s_max, self._look)

    def connection_lost(self, exc: Exception | None) -> None:
        """It is over. What is being answered goes on: it may be a transaction."""
        self._let_go()
        self.resume_writing()

    def data_received(self, data: bytes) -> None:
        """A request, or more of them than one."""
        self._received += data
        if self._answering is None:
            self._read()
        elif len(self._received) > AHEAD_BYTES_MAX and self._transport is not None:
            self._transport.pause_reading()

    def pause_writing(self) -> None:
        """An answer is not read at once."""
        self._written = self._loop.create_future()

    def resume_writing(self) -> None:
        """It has been read, or nobody will."""
        if self._written is not None and not self._written.done():
            self._written.set_result(None)

    def _read(self) -> None:
        """Begin to answer the next request, as soon as it is whole."""
        received, transport = self._received, self._transport
        if not received or transport is None:
            return
        if len(received) < self._wanted:
            self._half.grow(len(received) - self._head_end - self._half.size_bytes)
            return
        head_end = received.find(b"\r\n\r\n") + 4
        head = (_remembered_head if head_end <= REMEMBERED_BYTES_MAX else _head)(bytes(received[:head_end]))
        answer = None if head is None else self._service.reads(transport, head.path, head.headers)
        if head is None or answer is None:
            self._leave()
            return
        end = head_end + head.length
        if len(received) < end:
            self._head_end, self._wanted = head_end, end
            self._half.grow(len(received) - head_end)
            self._late = self._loop.call_later(self._service.request_s_max, self._leave)
            return
        self._forget_half()
        body = bytes(received[head_end:end])
        del received[:end]
        self._answering = self._loop.create_task(self._answer(answer, body))
        self._serving.add(self._answering)

    def _forget_half(self) -> None:
        if self._wanted:
            self._wanted = 0
            self._half.shrink()
        if self._late is not None:
            self._late.cancel()
            self._late = None

    def _leave(self) -> None:
        """aiohttp takes the connection, and what was received of the next request."""
        received, transport = self._received, self._transport
        self._let_go()
        if transport is not None:
            transport.set_write_buffer_limits()
            self._give_over(transport, bytes(received))

    async def _answer(self, answer: Answer, body: bytes) -> None:
        asked = self._service.arriving.holding(self._address, self._cut)
        asked.grow(len(body))
        try:
            said = await answer(body)
            asked.shrink()
            await self._write(said)
        except (TimeoutError, asyncio.CancelledError) as gone:
            self._abort()
            bare(gone)
        except Exception:
            server_logger.exception("Error handling request")
            if self._transport is not None:
                self._transport.write(FAILED)
                self._transport.close()
        finally:
            asked.shrink()
            if self._answering is not None:
                self._serving.discard(self._answering)
            self._answering = None
        self._heard_at = self._loop.time()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()
            self._read()

    async def _write(self, said: Said) -> None:
        if self._transport is None:
            return
        head = _answer_head(said.status, said.content_type, self._service.headers, rfc822_formatted_time())
        self._transport.write(b"%b\r\nContent-Length: %d\r\n\r\n%b" % (head, len(said.body), said.body))
        if self._written is None:
            return
        unread = self._service.unread.holding(self._address, self._cut)
        unread.grow(len(said.body))
        try:
            async with asyncio.timeout(self._service.answer_s_max):
                await self._written
        finally:
            self._written = None
            unread.shrink()

    def _look(self) -> None:
        """Who says nothing for long is sent away."""
        left_s = self._heard_at + self._service.idle_s_max - self._loop.time()
        if self._answering is not None or self._wanted:
            left_s = self._service.idle_s_max
        elif left_s <= 0:
            self._cut()
            return
        self._timer = self._loop.call_later(left_s, self._look)

    def _cut(self) -> None:
        if self._answering is not None:
            self._answering.cancel()
        self._abort()

    def _abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _let_go(self) -> None:
        self._transport, self._received = None, bytearray()
        self._forget_half()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _Head(NamedTuple):
    path: str
    headers: Headers
    length: int


def _head(raw: bytes) -> _Head | None:
    """None for one that is aiohttp's."""
    head = HEAD.fullmatch(raw)
    headers = None if head is None else _headers(head[2])
    length = "" if headers is None else headers.get("content-length", "")
    if head is None or headers is None or not length.isdecimal() or int(length) > BODY_BYTES_MAX:
        return None
    return _Head(head[1].decode(), headers, int(length))


_remembered_head = lru_cache(HEADS_REMEMBERED_MAX)(_head)


@lru_cache(HEADS_REMEMBERED_MAX)
def _answer_head(status: int, content_type: str, headers: tuple[str, ...], date: str) -> bytes:
    """All of it but the length."""
    first = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"
    return "\r\n".join(
        (first, f"Content-Type: {content_type}", *headers, f"Date: {date}", f"Server: {SERVER_SOFTWARE}")
    ).encode()


def _headers(lines: bytes) -> dict[str, str] | None:
    """Of a head that may be read here; None for one that is aiohttp's."""
    headers: dict[str, str] = {}
    for line in lines.decode("ascii").split("\r\n")[:-1]:
        name, _, value = line.partition(":")
        name = name.lower()
        if name in headers or name in LEFT_TO_AIOHTTP:
            return None
        headers[name] = value.strip()
    return headers if headers.get("connection", "keep-alive").lower() == "keep-alive" else None
