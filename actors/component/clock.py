"""The time by which blocks and flashblocks are due: the wall clock's, but it neither jumps with it nor goes back.

After a jump – a clock set right, a host that was paused for a moment – the beat goes on as it was, a little slower or
faster until both agree. Each process does so by itself, and what jumped in all of them is left behind by all alike.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

SLEW_RATE: Final = 0.05
"""Seconds gained or lost in a second while there is a difference: a flashblock every 190 to 210 ms."""
TOLERANCE_S: Final = 1e-5  # two looks at clocks that agree differ by less
JUMP_S_MAX: Final = 10.0
"""A larger difference is taken over at once: the machine slept, or the clock was never right."""
SLEW_INTERVAL_S_MAX: Final = 1.0
"""Nobody knows when between two looks further apart the wall clock jumped."""


class SlewingClock:
    """Unix seconds, from a wall clock that may jump and a monotonic one that does not."""

    def __init__(self, wall: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._wall, self._monotonic = wall, monotonic
        self._read_at = monotonic()
        self._offset_s = wall() - self._read_at  # of the monotonic clock

    def __call__(self) -> float:
        """The time now."""
        now = self._monotonic()
        error_s = self._wall() - now - self._offset_s
        if -TOLERANCE_S < error_s < TOLERANCE_S:
            error_s = 0.0
        elif abs(error_s) <= JUMP_S_MAX:
            slewed_s = SLEW_RATE * min(now - self._read_at, SLEW_INTERVAL_S_MAX)
            error_s = max(-slewed_s, min(slewed_s, error_s))
        self._offset_s += error_s
        self._read_at = now
        return now + self._offset_s


schedule_time: Final = SlewingClock(lambda: time.time(), time.monotonic)  # noqa: PLW0108  a drill replaces `time.time`
"""This process's."""
