"""Whether the builder's host lacks CPU time, so that it should build fewer, larger flashblocks.

Each flashblock costs every group about as much as a dozen transfers. On a saturated host, that cost takes the CPU time
from the rpc-node and the ingress, so transactions queue there while the flashblocks are nearly empty.
"""

from collections import deque

LATE_S_MIN = 0.05
EXECUTION_S_MAX = 0.02
"""With more work in a flashblock, the load is what takes the CPU time, and fewer flashblocks would carry less of it."""
STALLS_MIN = 3
WINDOW_S = 7.0


class StarvationDetector:
    """Counts the small flashblocks that were late because the builder waited for a CPU."""

    def __init__(self) -> None:
        self._stalled_at = deque[float](maxlen=STALLS_MIN)

    def record(self, now_s: float, late_s: float, execution_s: float) -> None:
        """Record that a flashblock was published this late, after this much CPU time for its transactions."""
        if execution_s > EXECUTION_S_MAX:
            self._stalled_at.clear()
        elif late_s >= LATE_S_MIN:
            self._stalled_at.append(now_s)

    def is_starved(self, now_s: float) -> bool:
        """Return whether several recent flashblocks were late, and no large one has followed."""
        return len(self._stalled_at) == STALLS_MIN and 0 <= now_s - self._stalled_at[0] <= WINDOW_S
