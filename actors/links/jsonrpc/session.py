"""The state of one WebSocket client of a JSON-RPC server: its address and its outgoing message queue."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import orjson
from aiohttp import WSCloseCode, WSMsgType, web

from flashblocks.actors.links.http.websocket_limits import LimitedWebSocket
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.notifications import Notifications
from flashblocks.actors.links.jsonrpc.response_budget import ResponseShare
from flashblocks.actors.links.memory_budget import MemoryBudget, abort_transport, strip_exception
from flashblocks.wire.forwarded_for import rate_limit_key
from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX

QUEUED_OVERHEAD_BYTES = 64
NOTIFICATIONS_OVERHEAD_BYTES = 256
COPY_BYTES_MAX = 4096
"""Messages up to this size are copied before queueing, because orjson's result pins a larger buffer."""


class _AdmittedResponse(NamedTuple):
    text: bytes
    share: ResponseShare


_Queued = bytes | Notifications | _AdmittedResponse


class RpcSession:
    """One WebSocket client of an `RpcServer`. Output is queued; a client that reads too slowly is closed with 1013.

    However fast a client is, a block's notifications or a response arrive at once. The largest such burst in the queue
    therefore does not count against the limit on unread bytes. Notifications count with the memory that they take.
    A response that has got room in the port's `ResponseBudget` counts only there.
    """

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
        self.transport = request.transport
        # Passing self.abort would create a reference cycle that keeps all received data alive until garbage collection.
        self._reservation = response_budget.reserve(self.address, partial(abort_transport, self.transport))
        self.on_close: list[Callable[[], None]] = []
        self._websocket = websocket
        self._queue: asyncio.Queue[_Queued] = asyncio.Queue()
        self._writer = request.writer
        self._unread_bytes = 0
        self._exempt_bytes = 0
        self._block: int | None = None
        self._block_bytes = 0  # of the notifications about that block
        self._is_released = False
        self._closing: asyncio.Task[None] | None = None

    def notify(self, method: str, params: Any) -> None:
        """Queue a notification for this client."""
        self.send(orjson.dumps({"jsonrpc": "2.0", "method": method, "params": params}))

    def send(self, text: bytes) -> None:
        """Queue an encoded message."""
        if self._admit(len(text), None):
            self._queue.put_nowait(text if len(text) > COPY_BYTES_MAX else bytes(memoryview(text)))
            self._reservation.grow(len(text) + QUEUED_OVERHEAD_BYTES)

    def send_admitted(self, text: bytes, share: ResponseShare) -> None:
        """Queue a response that counts in `share`, which is released when the response is written or discarded."""
        if self._closing is not None or self._is_released:
            share.release()
        else:
            self._queue.put_nowait(_AdmittedResponse(text, share))

    def send_each(self, notifications: Notifications, block: int | None) -> None:
        """Queue notifications. Consecutive calls with the same `block`, other than None, are about the same block."""
        if self._admit(notifications.results.stored_bytes, block):
            self._queue.put_nowait(notifications)
            self._reservation.grow(NOTIFICATIONS_OVERHEAD_BYTES)
            notifications.memory.hold(self._reservation)

    def _admit(self, size_bytes: int, block: int | None) -> bool:
        """Count more unread bytes and return True, or begin to close a client that is too slow and return False."""
        if self._closing is not None or self._is_released:
            return False  # whatever followed a discarded message would hide the gap
        burst_bytes = size_bytes
        if block is not None:
            self._block_bytes = size_bytes + (self._block_bytes if block == self._block else 0)
            self._block = block
            burst_bytes = min(self._block_bytes, BLOCK_JSON_BYTES_MAX)
        self._unread_bytes += size_bytes
        self._exempt_bytes = min(max(self._exempt_bytes, burst_bytes), self._unread_bytes)
        if self._unread_bytes - self._exempt_bytes <= self._limits.session_unread_bytes_max:
            return True
        self.close("too slow: notifications overflowed")
        return False

    def close(self, reason: str) -> None:
        """Begin to close the connection with code 1013, unless that has begun."""
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close(reason))

    async def write_loop(self) -> None:
        """Write queued messages until the task is cancelled or the client disconnects."""
        while not self._websocket.closed:
            queued = await self._queue.get()
            try:
                if isinstance(queued, Notifications):
                    await self._write_notifications(queued)
                else:
                    async with asyncio.timeout(self._limits.answer_s_max):
                        await self._websocket.send_frame(
                            queued if isinstance(queued, bytes) else queued.text, WSMsgType.TEXT
                        )
            except (ConnectionError, TimeoutError) as gone:
                self.abort()  # the client disconnected or is not reading
                strip_exception(gone)
                return
            finally:
                self._release(queued)
                del queued  # or it would stay in memory until the next one

    async def _write_notifications(self, notifications: Notifications) -> None:
        """Write a chunk at a time, so that a client which does not read has no copy of the rest."""
        transport = self.transport
        for position, frames in enumerate(notifications.frames()):
            if position:
                await asyncio.sleep(0)  # a fast client never fills its socket
            if transport is None or transport.is_closing() or self._websocket.closed:
                return
            transport.write(frames)
            if transport.get_write_buffer_size():
                async with asyncio.timeout(self._limits.answer_s_max):
                    await self._writer.drain()

    def _release(self, queued: _Queued) -> None:
        if isinstance(queued, _AdmittedResponse):
            queued.share.release()
        elif isinstance(queued, bytes):
            self._unread_bytes -= len(queued)
            self._reservation.shrink(len(queued) + QUEUED_OVERHEAD_BYTES)
        else:
            self._unread_bytes -= queued.results.stored_bytes
            self._reservation.shrink(NOTIFICATIONS_OVERHEAD_BYTES)
            queued.memory.release(self._reservation)
        self._exempt_bytes = min(self._exempt_bytes, self._unread_bytes)

    def is_disconnected(self) -> bool:
        """Return whether the client has left, even if some of its messages have not been read yet."""
        return self.transport is None or self.transport.is_closing() or self._websocket.backlog.has_close_frame

    def abort(self) -> None:
        """Abort the connection without a closing handshake."""
        abort_transport(self.transport)

    def release(self) -> None:
        """Return the memory reserved for queued messages to the budget once the session has ended."""
        self._is_released = True
        while not self._queue.empty():
            self._release(self._queue.get_nowait())

    async def _close(self, reason: str) -> None:
        await self._websocket.close(code=WSCloseCode.TRY_AGAIN_LATER, message=reason.encode())
