"""The queue in front of expensive reads. A call waits until its turn, until its caller leaves, or for `wait_s_max`.

Client addresses take turns, and the calls of each start in order. That order turns a long backlog into a lasting one:
every call would start only when its caller is about to give up and retry. An address is therefore *overloaded* while
one of its calls has waited for `BACKLOG_S`, and for some seconds after such a backlog has made one fail. All overloaded
addresses share one turn, which goes to their newest call (adaptive LIFO). Few of their calls run at once, because
calls that share the CPU can all miss their timeouts together.

A WebSocket message waits from its arrival, and waits for a fork's endpoint do not count. An execution client lets a
running log query finish.
"""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from operator import attrgetter

from flashblocks.actors.component.options import CALL_WAIT_S_DEFAULT
from flashblocks.actors.links.jsonrpc.abandoned_reads import (
    DISCONNECTED_MESSAGE,
    REQUEST,
    RequestState,
    is_read_abandoned,
)
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

BACKLOG_S = 4.0  # shorter than the timeouts of client libraries
OVERLOAD_S = 5.0  # longer than the delays between their retries
BRIEF_S = 0.5
"""A backlog of cheap calls clears within this time, so a caller that leaves sooner is no sign of overload."""
TARGET_CALLS = 4
"""More calls than this are a backlog. All overloaded addresses together start no more calls while as many run."""
OLDEST_EVERY_TURNS = 4
"""So often the oldest call starts instead. Workers that send a new call for each result would otherwise starve it."""
BUSY_MESSAGE = "the node is busy: too many calls are queued; retry later"


@dataclass(eq=False, slots=True)
class QueuedCall:
    """A call that waits or runs. Times are those of the event loop."""

    address: str
    arrived_at: float
    rank: float
    """When the first call of its request arrived. A batch does not become new with each of its calls."""
    may_start: asyncio.Future[bool]
    expiry: asyncio.TimerHandle | None = None
    started_overloaded: bool = False
    must_stop: bool = False
    """Set when its caller has left. Any thread may read it."""


class CallQueue:
    """Lets a limited number of calls run, and decides which waiting call is next."""

    def __init__(self, running_max: int, running_per_address_max: int, wait_s_max: float = CALL_WAIT_S_DEFAULT) -> None:
        self.wait_s_max = wait_s_max
        self._running_max = running_max
        self._running_per_address_max = running_per_address_max
        self.running: list[QueuedCall] = []
        self.call_count = 0
        """The number of calls that wait or run."""
        self._waiting: dict[str, dict[QueuedCall, None]] = {}  # by address, in the order of their turns
        self._backlog_since = math.inf
        self._recent_failures: dict[str, asyncio.TimerHandle] = {}  # by address
        self._overloaded_turns = itertools.count(1)

    @property
    def is_congested(self) -> bool:
        """Whether calls are waiting or an address is overloaded. Any thread may read it."""
        return bool(self._waiting or self._recent_failures)

    async def enter(self, address: str) -> QueuedCall:
        """Wait until the call may run; it must then `leave`. Raise RpcError if it cannot start in time."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        request = REQUEST.get() or RequestState()
        if request.waiting_since is None:
            request.waiting_since = now  # a rejection keeps it, so that the rest of a batch does not wait again
        request.first_queued_at = min(request.first_queued_at, request.waiting_since)
        call = QueuedCall(address, request.waiting_since, request.first_queued_at, loop.create_future())
        self.call_count += 1
        if self.call_count == TARGET_CALLS + 1:
            self._backlog_since = now
        if self._startable([address], now):
            self._start(call, now)
        else:
            with request.waiting():
                await self._wait(call)
        request.waiting_since = None
        return call

    async def run[T](self, address: str, work: Callable[[], Awaitable[T]]) -> T:
        """Wait for a turn, and then return the result of `work`, which runs on the event loop."""
        call = await self.enter(address)
        has_failed = True
        try:
            await asyncio.sleep(0)  # otherwise a burst of short calls would run in one iteration of the event loop
            result = await work()
            has_failed = False
            return result
        except asyncio.CancelledError:
            call.must_stop = True
            raise
        finally:
            self.leave(call, has_failed=has_failed)

    def leave(self, call: QueuedCall, *, has_failed: bool) -> None:
        """Remove a call, and start the next. A failure counts as overload only if the call was late or abandoned."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        is_wasted = has_failed and now >= call.arrived_at + (BRIEF_S if call.must_stop else BACKLOG_S)
        if is_wasted and now >= self._backlog_since + BACKLOG_S:
            if call.address in self._recent_failures:
                self._recent_failures[call.address].cancel()
            self._recent_failures[call.address] = loop.call_later(OVERLOAD_S, self._forget_failure, call.address)
        self.call_count -= 1
        if self.call_count <= TARGET_CALLS:
            self._backlog_since = math.inf
        if call in self.running:
            self.running.remove(call)
            self._start_waiting_calls(now)
        else:
            self._stop_waiting(call)

    async def _wait(self, call: QueuedCall) -> None:
        loop = asyncio.get_running_loop()
        self._waiting.setdefault(call.address, {})[call] = None
        # A call may have spent its time in a WebSocket, behind thousands of cheap ones.
        expires_at = max(call.arrived_at + self.wait_s_max, loop.time() + BRIEF_S)
        call.expiry = loop.call_at(expires_at, self._stop_waiting, call)
        try:
            if not await call.may_start:
                raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)
            if is_read_abandoned():
                raise RpcError(LIMIT_EXCEEDED, DISCONNECTED_MESSAGE)
        except RpcError, asyncio.CancelledError:
            call.must_stop = True
            self.leave(call, has_failed=True)
            raise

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

    def _forget_failure(self, address: str) -> None:
        del self._recent_failures[address]

    def _oldest(self, address: str) -> QueuedCall:
        return next(iter(self._waiting[address]))

    def _is_overloaded(self, address: str, now: float) -> bool:
        has_backlog = address in self._waiting and now >= self._oldest(address).arrived_at + BACKLOG_S
        return has_backlog or address in self._recent_failures

    def _startable(self, addresses: list[str], now: float) -> list[str]:
        """Return those addresses that may start a call now."""
        if len(self.running) >= self._running_max:
            return []
        running = Counter(call.address for call in self.running)
        may_start_overloaded = sum(call.started_overloaded for call in self.running) < TARGET_CALLS
        return [
            address
            for address in addresses
            if running[address] < self._running_per_address_max
            and (may_start_overloaded or not self._is_overloaded(address, now))
        ]

    def _start(self, call: QueuedCall, now: float) -> None:
        call.started_overloaded = self._is_overloaded(call.address, now)
        self.running.append(call)
        self._stop_waiting(call, may_start=True)

    def _start_waiting_calls(self, now: float) -> None:
        while addresses := self._startable(list(self._waiting), now):
            if self._is_overloaded(addresses[0], now):
                addresses = [address for address in addresses if self._is_overloaded(address, now)]
                call = self._next_overloaded_call(addresses)
            else:
                addresses = addresses[:1]
                call = self._oldest(addresses[0])
            for address in addresses:  # they have had their turn
                self._waiting[address] = self._waiting.pop(address)
            self._start(call, now)

    def _next_overloaded_call(self, addresses: list[str]) -> QueuedCall:
        choose = max if next(self._overloaded_turns) % OLDEST_EVERY_TURNS else min
        return choose((call for address in addresses for call in self._waiting[address]), key=attrgetter("rank"))
