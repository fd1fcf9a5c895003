"""Run untrusted clients' calls in worker threads, so that long calls do not delay short ones.

Only a few threads are active at a time. The others queue, and a thread that has used its time slice goes to the back. A
one-millisecond call therefore waits a few slices at most, whatever else is running. No caller can occupy all threads.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Container
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from flashblocks.actors.execution.time_slicing import Steps
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

THREADS_MAX = 24
ACTIVE_THREADS_MAX = 2
CONCURRENT_CALLS_PER_CALLER = 12
CALLS_WAITING_PER_CALLER_MAX = 256
CALLS_WAITING_MAX = 1_024
TIME_SLICE_S = 0.020
GIL_SWITCH_S = 0.001  # how long an executing thread may block the event loop

T = TypeVar("T")


class CallExecutor:
    """A thread pool for RPC calls, with round-robin scheduling and per-caller limits.

    With `throttled`, a thread sleeps after each slice for as long as it ran, leaving time for more important work.
    """

    def __init__(
        self,
        *,
        active_threads_max: int = ACTIVE_THREADS_MAX,
        throttled: bool = False,
        trusted_proxies: Container[str] = (),
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="calls")
        self._scheduler = _RoundRobinScheduler(active_threads_max, throttled, platform.monotonic)
        self._trusted_proxies = trusted_proxies
        self._callers: defaultdict[str, _CallerState] = defaultdict(_CallerState)
        self._pending = 0
        if not platform.simulated:
            sys.setswitchinterval(GIL_SWITCH_S)

    @property
    def clock(self) -> Callable[[], float]:
        """A monotonic clock (seconds) for work run by this executor. Reading it may block to let other threads run."""
        return self._scheduler.clock

    @property
    def is_idle(self) -> bool:
        """Whether no call is running or queued."""
        return not self._callers

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` in a thread and return its result. Raises RpcError if too many calls are queued."""
        name = CALLER.get().client_ip(self._trusted_proxies)
        caller = self._callers[name]
        loop = asyncio.get_running_loop()
        for pending, limit in ((caller.pending, CALLS_WAITING_PER_CALLER_MAX), (self._pending, CALLS_WAITING_MAX)):
            if pending >= limit:
                self._remove_if_idle(name)
                raise RpcError(LIMIT_EXCEEDED, f"the node is busy: {limit} calls are queued; retry later")
        self._pending += 1
        caller.pending += 1
        abandoned = False

        def work_unless_abandoned() -> T:
            if abandoned:
                raise RpcError(LIMIT_EXCEEDED, "the caller disconnected")
            return work()

        try:
            await caller.semaphore.acquire()
            caller.running += 1
            running = loop.run_in_executor(self._threads, self._scheduler.run, work_unless_abandoned)
            # If the caller disconnects, the thread keeps running and still counts against that caller's limit.
            running.add_done_callback(lambda _: self._on_call_finished(name))
            return await asyncio.shield(running)
        finally:
            abandoned = True
            self._pending -= 1
            caller.pending -= 1
            self._remove_if_idle(name)

    async def run_steps(self, steps: Steps[T]) -> T:
        """Like `run`, for a step generator. Other threads may be scheduled between its steps."""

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
        """Stop accepting work. Running calls end by themselves, because their time is bounded."""
        self._threads.shutdown(wait=False, cancel_futures=True)


class _CallerState:
    """One caller's number of pending calls, and how many of them were submitted to the threads."""

    def __init__(self) -> None:
        self.pending = self.running = 0
        self.semaphore = asyncio.Semaphore(CONCURRENT_CALLS_PER_CALLER)


class _RoundRobinScheduler:
    """Lets at most `active_threads_max` threads run, in order of arrival or of their last time slice."""

    def __init__(self, active_threads_max: int, throttled: bool, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._free = active_threads_max
        self._throttled = throttled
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
        now = self._monotonic()
        if now < self._slice.began_s + TIME_SLICE_S or not (self._queue or self._throttled):
            return now
        self._release()
        self._acquire()
        return self._monotonic()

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
            gate.acquire()  # blocks until `_release` wakes this thread
        self._slice.began_s = self._monotonic()

    def _release(self) -> None:
        if self._throttled and (ran_s := self._monotonic() - self._slice.began_s) > 0:
            time.sleep(min(TIME_SLICE_S, ran_s))  # the slot stays occupied during the sleep
        with self._lock:
            if self._queue:
                self._queue.popleft().release()
            else:
                self._free += 1
