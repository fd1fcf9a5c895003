"""What strangers have executed, in threads beside the loop: nobody's long calls keep the others' short ones waiting.

Only so many threads work at a time. The others stand in line, and who has worked for a turn goes to its end: a call of
a millisecond waits for a few turns at most, whatever else runs. Each caller has a few threads, not all.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

from flashblocks.actors.execution.time_slicing import Steps
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

THREADS_MAX = 24
ACTIVE_THREADS_MAX = 2
CONCURRENT_CALLS_PER_CALLER = 12
CALLS_WAITING_PER_CALLER_MAX = 256
CALLS_WAITING_MAX = 1_024
TIME_SLICE_S = 0.020
GIL_SWITCH_S = 0.001  # how long a thread that executes may keep the loop waiting

T = TypeVar("T")


class CallExecutor:
    """The threads. Where the process has more important work, each `rests` after a turn for as long as it took."""

    def __init__(
        self,
        *,
        active_threads_max: int = ACTIVE_THREADS_MAX,
        throttled: bool = False,
        trusted_proxies: Container[str] = (),
    ) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="calls")
        self._scheduler, self._trusted_proxies = _RoundRobinScheduler(active_threads_max, throttled), trusted_proxies
        self._callers: defaultdict[str, _CallerState] = defaultdict(_CallerState)
        self._pending = 0
        sys.setswitchinterval(GIL_SWITCH_S)

    @property
    def clock(self) -> Callable[[], float]:
        """Monotonic seconds, for work that is run here: whoever looks at it may have to let others have their turn."""
        return self._scheduler.clock

    async def run(self, work: Callable[[], T]) -> T:
        """The result of `work`; raises RpcError when too many wait."""
        name = CALLER.get().client_ip(self._trusted_proxies)
        caller, loop = self._callers[name], asyncio.get_running_loop()
        for pending, limit in ((caller.pending, CALLS_WAITING_PER_CALLER_MAX), (self._pending, CALLS_WAITING_MAX)):
            if pending >= limit:
                self._remove_if_idle(name)
                raise RpcError(LIMIT_EXCEEDED, f"the node is busy: {limit} calls wait")
        self._pending += 1
        caller.pending += 1
        try:
            await caller.semaphore.acquire()
            caller.running += 1
            running = self._threads.submit(self._scheduler.run, work)
            # Who goes away leaves the thread at work, and still counts for it.
            running.add_done_callback(lambda _: _call_on_loop(loop, lambda: self._on_call_finished(name)))
            return await asyncio.wrap_future(running)
        finally:
            self._pending -= 1
            caller.pending -= 1
            self._remove_if_idle(name)

    async def run_steps(self, steps: Steps[T]) -> T:
        """As `run`, for work that has pauses: others may have their turn there."""

        def finish() -> T:
            while True:
                try:
                    next(steps)
                except StopIteration as finished:
                    result: T = finished.value
                    return result
                self._scheduler.clock()

        return await self.run(finish)

    def _on_call_finished(self, name: str) -> None:
        caller = self._callers[name]
        caller.running -= 1
        caller.semaphore.release()
        self._remove_if_idle(name)

    def _remove_if_idle(self, name: str) -> None:
        caller = self._callers[name]
        if not caller.pending and not caller.running:
            del self._callers[name]

    def close(self) -> None:
        """Take nothing new; what runs ends by itself (its time is bounded)."""
        self._threads.shutdown(wait=False, cancel_futures=True)


class _CallerState:
    """What one caller has asked for, and how much of it is with the threads."""

    def __init__(self) -> None:
        self.pending = self.running = 0
        self.semaphore = asyncio.Semaphore(CONCURRENT_CALLS_PER_CALLER)


class _RoundRobinScheduler:
    """Who works: at most `working_max` threads, in the order in which they came or had their last turn."""

    def __init__(self, active_threads_max: int, throttled: bool) -> None:
        self._free, self._throttled = active_threads_max, throttled
        self._lock = threading.Lock()
        self._queue: deque[threading.Lock] = deque()
        self._slice = threading.local()

    def run(self, work: Callable[[], T]) -> T:
        self._acquire()
        try:
            return work()
        finally:
            self._release()

    def clock(self) -> float:
        now = time.monotonic()
        if now < self._slice.began_s + TIME_SLICE_S or not (self._queue or self._throttled):
            return now
        self._release()
        self._acquire()
        return time.monotonic()

    def _acquire(self) -> None:
        with self._lock:
            waits = self._free == 0
            if waits:
                gate = threading.Lock()
                gate.acquire()
                self._queue.append(gate)
            else:
                self._free -= 1
        if waits:
            gate.acquire()  # until `_end` opens it
        self._slice.began_s = time.monotonic()

    def _release(self) -> None:
        if self._throttled:
            time.sleep(min(TIME_SLICE_S, time.monotonic() - self._slice.began_s))  # nobody else works meanwhile
        with self._lock:
            if self._queue:
                self._queue.popleft().release()
            else:
                self._free += 1


def _call_on_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    with suppress(RuntimeError):  # the loop is closed: the process ends
        loop.call_soon_threadsafe(callback)
