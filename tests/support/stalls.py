"""Random stalls of the real event loop (`pytest --stalls`), which expose tests that depend on the machine's speed.

A stall is a blocking sleep before a callback, as if the process had been descheduled. The gaps between stalls are
counted in callbacks and grow with the test: a short test gets about four stalls in its first hundred callbacks, and a
longer one gets one in every five hundred. After thirty stalls the gaps grow without limit, so that every test ends.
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
DENSE_GAP_CALLBACKS_MAX = 500  # the limit of the mean gap during the first DENSE_STALLS stalls
DENSE_STALLS = 30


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
        mean = FIRST_GAP_CALLBACKS + GAP_GROWTH * self._callbacks
        if len(self.history) < DENSE_STALLS:
            mean = min(mean, DENSE_GAP_CALLBACKS_MAX)
        return self._random.expovariate(1 / mean)


@contextlib.contextmanager
def injected(stalls: Stalls) -> Iterator[None]:
    """Stall asyncio's event loops in every thread. The virtual clock has its own handles and is unaffected."""
    run = asyncio.Handle._run

    def run_after_stall(handle: asyncio.Handle) -> None:
        stalls.before_callback()
        run(handle)

    asyncio.Handle._run = run_after_stall
    try:
        yield
    finally:
        asyncio.Handle._run = run
