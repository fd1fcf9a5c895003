"""Timeouts for futures that nearly always complete in time, using one shared timer.

`asyncio.timeout` would create one timer per future. The shared timer nearly always finds nothing to do, so it first
runs when the process wakes anyway for its aligned timers, and again at the deadline only if a future is still pending.

If that timer runs late twice in a row, the process is starved of CPU, and so are its peers on the same host. The
deadlines are then extended, because a call that times out and is retried would only add to their work.
"""

import asyncio
import math
from typing import Any

SCAN_INTERVAL_S_MIN = 0.01  # limits the number of scans when many deadlines expire in quick succession
ALIGNMENT_S = 0.5
STALL_S_MIN = 0.02
EXTENSION_STALLS = 30
EXTENSION_S_MAX = 5.0


class Deadlines:
    """Pending futures and their deadlines, served by a single timer."""

    def __init__(self) -> None:
        self._due: dict[asyncio.Future[Any], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._last_stall_s = 0.0

    async def wait[T](self, future: asyncio.Future[T], due: float) -> T:
        """Await `future`, failing it with TimeoutError if it is still pending at `due` (event loop time)."""
        self._due[future] = due
        loop = future.get_loop()
        if self._timer is None or loop is not self._loop:
            aligned = due - due % ALIGNMENT_S
            self._schedule_scan(loop, aligned if aligned > loop.time() else due)
        elif due < self._timer.when():
            self._schedule_scan(loop, due)
        try:
            return await future
        finally:
            del self._due[future]

    def postpone(self, future: asyncio.Future[Any], due: float) -> None:
        """Move the deadline of a future that is being awaited to a later time."""
        if future in self._due:
            self._due[future] = due

    def _schedule_scan(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._loop, self._timer = loop, loop.call_at(due, self._expire_overdue, loop)

    def _expire_overdue(self, loop: asyncio.AbstractEventLoop) -> None:
        assert self._timer is not None
        now, soonest = loop.time(), math.inf
        late_s = now - self._timer.when()
        stall_s = min(self._last_stall_s, late_s)
        self._timer, self._last_stall_s = None, late_s
        extension_s = min(EXTENSION_STALLS * stall_s, EXTENSION_S_MAX) if stall_s >= STALL_S_MIN else 0.0
        for future, due in self._due.items():
            if due + extension_s > now:
                soonest = min(soonest, due + extension_s)
            elif not future.done():
                future.set_exception(TimeoutError())
        if soonest < math.inf:
            self._schedule_scan(loop, max(soonest, now + SCAN_INTERVAL_S_MIN))
