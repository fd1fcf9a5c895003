"""The queue in front of expensive reads. It limits how long a call waits, not how many calls wait.

This is controlled delay (CoDel) as RPC servers use it, with a queue per client address. A call may wait for a whole
interval, so a burst is absorbed. A backlog that has stood for an interval is overload once it makes a call fail. For
some seconds, the calls of that address wait only briefly, so their retries cannot rebuild the backlog. Few of them
run at once, because calls that share the CPU can all miss their timeouts together.

If more addresses have calls than can run at once, all of them become overloaded together. A WebSocket message waits
from its arrival, and waits for a fork's endpoint do not count. An execution client lets a running log query finish.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from flashblocks.actors.component.options import CALL_WAIT_S_DEFAULT
from flashblocks.actors.links.jsonrpc.abandoned_reads import (
    DISCONNECTED_MESSAGE,
    REQUEST,
    RequestState,
    is_read_abandoned,
)
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

INTERVAL_S = CALL_WAIT_S_DEFAULT
OVERLOAD_S = 5.0  # longer than the retries of client libraries
TARGET_WAIT_S = 0.1
BRIEF_S = 0.5
"""A backlog of cheap calls clears within this time, so a caller that leaves sooner is no sign of overload."""
TARGET_CALLS = 4
"""More calls than this are a backlog. All overloaded addresses together run at most as many."""
BUSY_MESSAGE = "the node is busy: too many calls are queued; retry later"


@dataclass(eq=False, slots=True)
class QueuedCall:
    """A call that waits or runs. Times are those of the event loop."""

    address: str
    arrived_at: float
    may_start: asyncio.Future[bool]
    expiry: asyncio.TimerHandle | None = None
    must_stop: bool = False
    """Set when its caller has left, or when the queue sheds it while it runs. Any thread may read it."""


class CallQueue:
    """Lets a limited number of calls run. Addresses take turns, and the calls of each start in order."""

    def __init__(self, running_max: int, running_per_address_max: int, interval_s: float = INTERVAL_S) -> None:
        self.interval_s = interval_s
        self._running_max = running_max
        self._running_per_address_max = running_per_address_max
        self.running: list[QueuedCall] = []
        self.call_count = 0
        """The number of calls that wait or run."""
        self._counts = Counter[str]()  # the same, by address
        self._waiting: dict[str, dict[QueuedCall, None]] = {}  # by address, in the order of their turns
        self._backlog_since = math.inf
        self._overloaded: set[str] = set()

    @property
    def is_congested(self) -> bool:
        """Whether calls are waiting or an address is overloaded. Any thread may read it."""
        return bool(self._waiting or self._overloaded)

    async def enter(self, address: str) -> QueuedCall:
        """Wait until the call may run; it must then `leave`. Raise RpcError if it cannot start in time."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        request = REQUEST.get() or RequestState()
        if request.waiting_since is None:
            request.waiting_since = now  # a rejection keeps it, so that the rest of a batch does not wait again
        call = QueuedCall(address, request.waiting_since, loop.create_future())
        self.call_count += 1
        self._counts[address] += 1
        if self.call_count == TARGET_CALLS + 1:
            self._backlog_since = now
        if self._can_start(address):
            self.running.append(call)
        else:
            await self._wait(call)
        request.waiting_since = None
        return call

    def leave(self, call: QueuedCall, *, has_failed: bool) -> None:
        """Remove a call, and start the next. A failure counts as overload only if the call was late or abandoned."""
        now = asyncio.get_running_loop().time()
        was_running = call in self.running
        if was_running:
            self.running.remove(call)
        else:
            self._stop_waiting(call)
        is_wasted = has_failed and now >= call.arrived_at + (BRIEF_S if call.must_stop else self.interval_s)
        if is_wasted and now >= self._backlog_since + self.interval_s and call.address not in self._overloaded:
            # If there are too many addresses to run a call of each, they have caused the backlog together.
            is_shared = len(self._counts) > self._running_max
            self._begin_overload(self._counts if is_shared else [call.address])
        self.call_count -= 1
        self._counts[call.address] -= 1
        if not self._counts[call.address]:
            del self._counts[call.address]
        if self.call_count <= TARGET_CALLS:
            self._backlog_since = math.inf
        if was_running:
            self._start_waiting_calls()

    async def _wait(self, call: QueuedCall) -> None:
        self._waiting.setdefault(call.address, {})[call] = None
        self._set_expiry(call)
        try:
            if not await call.may_start:
                raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)
            if is_read_abandoned():
                raise RpcError(LIMIT_EXCEEDED, DISCONNECTED_MESSAGE)
        except (RpcError, asyncio.CancelledError):
            call.must_stop = True
            self.leave(call, has_failed=True)
            raise

    def _set_expiry(self, call: QueuedCall) -> None:
        loop = asyncio.get_running_loop()
        if call.address in self._overloaded:
            expires_at = call.arrived_at + TARGET_WAIT_S
        else:  # a call may have spent its interval in a WebSocket, behind thousands of cheap ones
            expires_at = max(call.arrived_at + self.interval_s, loop.time() + BRIEF_S)
        if call.expiry is not None:
            call.expiry.cancel()
        call.expiry = loop.call_at(expires_at, self._stop_waiting, call)

    def _stop_waiting(self, call: QueuedCall, *, may_start: bool = False) -> None:
        if call.expiry is None:
            return
        call.expiry.cancel()
        call.expiry = None
        del self._waiting[call.address][call]
        if not self._waiting[call.address]:
            del self._waiting[call.address]
        if not call.may_start.cancelled():
            call.may_start.set_result(may_start)

    def _can_start(self, address: str) -> bool:
        return (
            len(self.running) < self._running_max
            and (address not in self._overloaded or len(self._running_overloaded()) < TARGET_CALLS)
            and sum(call.address == address for call in self.running) < self._running_per_address_max
        )

    def _running_overloaded(self) -> list[QueuedCall]:
        return [call for call in self.running if call.address in self._overloaded]

    def _start_waiting_calls(self) -> None:
        while len(self.running) < self._running_max:
            address = next(filter(self._can_start, self._waiting), None)
            if address is None:
                return
            self._waiting[address] = self._waiting.pop(address)
            call = next(iter(self._waiting[address]))
            self.running.append(call)
            self._stop_waiting(call, may_start=True)

    def _begin_overload(self, addresses: Iterable[str]) -> None:
        added = [address for address in addresses if address not in self._overloaded]
        self._overloaded.update(added)
        asyncio.get_running_loop().call_later(OVERLOAD_S, self._end_overload, added)
        for address in added:
            for call in self._waiting.get(address, ()):
                self._set_expiry(call)
        for call in self._running_overloaded()[TARGET_CALLS:]:
            call.must_stop = True

    def _end_overload(self, addresses: Iterable[str]) -> None:
        self._overloaded.difference_update(addresses)
        self._start_waiting_calls()
