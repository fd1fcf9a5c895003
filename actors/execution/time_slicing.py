"""Run step generators cooperatively, yielding to the event loop between steps."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from flashblocks.execution.chain.flashblock_executor import Steps
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN

__all__ = ["StepRunner", "Steps", "as_single_step", "run_in_slices"]


SLICE_S = 0.010  # yield to the event loop after this much work
NICENESS = 10  # for low-priority work

StepRunner = Callable[[Steps[Any]], Awaitable[Any]]


def _lower_thread_priority() -> None:
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)


_LOW_PRIORITY_EXECUTOR = ThreadPoolExecutor(1, thread_name_prefix="behind", initializer=_lower_thread_priority)


async def run_in_slices[T](steps: Steps[T], *, low_priority: bool = False) -> T:
    """Run a step generator and return its result, yielding to the event loop every few milliseconds.

    Args:
        low_priority: Run long steps in a niced thread, so that other threads and processes get the CPU first.
    """
    threads = _LOW_PRIORITY_EXECUTOR if low_priority else None
    loop = asyncio.get_running_loop()
    paused = loop.time()
    gas = None
    while True:
        use_thread = gas is not None and gas >= LONG_RUNNING_GAS_MIN  # a long step cannot yield, so it runs in a thread
        if use_thread:
            end, gas = await loop.run_in_executor(threads, _advance, steps)
        else:
            end, gas = _advance(steps)
        if end is not None:
            return end.result
        if loop.time() - paused > SLICE_S:
            await asyncio.sleep(0)
            paused = loop.time()


class _Finished[T]:
    """The result of a finished generator, wrapped because StopIteration cannot propagate out of a future."""

    def __init__(self, result: T) -> None:
        self.result = result


def _advance[T](steps: Steps[T]) -> tuple[_Finished[T] | None, int | None]:
    try:
        return None, next(steps)
    except StopIteration as finished:
        return _Finished(finished.value), None


def as_single_step[T](work: Callable[[], T]) -> Steps[T]:
    """Wrap a function as a step generator that never yields."""
    return work()
    yield
