"""A WebSocket client of an RPC port, as its methods see it: who it is, and what waits to be written to it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import orjson
from aiohttp import WSCloseCode, web

from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.memory_budget import MemoryBudget, strip_exception
from flashblocks.wire.forwarded_for import rate_limit_key

NOTIFICATIONS_QUEUED_MAX = 10_000
QUEUED_OVERHEAD_BYTES = 64
COPY_BYTES_MAX = 4096
"""A shorter text is copied before it waits: orjson cuts it off a larger buffer, whose rest would be lost meanwhile."""


def abort_transport(transport: asyncio.Transport | None) -> None:
    """End a connection without a goodbye."""
    if transport is not None:
        transport.abort()


class RpcSession:
    """One WebSocket client of an RpcServer; `notify` queues, a client that does not read is closed with 1013."""

    def __init__(
        self,
        websocket: web.WebSocketResponse,
        request: web.Request,
        limits: ServerLimits,
        response_budget: MemoryBudget,
    ) -> None:
        self.remote = request.remote or ""
        self.address = rate_limit_key(self.remote)
        self._limits, self._transport = limits, request.transport
        # Not self.cut: the two would hold each other, and all that has arrived, until the collector comes.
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
        """Queue a text that is already encoded. The last that is taken may pass the bound: an answer may be large."""
        if self._queued_bytes <= self._limits.session_unread_bytes_max and not self._queue.full():
            self._queue.put_nowait(text if len(text) > COPY_BYTES_MAX else bytes(memoryview(text)))
            self._queued_bytes += len(text)
            self._reservation.grow(len(text) + QUEUED_OVERHEAD_BYTES)
        elif self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close_slow())

    async def write_loop(self) -> None:
        """Write what is queued, until cancelled or the client is gone."""
        while not self._websocket.closed:
            text = await self._queue.get()
            try:
                async with asyncio.timeout(self._limits.answer_s_max):
                    await self._websocket.send_str(text.decode())
            except (ConnectionError, TimeoutError) as gone:
                self.abort()  # it is gone, or does not read
                strip_exception(gone)
                return
            self._queued_bytes -= len(text)
            self._reservation.shrink(len(text) + QUEUED_OVERHEAD_BYTES)

    def abort(self) -> None:
        """End it without a goodbye."""
        abort_transport(self._transport)

    def release(self) -> None:
        """What was queued is read by nobody any more."""
        self._reservation.shrink()

    async def _close_slow(self) -> None:
        await self._websocket.close(code=WSCloseCode.TRY_AGAIN_LATER, message=b"too slow: notifications overflowed")
