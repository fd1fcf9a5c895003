"""The state of one WebSocket client of a JSON-RPC server: its address and its outgoing message queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import orjson
from aiohttp import WSCloseCode, web

from flashblocks.actors.links.http.websocket_limits import LimitedWebSocket
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.memory_budget import MemoryBudget, strip_exception
from flashblocks.wire.forwarded_for import rate_limit_key

NOTIFICATIONS_QUEUED_MAX = 10_000
QUEUED_OVERHEAD_BYTES = 64
COPY_BYTES_MAX = 4096
"""Messages up to this size are copied before queueing, because orjson's result pins a larger buffer."""


def abort_transport(transport: asyncio.Transport | None) -> None:
    """Abort a connection, if there is one, without a closing handshake."""
    if transport is not None:
        transport.abort()


class RpcSession:
    """One WebSocket client of an `RpcServer`. Output is queued; a client that reads too slowly is closed with 1013."""

    def __init__(
        self,
        websocket: LimitedWebSocket,
        request: web.Request,
        limits: ServerLimits,
        response_budget: MemoryBudget,
    ) -> None:
        self.remote = request.remote or ""
        self.address = rate_limit_key(self.remote)
        self._limits = limits
        self._transport = request.transport
        # Passing self.abort would create a reference cycle that keeps all received data alive until garbage collection.
        self._reservation = response_budget.reserve(self.address, partial(abort_transport, self._transport))
        self.on_close: list[Callable[[], None]] = []
        self._websocket = websocket
        self._queue: asyncio.Queue[bytes] = asyncio.Queue(NOTIFICATIONS_QUEUED_MAX)
        self._queued_bytes = 0
        self._closing: asyncio.Task[None] | None = None

    def notify(self, method: str, params: Any) -> None:
        """Queue a notification for this client."""
        self.send(orjson.dumps({"jsonrpc": "2.0", "method": method, "params": params}))

    def send(self, text: bytes) -> None:
        """Queue an encoded message. The last one accepted may exceed the byte limit, so large responses still fit."""
        if self._queued_bytes <= self._limits.session_unread_bytes_max and not self._queue.full():
            self._queue.put_nowait(text if len(text) > COPY_BYTES_MAX else bytes(memoryview(text)))
            self._queued_bytes += len(text)
            self._reservation.grow(len(text) + QUEUED_OVERHEAD_BYTES)
        elif self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close_slow())

    async def write_loop(self) -> None:
        """Write queued messages until the task is cancelled or the client disconnects."""
        while not self._websocket.closed:
            text = await self._queue.get()
            try:
                async with asyncio.timeout(self._limits.answer_s_max):
                    await self._websocket.send_str(text.decode())
            except (ConnectionError, TimeoutError) as gone:
                self.abort()  # the client disconnected or is not reading
                strip_exception(gone)
                return
            self._queued_bytes -= len(text)
            self._reservation.shrink(len(text) + QUEUED_OVERHEAD_BYTES)

    def is_disconnected(self) -> bool:
        """Return whether the client has left, even if some of its messages have not been read yet."""
        return self._transport is None or self._transport.is_closing() or self._websocket.backlog.has_close_frame

    def abort(self) -> None:
        """Abort the connection without a closing handshake."""
        abort_transport(self._transport)

    def release(self) -> None:
        """Return the memory reserved for queued messages to the budget once the session has ended."""
        self._reservation.shrink()

    async def _close_slow(self) -> None:
        await self._websocket.close(code=WSCloseCode.TRY_AGAIN_LATER, message=b"too slow: notifications overflowed")
