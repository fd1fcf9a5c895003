"""The places that remain each second for transactions without room, so that a flood does not lock the others out."""

from collections import deque

from flashblocks.admission.backlog import Backlog
from flashblocks.admission.overload import STEADY_BACKLOG_MAX, WINDOW_S, Overload

CAPACITY_SHARE = 0.5
"""The rest of the capacity shortens the backlog."""
PLACES_MIN = 30
"""The measured capacity may be low only because little was admitted."""


class Places:
    """The executable transactions that were admitted in the last `WINDOW_S`, unless they outbid the overload."""

    def __init__(self, backlog: Backlog, overload: Overload) -> None:
        self._backlog = backlog
        self._overload = overload
        self._all = deque[float]()
        self._of_new_senders = deque[float]()

    def has_place(self, now: float, rank: int, *, is_new_sender: bool) -> bool:
        """Return whether a place is free. Senders with nothing waiting compete only with each other.

        Places may lengthen the backlog before a transaction only so far, and half of that is kept for new senders.
        """
        self._expire(now)
        count = max(int(CAPACITY_SHARE * self._overload.capacity_per_s * WINDOW_S), PLACES_MIN)
        longest = self._overload.longest_backlog
        growth = self._backlog.count_ahead(rank) - longest
        growth_max = max(longest, STEADY_BACKLOG_MAX)
        if is_new_sender:
            return len(self._of_new_senders) < count and growth < growth_max
        return len(self._all) < count and growth < growth_max // 2

    def add(self, now: float, *, is_new_sender: bool) -> None:
        """Record an admission."""
        self._expire(now)
        self._all.append(now)
        if is_new_sender:
            self._of_new_senders.append(now)

    def _expire(self, now: float) -> None:
        for times in (self._all, self._of_new_senders):
            while times and times[0] <= now - WINDOW_S:
                times.popleft()
