"""The places that remain each second for transactions without room, so that a flood does not lock the others out."""

from collections import deque

from flashblocks.admission.backlog import Backlog, Basis
from flashblocks.admission.overload import STEADY_BACKLOG_MAX, WINDOW_S, Overload

CAPACITY_SHARE = 0.5
"""The rest of the capacity shortens the backlog."""
PLACES_MIN = 30
"""The measured capacity may be low only because little was admitted."""
SMALL_BYTES_MAX = 16 << 10
"""A larger transaction gets no place while the backlog has BACKLOG_BYTES_MAX of data."""


class Places:
    """The executable transactions that were admitted in the last `WINDOW_S`, apart from bids."""

    def __init__(self, backlog: Backlog, overload: Overload) -> None:
        self._backlog = backlog
        self._overload = overload
        self._all = deque[float]()
        self._of_new_senders = deque[float]()

    def has_place(self, now: float, rank: int, data_bytes: int, *, is_new_sender: bool) -> bool:
        """Return whether a place is free. Senders with nothing waiting compete only with each other.

        Higher tips may keep those with a place waiting for any time, so their number has a limit too. It suffices for
        the time that the backlog needs, and half of it is kept for new senders. Those of them that would get room next
        are not refused for lower tips or excess bids, up to twice that limit.
        """
        if data_bytes > SMALL_BYTES_MAX and self._overload.bytes_share >= 1:
            return False
        self._expire(now)
        count = max(int(CAPACITY_SHARE * self._overload.capacity_per_s * WINDOW_S), PLACES_MIN)
        waiting = self._backlog.count(Basis.PLACE)
        waiting_max = max(self._overload.longest_backlog, STEADY_BACKLOG_MAX)
        if is_new_sender and self._overload.is_marginal(rank):
            waiting = max(self._backlog.count(Basis.PLACE, rank), waiting - waiting_max)
        elif self._overload.has_excess_bids():
            return False
        if is_new_sender:
            return len(self._of_new_senders) < count and waiting < waiting_max
        return len(self._all) < count and waiting < waiting_max // 2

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
