"""The call executor schedules every caller fairly, whatever other callers are running."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import replace

import pytest

from flashblocks.actors.execution.rpc.call_executor import (
    ACTIVE_THREADS_MAX,
    CONCURRENT_CALLS_PER_CALLER,
    THREADS_MAX,
    TIME_SLICE_S,
    CallExecutor,
)
from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


@pytest.fixture
async def executor() -> AsyncIterator[CallExecutor]:
    created = CallExecutor()
    yield created
    created.close()


async def call_as(executor: CallExecutor, caller: str, work: Callable[[], object] = lambda: None) -> None:
    CALLER.set(Caller(caller))
    await executor.run(work)


class LongCalls:
    """Calls that keep running and reading the clock until they are released."""

    def __init__(self, executor: CallExecutor) -> None:
        self._executor = executor
        self._released = threading.Event()
        self.calls: list[asyncio.Task[None]] = []

    def work(self) -> None:
        while not self._released.is_set():
            self._executor.clock()

    async def start(self, caller: str, count: int) -> None:
        """Submit `count` calls, and return once all are accepted and the allowed number are running."""
        self.calls += [asyncio.create_task(call_as(self._executor, caller, self.work)) for _ in range(count)]
        await until(lambda: self._executor.queue.call_count == len(self.calls), "all calls are accepted")

    async def finish(self) -> None:
        assert not any(call.done() for call in self.calls)
        self._released.set()
        await asyncio.gather(*self.calls)


async def test_long_calls_of_other_callers_do_not_block_a_short_call(executor: CallExecutor) -> None:
    long = LongCalls(executor)
    for caller in range(THREADS_MAX // CONCURRENT_CALLS_PER_CALLER - 1):
        await long.start(f"10.0.0.{caller}", 2 * CONCURRENT_CALLS_PER_CALLER)
    await call_as(executor, "10.0.1.1")
    await long.finish()


async def test_long_calls_of_the_same_caller_do_not_block_a_short_call(executor: CallExecutor) -> None:
    long = LongCalls(executor)
    await long.start("10.0.0.1", CONCURRENT_CALLS_PER_CALLER - 1)
    await call_as(executor, "10.0.0.1")
    await long.finish()


@on_virtual_clock
async def test_throttled_executor_sleeps_as_long_as_it_works(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    worked_s = 0.0
    sleeps_s: list[float] = []
    monkeypatch.setattr(time, "sleep", sleeps_s.append)
    platform = replace(world.platform, monotonic=lambda: worked_s + sum(sleeps_s))
    executor = CallExecutor(active_threads_max=1, throttled=True, platform=platform)

    def work() -> None:
        nonlocal worked_s
        for _ in range(5_000):
            worked_s += 0.0001
            executor.clock()

    await asyncio.gather(*(executor.run(work) for _ in range(4)))
    assert max(sleeps_s) == TIME_SLICE_S
    assert sum(sleeps_s) == pytest.approx(worked_s, rel=0.01)
    executor.close()


async def test_queued_call_does_not_run_once_its_caller_has_disconnected(executor: CallExecutor) -> None:
    released = threading.Event()
    started: list[str] = []

    def block() -> None:
        started.append("blocking")
        released.wait()

    blocking = [asyncio.create_task(call_as(executor, "10.0.0.1", block)) for _ in range(ACTIVE_THREADS_MAX)]
    await until(lambda: len(started) == ACTIVE_THREADS_MAX, "every slot is taken")
    queued = asyncio.create_task(call_as(executor, "10.0.0.2", lambda: started.append("abandoned")))
    await until(lambda: executor._scheduler._queue, "the call waits for a slot")
    queued.cancel()
    await asyncio.wait([queued])
    released.set()
    await asyncio.gather(*blocking)
    await until(lambda: executor.is_idle, "all threads have finished")
    assert started == ["blocking"] * ACTIVE_THREADS_MAX


async def test_cancelled_call_counts_against_its_caller_until_the_thread_finishes(executor: CallExecutor) -> None:
    CALLER.set(Caller("10.0.0.1"))
    released = threading.Event()
    started: list[None] = []

    def block() -> None:
        started.append(None)
        released.wait()

    cancelled = [asyncio.create_task(executor.run(block)) for _ in range(CONCURRENT_CALLS_PER_CALLER)]
    await until(
        lambda: len(executor.queue.running) == CONCURRENT_CALLS_PER_CALLER,
        "all calls are submitted to the threads",
    )
    await until(lambda: len(started) == ACTIVE_THREADS_MAX, "the active threads are blocked")
    for call in cancelled:
        call.cancel()
    await asyncio.gather(*cancelled, return_exceptions=True)
    following = asyncio.create_task(call_as(executor, "10.0.0.1"))
    await until(lambda: executor.queue.call_count > CONCURRENT_CALLS_PER_CALLER, "the new call is queued")
    assert len(executor.queue.running) == CONCURRENT_CALLS_PER_CALLER, (
        "the new call waits for the cancelled calls' threads"
    )
    released.set()
    await following
    await until(lambda: executor.is_idle, "idle callers are removed")


async def test_running_call_stops_when_it_is_cancelled(executor: CallExecutor) -> None:
    started = threading.Event()

    def work() -> None:
        while True:
            started.set()
            executor.clock()

    call = asyncio.create_task(executor.run(work))
    await until(started.is_set, "the call runs")
    call.cancel()
    await until(lambda: executor.is_idle, "the thread has stopped")


async def test_congested_threads_wait_for_a_busy_event_loop(
    executor: CallExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flashblocks.actors.execution.rpc.call_executor.LOOP_WAIT_S_MAX", 3600.0)
    released = threading.Event()
    threads: set[int] = set()

    def work() -> None:
        while not released.is_set():
            threads.add(threading.get_ident())
            executor.clock()

    calls = asyncio.gather(*(executor.run(work) for _ in range(CONCURRENT_CALLS_PER_CALLER + 1)))
    await until(lambda: len(threads) == CONCURRENT_CALLS_PER_CALLER, "every thread has had a slice")
    threads.clear()
    released.wait(6 * TIME_SLICE_S)  # blocks the event loop
    ran = len(threads)
    released.set()
    await calls
    assert ran <= ACTIVE_THREADS_MAX


async def test_number_of_active_threads_is_bounded(executor: CallExecutor) -> None:
    released = threading.Event()
    started: list[None] = []

    def work() -> None:
        started.append(None)
        released.wait()

    calls = asyncio.gather(*(call_as(executor, str(caller), work) for caller in range(12)))
    await until(lambda: len(started) + len(executor._scheduler._queue) == 12, "every call runs or waits for a slot")
    active = len(started)
    released.set()
    await calls
    assert (active, len(started)) == (ACTIVE_THREADS_MAX, 12)
