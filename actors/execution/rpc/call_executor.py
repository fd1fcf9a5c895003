"""Run untrusted clients' calls in worker threads, so that long calls do not delay short ones.

Only a few threads are active at a time. The others queue, and a thread that has used its time slice goes to the back. A
one-millisecond call therefore waits a few slices at most, whatever else is running. No caller can occupy all threads.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Container
from concurrent.futures import ThreadPoolExecutor

from flashblocks.actors.component.options import CALL_WAIT_S_DEFAULT
from flashblocks.actors.execution.rpc.call_queue import CallQueue, QueuedCall
from flashblocks.actors.execution.time_slicing import Steps
from flashblocks.actors.links.jsonrpc.abandoned_reads import DISCONNECTED_MESSAGE
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError

THREADS_MAX = 24
ACTIVE_THREADS_MAX = 2
CONCURRENT_CALLS_PER_CALLER = 12
TIME_SLICE_S = 0.020
GIL_SWITCH_S = 0.001  # how long an executing thread may block the event loop
LOOP_WAIT_S_MAX = 0.1  # after each time slice of a congested executor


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
        wait_s_max: float = CALL_WAIT_S_DEFAULT,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._threads = ThreadPoolExecutor(THREADS_MAX, thread_name_prefix="calls")
        self._scheduler = _RoundRobinScheduler(active_threads_max, throttled, platform.monotonic, self._yield_to_loop)
        self._has_threads = not platform.simulated
        self._trusted_proxies = trusted_proxies
        self.queue = CallQueue(THREADS_MAX, CONCURRENT_CALLS_PER_CALLER, wait_s_max)
        if not platform.simulated:
            sys.setswitchinterval(GIL_SWITCH_S)

    @property
    def clock(self) -> Callable[[], float]:
        """A monotonic clock (seconds) for work run by this executor.

        Reading it may block to let other threads run, and raises RpcError if the call must stop.
        """
        return self._scheduler.clock

    @property
    def is_idle(self) -> bool:
        """Whether no call is running or queued."""
        return not self.queue.call_count

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread and return its result. Raises RpcError if the node is too busy."""
        call = await self.queue.enter(CALLER.get().client_ip(self._trusted_proxies))
        running = asyncio.get_running_loop().run_in_executor(self._threads, self._scheduler.run, call, work)
        # A cancelled call counts against its caller's limit until the thread has read the clock and stopped.
        running.add_done_callback(
            lambda done: self.queue.leave(call, has_failed=done.cancelled() or done.exception() is not None)
        )
        try:
            await asyncio.wait((running,))
        except asyncio.CancelledError:
            call.must_stop = True
            raise
        return running.result()

    async def run_steps[T](self, steps: Steps[T]) -> T:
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

    def _yield_to_loop(self, call: QueuedCall) -> None:
        """Block this thread until the event loop has caught up, if the executor is congested.

        Beside executing threads, the loop waits for the GIL after each system call. It would need seconds to read a
        burst, and newer requests would meanwhile wait behind it in the sockets.
        """
        if self._has_threads and self.queue.is_congested:
            caught_up = threading.Event()
            call.may_start.get_loop().call_soon_threadsafe(caught_up.set)
            caught_up.wait(LOOP_WAIT_S_MAX)

    def close(self) -> None:
        """Stop accepting work. Running calls end by themselves, because their time is bounded."""
        self._threads.shutdown(wait=False, cancel_futures=True)


class _RoundRobinScheduler:
    """Lets at most `active_threads_max` threads run, in order of arrival or of their last time slice."""

    def __init__(
        self,
        active_threads_max: int,
        throttled: bool,
        monotonic: Callable[[], float],
        after_slice: Callable[[QueuedCall], None],
    ) -> None:
        self._after_slice = after_slice
        self._monotonic = monotonic
        self._free = active_threads_max
        self._throttled = throttled
        self._lock = threading.Lock()
        self._queue: deque[threading.Lock] = deque()
        self._slice = threading.local()

    def run[T](self, call: QueuedCall, work: Callable[[], T]) -> T:
        self._slice.call = call
        self._acquire()
        try:
            self._raise_if_stopped()
            return work()
        finally:
            self._release()

    def clock(self) -> float:
        self._raise_if_stopped()
        now = self._monotonic()
        if now < self._slice.began_s + TIME_SLICE_S or not (self._queue or self._throttled):
            return now
        self._after_slice(self._slice.call)
        self._release()
        self._acquire()
        return self._monotonic()

    def _raise_if_stopped(self) -> None:
        if self._slice.call.must_stop:
            raise RpcError(LIMIT_EXCEEDED, DISCONNECTED_MESSAGE)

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
