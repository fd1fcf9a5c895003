"""Long work as steps with pauses between them: on the event loop everybody gets a turn there."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic, TypeVar

from flashblocks.execution.chain.follower import Steps
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN

__all__ = ["Run", "Steps", "in_slices", "one_step"]

T = TypeVar("T")

SLICE_S = 0.010  # after this much work the sockets have a turn
NICENESS = 10  # of work that nobody waits for

Run = Callable[[Steps[Any]], Awaitable[Any]]


def _stand_back() -> None:
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICENESS)


_BEHIND_OTHERS = ThreadPoolExecutor(1, thread_name_prefix="behind", initializer=_stand_back)


async def in_slices(steps: Steps[T], *, behind_others: bool = False) -> T:
    """Go through the pauses of long work, giving the loop a turn every few milliseconds; the result.

    `behind_others`: what takes long gets the processor when other threads and processes leave it.
    """
    threads = _BEHIND_OTHERS if behind_others else None
    paused, gas = time.perf_counter(), None
    while True:
        aside = gas is not None and gas >= LONG_RUNNING_GAS_MIN  # it has no pause in it, and is done in a thread
        if aside:
            end, gas = await asyncio.get_running_loop().run_in_executor(threads, _next, steps)
        else:
            end, gas = _next(steps)
        if end is not None:
            return end.result
        if time.perf_counter() - paused > SLICE_S:
            await asyncio.sleep(0)
            paused = time.perf_counter()


class _End(Generic[T]):
    """A StopIteration cannot leave a thread."""

    def __init__(self, result: T) -> None:
        self.result = result


def _next(steps: Steps[T]) -> tuple[_End[T] | None, int | None]:
    try:
        return None, next(steps)
    except StopIteration as finished:
        return _End(finished.value), None


def one_step(work: Callable[[], T]) -> Steps[T]:
    """Work that knows no pause."""
    return work()
    yield
