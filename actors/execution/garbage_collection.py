"""Run Python's cyclic garbage collector between blocks, to keep it off the hot path.

The state consists of acyclic nodes that reference counting frees; the collector mostly finds exceptions and frames.
Left automatic, it walks hundreds of thousands of trie nodes in the middle of a flashblock. Instead, the young
generations are collected after each block, and in between only after very many new objects. The old one is left to
`FullCollections`.
"""

import asyncio
import gc
import time
from collections.abc import Callable

from flashblocks.actors.links.platform import REAL_PLATFORM, Platform

POLL_INTERVAL_S = 1.0
COLLECTION_INTERVAL_S_MAX = 10.0  # applies even when no blocks arrive
YOUNG_OBJECTS_MAX = 4_000
"""A collection visits each new trie node once. This many take about 3 ms; a large state can add 40,000 in a block."""
NEVER = 1 << 30
INITIAL_THRESHOLDS = gc.get_threshold()
"""Read once, because the collectors of several clients in one process may end in any order."""
YOUNG_GENERATION = 1 if INITIAL_THRESHOLDS[2] else 0
"""Early releases of Python 3.14 have an incremental collector, with one young generation and no third threshold."""


class ManualCollector:
    """A context manager that limits automatic garbage collection to the newest objects. Call `collect` for more."""

    def __enter__(self) -> ManualCollector:
        gc.collect()
        gc.set_threshold(YOUNG_OBJECTS_MAX, NEVER, NEVER)
        return self

    def collect(self) -> int:
        """Collect the young generations, and return the number of objects freed."""
        return gc.collect(YOUNG_GENERATION)

    def __exit__(self, *_: object) -> None:
        gc.set_threshold(*INITIAL_THRESHOLDS)


async def collect_between_blocks(head: Callable[[], int], platform: Platform = REAL_PLATFORM) -> None:
    """Collect garbage whenever the head's number changes, until cancelled. Returns at once in a simulated process."""
    if platform.simulated:
        return
    seen = head()
    collected_at_s = time.monotonic()
    with ManualCollector() as collector:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if head() != seen or time.monotonic() - collected_at_s > COLLECTION_INTERVAL_S_MAX:
                seen = head()
                collected_at_s = time.monotonic()
                collector.collect()
