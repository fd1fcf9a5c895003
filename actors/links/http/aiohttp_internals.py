"""All uses of aiohttp's private names; review this module when upgrading aiohttp.

- `RequestHandler`: `_task_handler`, `_messages`, `_reading_paused`, `_message_tail`, `_payload_parser`, `_waiter`,
  `_current_request`
- `WebSocketResponse`: `_post_start`, `_parser`, `_reader`
"""

import asyncio
from typing import Any

from aiohttp import web
from aiohttp.http import WebSocketWriter
from aiohttp.web_protocol import RequestHandler
from aiohttp.web_request import BaseRequest

from flashblocks.actors.links.memory_budget import strip_exception

EOF_POLL_S = 0.05


class HalfCloseHandler(RequestHandler):
    """A connection handler that answers the complete requests of a half-closed connection before it closes."""

    at_eof = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Return whether to keep the connection open, because a response is outstanding."""
        is_idle = self._waiter is not None and not self._waiter.done()
        is_truncated = self._current_request is not None and not self._current_request.content.is_eof()
        if is_idle or is_truncated or self._payload_parser is not None or self.transport is None:
            return False
        self.at_eof = True
        self.transport.pause_reading()
        asyncio.get_running_loop().call_later(EOF_POLL_S, self.transport.resume_reading)  # reports the EOF again
        return True


def connection_task(handler: RequestHandler) -> asyncio.Task[None] | None:
    """Return the task in which aiohttp serves a connection's requests, or None if it is not running."""
    return handler._task_handler


def discard_queued_requests(handler: RequestHandler) -> None:
    """Free the requests that aiohttp has parsed but not handled, including the data held by their parse errors."""
    while handler._messages:
        message, _ = handler._messages.popleft()
        strip_exception(getattr(message, "exc", None))


def is_reading_paused(handler: RequestHandler) -> bool:
    """Return whether aiohttp has stopped reading from a connection to apply backpressure."""
    return handler._reading_paused


class InterceptableWebSocket(web.WebSocketResponse):
    """A server WebSocket whose subclasses can see incoming bytes before aiohttp's parser does."""

    def wrap_parser(self, handler: RequestHandler, parser: Any) -> Any:
        """Return the object that receives the connection's `feed_data` and `feed_eof` calls in place of `parser`."""
        return parser

    def release_buffers(self) -> None:
        """Free unread data after the peer has disconnected."""
        self._parser = None
        if self.closed:
            self._reader = None

    def _post_start(self, request: BaseRequest, protocol: str | None, writer: WebSocketWriter) -> None:
        """Wrap the parser that aiohttp installs, before it sees data that arrived with the upgrade request."""
        handler = request.protocol
        early = handler._message_tail
        handler._message_tail = b""
        super()._post_start(request, protocol, writer)
        handler._payload_parser = self.wrap_parser(handler, handler._payload_parser)
        if early:
            handler.data_received(early)
