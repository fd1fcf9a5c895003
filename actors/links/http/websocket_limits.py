"""Memory and time limits for incoming WebSocket messages, applied from their first byte until they are read.

aiohttp's parser buffers incomplete messages without reporting their size: a frame of megabytes that lacks its end, or a
message in a million fragments. This module therefore tracks frame boundaries ahead of the parser (RFC 6455 §5.2).
"""

import asyncio
from collections import deque
from typing import Any

from aiohttp import WSMessage, WSMsgType
from aiohttp.web_protocol import RequestHandler

from flashblocks.actors.links.http.aiohttp_internals import InterceptableWebSocket, is_reading_paused
from flashblocks.actors.links.memory_budget import Reservation, strip_exception

FIRST_CONTROL_OPCODE = 8
"""Opcodes from this value on are ping, pong and close, which may appear between the fragments of a message."""
LENGTH_BYTES = {126: 2, 127: 8}
MASK_BYTES = 4


class Backlog:
    """What has arrived on a WebSocket, but has not been read yet."""

    def __init__(self) -> None:
        self.arrival_times = deque[float]()  # of each message, by the event loop's clock
        self.has_close_frame = False


class FrameSizeTracker:
    """Wraps aiohttp's WebSocket parser to charge data frames to a memory budget and time out slow messages."""

    def __init__(self, handler: RequestHandler, parser: Any, reservation: Reservation, message_s_max: float) -> None:
        self._handler = handler
        self._parser = parser
        self._reservation = reservation
        self._message_s_max = message_s_max
        self._head = b""
        self._remaining_bytes = 0
        self._is_data = self._is_last = False
        self._in_message = False
        self._message_started_at: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.backlog = Backlog()

    def feed_data(self, data: bytes) -> Any:
        """Count the frames in `data`, then pass it to aiohttp's parser."""
        at = 0
        while at < len(data):
            at = self._consume_payload(data, at) if self._remaining_bytes else self._consume_header(data, at)
        if not (self._head or self._remaining_bytes or self._in_message):
            self._message_started_at = None
        elif self._message_started_at is None:
            self._message_started_at = asyncio.get_running_loop().time()
            if self._timer is None:
                self._start_timer(self._message_s_max)
        return self._parser.feed_data(data)

    def feed_eof(self) -> Any:
        """Stop the message timer and pass EOF to aiohttp's parser."""
        self._message_started_at = None
        if self._timer is not None:
            self._timer.cancel()
        return self._parser.feed_eof()

    def _consume_header(self, data: bytes, at: int) -> int:
        wanted = _header_size(self._head)
        piece = data[at : at + wanted - len(self._head)]
        self._head += piece
        if len(self._head) == _header_size(self._head):
            first = self._head[0]
            second = self._head[1] & 0x7F
            self._is_data = first & 0x0F < FIRST_CONTROL_OPCODE
            self.backlog.has_close_frame |= first & 0x0F == WSMsgType.CLOSE
            self._is_last = first & 0x80 != 0
            self._remaining_bytes = int.from_bytes(self._head[2 : 2 + LENGTH_BYTES.get(second, 0)]) or second
            self._head = b""
            self._end_frame()
        return at + len(piece)

    def _consume_payload(self, data: bytes, at: int) -> int:
        taken = min(self._remaining_bytes, len(data) - at)
        self._remaining_bytes -= taken
        if self._is_data:
            self._reservation.grow(taken)
        self._end_frame()
        return at + taken

    def _end_frame(self) -> None:
        if self._is_data and not self._remaining_bytes:
            self._in_message = not self._is_last
            if self._is_last:
                self.backlog.arrival_times.append(asyncio.get_running_loop().time())
                self._message_started_at = None

    def _start_timer(self, s: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(s, self._check_timeout)

    def _check_timeout(self) -> None:
        self._timer = None
        if self._message_started_at is None:
            return
        if is_reading_paused(self._handler):
            # The server paused reading, so the delay is not the peer's fault.
            self._message_started_at = asyncio.get_running_loop().time()
        left_s = self._message_started_at + self._message_s_max - asyncio.get_running_loop().time()
        if left_s > 0:
            self._start_timer(left_s)
        else:
            self._reservation.abort()


def _header_size(head: bytes) -> int:
    """Return the size of a frame header in bytes, as far as the bytes received so far determine it."""
    if len(head) < 2:
        return 2
    return 2 + LENGTH_BYTES.get(head[1] & 0x7F, 0) + (MASK_BYTES if head[1] & 0x80 else 0)


class LimitedWebSocket(InterceptableWebSocket):
    """A server WebSocket that charges received but unread data to a memory reservation."""

    def __init__(self, reservation: Reservation, message_s_max: float, **options: Any) -> None:
        super().__init__(compress=False, **options)
        self.reservation = reservation
        self.backlog = Backlog()
        self.arrived_at: float | None = None
        """When the message arrived that was received last."""
        self._message_s_max = message_s_max

    def wrap_parser(self, handler: RequestHandler, parser: Any) -> FrameSizeTracker:
        """Put a `FrameSizeTracker` in front of aiohttp's parser."""
        tracker = FrameSizeTracker(handler, parser, self.reservation, self._message_s_max)
        self.backlog = tracker.backlog
        return tracker

    async def receive(self, timeout: float | None = None) -> WSMessage:
        """Return the next message and release its bytes from the reservation."""
        message = await super().receive(timeout)
        if message.type in (WSMsgType.BINARY, WSMsgType.TEXT) and self.backlog.arrival_times:
            self.arrived_at = self.backlog.arrival_times.popleft()
        if message.type is WSMsgType.BINARY:
            self.reservation.shrink(len(message.data))
        elif message.type is WSMsgType.TEXT:
            text = message.data
            self.reservation.shrink(len(text) if text.isascii() else len(text.encode()))
        elif message.type is WSMsgType.ERROR:
            strip_exception(message.data)
        return message
