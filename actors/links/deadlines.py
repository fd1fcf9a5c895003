"""Timeouts for futures that nearly always complete in time, using one shared timer.

`asyncio.timeout` would create one timer per future.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, TypeVar

T = TypeVar("T")

SCAN_INTERVAL_S_MIN = 0.01  # limits the number of scans when many deadlines expire in quick succession


class Deadlines:
    """Pending futures and their deadlines, served by a single timer."""

    def __init__(self) -> None:
        self._due: dict[asyncio.Future[Any], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def wait(self, future: asyncio.Future[T], due: float) -> T:
        """Await `future`, failing it with TimeoutError if it is still pending at `due` (event loop time)."""
        self._due[future] = due
        loop = future.get_loop()
        if self._timer is None or due < self._timer.when() or loop is not self._loop:
            self._schedule_scan(loop, due)
        try:
            return await future
        finally:
            del self._due[future]

    def _schedule_scan(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop, self._timer = loop, loop.call_at(due, self._expire_overdue, loop)

    def _expire_overdue(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer, now, soonest = None, loop.time(), math.inf
        for future, due in self._due.items():
            if due > now:
                soonest = min(soonest, due)
            elif not future.done():
                future.set_exception(TimeoutError())
        if soonest < math.inf:
            self._schedule_scan(loop, max(soonest, now + SCAN_INTERVAL_S_MIN))
