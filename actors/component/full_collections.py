"""Collect the oldest generation of garbage when the heap has grown, so that a component's memory levels off.

Closed connections and failed requests leave reference cycles. Python's own schedule counts young collections, and lets
those cycles pile up for hours in a quiet process.
"""

import asyncio
import gc
import sys

CHECK_INTERVAL_S = 5.0
GROWTH_FACTOR = 1.04
"""Of all allocated objects, including the modules' half a million. That is about 2 MB in a small component."""
INTERVAL_S_MAX = 1800.0
"""A few objects may hold large buffers."""


class FullCollections:
    """Runs full collections on an event loop, for as long as that runs."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._objects_max = 0.0
        self._due_at_s = 0.0

    def collect_when_due(self) -> None:
        """Collect now if that is due, as it is on the first call, and schedule the next check."""
        if sys.getallocatedblocks() > self._objects_max or self._loop.time() >= self._due_at_s:
            gc.collect()
            self._objects_max = sys.getallocatedblocks() * GROWTH_FACTOR
            self._due_at_s = self._loop.time() + INTERVAL_S_MAX
        self._loop.call_later(CHECK_INTERVAL_S, self.collect_when_due)
