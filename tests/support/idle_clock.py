"""An event loop clock that advances only while the loop waits, for tests of timeouts on real loopback sockets.

Computation and stalls take no time on it, and data that one task writes is read by another before any timer fires. Time
spent waiting for a thread or a process still counts, so prefer the virtual clock (`virtual_clock.py`) unless the
test needs real sockets.
"""

import asyncio
import time
from dataclasses import replace
from typing import Any

import pytest

from flashblocks.actors.links.platform import REAL_PLATFORM


class IdleClock:
    """Replaces the clock of a selector event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, patch: pytest.MonkeyPatch) -> None:
        self.speed = 1.0
        """The factor by which waits are shortened, for a test without threads and processes."""
        self._now = loop.time()
        self._select = loop._selector.select
        patch.setattr(loop._selector, "select", self._select_and_advance)
        patch.setattr(loop, "time", lambda: self._now)
        unix_offset_s = time.time() - self._now
        self.platform = replace(REAL_PLATFORM, monotonic=loop.time, schedule_time=lambda: self._now + unix_offset_s)
        """Real links, with this clock."""

    def _select_and_advance(self, timeout_s: float | None) -> list[Any]:
        if (events := self._select(0)) or timeout_s == 0:
            return events
        started = time.monotonic()
        events = self._select(timeout_s and timeout_s / self.speed)
        waited_s = (time.monotonic() - started) * self.speed
        self._now += waited_s if timeout_s is None else min(waited_s, timeout_s)
        return events
