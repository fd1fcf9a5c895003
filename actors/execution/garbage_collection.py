"""Python's cyclic collector, kept off the hot path: it runs between blocks, mostly over what the last block left.

The state is made of acyclic nodes that reference counting frees; what the collector finds are exceptions and frames.
Left to itself it walks hundreds of thousands of trie nodes in the middle of a flashblock. After each block the young
generations are collected, which costs little however large the state is; the old one follows every half an hour, or
when many connections have ended: they leave circles, too, and most are older than a block.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable

from flashblocks.actors.links.memory_budget import ClosedConnections

FULL_COLLECTION_EVERY_S = 1800.0
FULL_COLLECTION_EVERY_CONNECTIONS = 4096
"""Of some 12 KB each."""
POLL_INTERVAL_S = 1.0
COLLECTION_INTERVAL_S_MAX = 10.0  # also where there are no blocks
YOUNG_GENERATION = 1
OLD_GENERATION = 2


class ManualCollector:
    """Switches the automatic collector off while it is entered; `between_blocks` does its work."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._was_enabled, self._was_frozen = False, False
        self._clock, self._full_at_s = clock, clock() + FULL_COLLECTION_EVERY_S
        self._closed_connections = ClosedConnections.count

    def __enter__(self) -> ManualCollector:
        self._was_enabled, self._was_frozen = gc.isenabled(), gc.get_freeze_count() > 0
        gc.collect()
        gc.freeze()  # modules and the opened chain: nothing of them becomes garbage
        gc.disable()
        return self

    def collect(self) -> int:
        """Free what is left in cycles; returns how many objects that were."""
        now = self._clock()
        if (
            now < self._full_at_s
            and ClosedConnections.count - self._closed_connections < FULL_COLLECTION_EVERY_CONNECTIONS
        ):
            return gc.collect(YOUNG_GENERATION)
        self._closed_connections, self._full_at_s = ClosedConnections.count, now + FULL_COLLECTION_EVERY_S
        return gc.collect(OLD_GENERATION)

    def __exit__(self, *_: object) -> None:
        if not self._was_frozen:  # else others' objects would be looked through again: a part cannot be taken back
            gc.unfreeze()
        if self._was_enabled:
            gc.enable()


async def collect_between_blocks(head: Callable[[], int]) -> None:
    """Do so whenever the height of the head has changed, until cancelled."""
    seen, collected_at_s = head(), time.monotonic()
    with ManualCollector() as collector:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if head() != seen or time.monotonic() - collected_at_s > COLLECTION_INTERVAL_S_MAX:
                seen, collected_at_s = head(), time.monotonic()
                collector.collect()
