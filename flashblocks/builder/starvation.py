"""Whether the builder's host lacks CPU time, so that it should build fewer, larger flashblocks.

Each flashblock costs every group about as much as a dozen transfers. On a saturated host, that cost takes the CPU time
from the rpc-node and the ingress, so transactions queue there while the flashblocks are nearly empty.
"""

from collections import deque

LATE_S_MIN = 0.05
LATENESS_PER_EXECUTION_MIN = 3
"""A flashblock that is less late, relative to its execution time, may have been delayed by its own transactions."""
STALLS_MIN = 3
WINDOW_S = 7.0


class StarvationDetector:
    """Counts the flashblocks that were late because the builder waited for a CPU."""

    def __init__(self) -> None:
        self._stalled_at = deque[float](maxlen=STALLS_MIN)

    def record(self, now_s: float, late_s: float, execution_s: float) -> None:
        """Record that a flashblock was published this late, after this much CPU time for its transactions."""
        if late_s >= max(LATE_S_MIN, LATENESS_PER_EXECUTION_MIN * execution_s):
            self._stalled_at.append(now_s)

    def is_starved(self, now_s: float) -> bool:
        """Return whether that has happened repeatedly of late."""
        return len(self._stalled_at) == STALLS_MIN and 0 <= now_s - self._stalled_at[0] <= WINDOW_S
