"""Cancellation of reads whose caller has disconnected, wherever they wait. Every other method runs to its end."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

READ_PREFIXES = (
    "base_transactionStatus",
    "debug_get",
    "debug_trace",
    "eth_call",
    "eth_createAccessList",
    "eth_estimateGas",
    "eth_feeHistory",
    "eth_fillTransaction",
    "eth_get",
    "eth_sign",
    "eth_simulate",
    "flashblocks_story",
    "flashblocks_sync",
    "ingress_nextNonce",
    "page_replay",
    "page_trace",
    "personal_sign",
    "trace_",
    "txpool_",
)
"""The methods that may wait or compute for long, and whose only purpose is their response."""
POLL_S = 0.05  # no event reports that the client of a half-closed connection has left
DISCONNECTED_MESSAGE = "the caller disconnected"


@dataclass(slots=True)
class RequestState:
    """What the queues need to know about one HTTP request or WebSocket message."""

    is_disconnected: Callable[[], bool] = lambda: False
    waiting_since: float | None = None
    """The event loop's time since which the request has made no progress, if it has already waited elsewhere."""
    first_queued_at: float = math.inf
    is_reading: bool = False
    queued: Callable[[], AbstractContextManager[None]] = nullcontext
    """Makes room for another message of the request's WebSocket."""
    waited_s: float = 0.0
    transport: asyncio.Transport | None = None
    read_at: float = field(default_factory=time.time)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Enter this while the request waits in a queue of expensive reads, or for room for its response."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            with self.queued():
                yield
        finally:
            self.waited_s += loop.time() - began


REQUEST: ContextVar[RequestState | None] = ContextVar("request", default=None)


def is_read_abandoned() -> bool:
    """Return whether the running method is a read whose caller has disconnected."""
    request = REQUEST.get()
    return request is not None and request.is_reading and request.is_disconnected()


class ReadCanceller:
    """Watches the connections of one server's running reads. Its one timer runs only while reads arrive."""

    def __init__(self) -> None:
        self._reads: dict[asyncio.Task[Any], RequestState] = {}  # without those that it has cancelled
        self._timer: asyncio.TimerHandle | None = None
        self._keeps_timer_until = 0.0  # restarting it would cost more than a cheap read

    async def run(self, method: str, call: Callable[[], Awaitable[Any]]) -> Any:
        """Return the result of `call`. If `method` is a read, raise RpcError as soon as its caller has disconnected."""
        request = REQUEST.get()
        if request is None or not method.startswith(READ_PREFIXES):
            return await call()
        if request.is_disconnected():
            raise RpcError(LIMIT_EXCEEDED, DISCONNECTED_MESSAGE)
        task = asyncio.current_task()  # `asyncio.timeout` would take as long as a cheap read
        assert task is not None
        cancellations = task.cancelling()
        self._reads[task] = request
        request.is_reading = True
        if self._timer is None:
            self._start_timer()
        try:
            return await call()
        except asyncio.CancelledError:
            if task in self._reads or task.cancelling() > cancellations + 1:
                raise
            raise RpcError(LIMIT_EXCEEDED, DISCONNECTED_MESSAGE) from None
        finally:
            request.is_reading = False
            if self._reads.pop(task, None) is None:
                task.uncancel()
            if not self._reads and self._timer is not None and self._timer.when() > self._keeps_timer_until:
                self._keeps_timer_until = self._timer.when() + POLL_S
                self._timer.cancel()
                self._timer = None

    def _start_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_S, self._cancel_abandoned)

    def _cancel_abandoned(self) -> None:
        self._timer = None
        if self._reads:
            self._start_timer()
        for task in [task for task, request in self._reads.items() if request.is_disconnected()]:
            del self._reads[task]
            task.cancel()
