"""The clock that schedules blocks and flashblocks: wall time, with jumps smoothed out by slewing.

After the wall clock jumps (an NTP correction, a briefly paused host), this clock runs slightly faster or slower until
the two agree. Each process slews independently, so a jump that affects all of them is absorbed by all at the same rate.
"""

import time
from collections.abc import Callable
from typing import Final

SLEW_RATE: Final = 0.05
"""Seconds gained or lost per second while slewing, which gives a flashblock every 190 to 210 ms."""
TOLERANCE_S: Final = 1e-5  # smaller differences are just the delay between reading the two clocks
JUMP_S_MAX: Final = 10.0
"""Larger differences are applied at once: the machine was suspended, or the clock was wrong from the start."""
SLEW_INTERVAL_S_MAX: Final = 1.0
"""Most slewing time credited per read, because the jump may have happened at any point since the last read."""


class SlewingClock:
    """Unix time derived from a monotonic clock and slewed towards a wall clock that may jump. Thread-safe."""

    def __init__(self, wall: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._wall = wall
        self._monotonic = monotonic
        now = monotonic()
        self._last_read = now, wall() - now  # the monotonic time, and this clock's offset from it

    def __call__(self) -> float:
        """Return the current time in Unix seconds."""
        read_at, offset_s = self._last_read
        now = self._monotonic()
        error_s = self._wall() - now - offset_s
        if -TOLERANCE_S < error_s < TOLERANCE_S:
            error_s = 0.0
        elif abs(error_s) <= JUMP_S_MAX:
            slewed_s = SLEW_RATE * min(now - read_at, SLEW_INTERVAL_S_MAX)
            error_s = max(-slewed_s, min(slewed_s, error_s))
        self._last_read = now, offset_s + error_s
        return now + offset_s + error_s


def wall_time() -> float:
    """Return `time.time()`, also after a drill has replaced that function."""
    return time.time()


schedule_time: Final = SlewingClock(wall_time, time.monotonic)
"""The scheduling clock of this process."""
