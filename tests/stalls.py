"""Random stalls of the real event loop (`pytest --stalls SEED`), which expose tests that depend on the machine's speed.

A stall is a blocking sleep before a callback, as if the process had been descheduled. The gaps between stalls are
counted in callbacks and grow with the test, so that a short test gets a few stalls and a long one still ends: about
four in the first hundred callbacks, and about five more for each factor of ten.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Iterator
from time import sleep  # bound here because some tests replace time.sleep

STALL_S_MAX = 0.5
FIRST_GAP_CALLBACKS = 10  # the mean gap at the start of a test
GAP_GROWTH = 0.5  # what each callback adds to the mean gap


class Stalls:
    """A reproducible sequence of stalls, indexed by the number of callbacks run."""

    def __init__(self, seed: str) -> None:
        self.history: list[str] = []
        self._random = random.Random(seed)
        self._started = time.monotonic()
        self._callbacks = 0
        self._due = self._draw_gap()

    def before_callback(self) -> None:
        """Count a callback, and sleep if a stall is due."""
        self._callbacks += 1
        if self._callbacks < self._due:
            return
        duration_s = self._random.uniform(0, STALL_S_MAX)
        self._due = self._callbacks + self._draw_gap()
        self.history.append(
            f"at {time.monotonic() - self._started:.3f} s: {duration_s * 1000:.0f} ms before callback {self._callbacks}"
        )
        sleep(duration_s)

    def _draw_gap(self) -> float:
        return self._random.expovariate(1 / (FIRST_GAP_CALLBACKS + GAP_GROWTH * self._callbacks))


def _uses_real_clock(loop: asyncio.AbstractEventLoop) -> bool:
    return getattr(loop.time, "__func__", None) is asyncio.BaseEventLoop.time


@contextlib.contextmanager
def injected(stalls: Stalls) -> Iterator[None]:
    """Stall every event loop of this process, in any thread, except those on a virtual clock."""
    run = asyncio.Handle._run

    def run_after_stall(handle: asyncio.Handle) -> None:
        if _uses_real_clock(handle._loop):
            stalls.before_callback()
        run(handle)

    asyncio.Handle._run = run_after_stall
    try:
        yield
    finally:
        asyncio.Handle._run = run
