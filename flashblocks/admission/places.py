"""The places that remain each second when the backlog has no room. Tips and new senders compete for them."""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from flashblocks.admission.backlog import NO_TIP, Entry
from flashblocks.admission.overload import WINDOW_S, Overload

CAPACITY_SHARE = 0.5
"""The rest of the capacity shortens the backlog."""
PLACES_MIN = 30
"""The measured capacity may be low only because little was admitted."""


class _Admission(NamedTuple):
    at: float
    is_bid: bool
    is_new_sender: bool


class Places:
    """The executable transactions that were admitted in the last `WINDOW_S`."""

    def __init__(self, overload: Overload) -> None:
        self._overload = overload
        self._admissions = OrderedDict[Entry, _Admission]()
        self._ranks: list[int] = []  # ascending
        self._bids = 0
        self._new_senders = 0

    def tip_to_outbid(self, now: float) -> int:
        """Return the lowest of the tips that hold a place, or NO_TIP if a place is free.

        A crowd that keeps raising its tips always exceeds that, so it is multiplied by the bids per place.
        """
        count = self._count(now)
        if len(self._ranks) < count:
            return NO_TIP
        return self._ranks[-count] * max(self._bids, count) // count

    def has_place_for_new_sender(self, now: float) -> bool:
        """Return whether senders with nothing waiting got fewer admissions than there are places."""
        return self._count(now) > self._new_senders

    def add(self, now: float, entry: Entry, *, is_bid: bool, is_new_sender: bool) -> None:
        """Record an admission."""
        self._expire(now)
        self._admissions[entry] = _Admission(now, is_bid, is_new_sender)
        insort(self._ranks, entry.rank)
        self._bids += is_bid
        self._new_senders += is_new_sender

    def discard(self, entries: Iterable[Entry]) -> None:
        """Free the places of these transactions, if they have any."""
        for entry in entries:
            if (admission := self._admissions.pop(entry, None)) is not None:
                del self._ranks[bisect_left(self._ranks, entry.rank)]
                self._bids -= admission.is_bid
                self._new_senders -= admission.is_new_sender

    def _count(self, now: float) -> int:
        self._expire(now)
        return max(int(CAPACITY_SHARE * self._overload.capacity_per_s * WINDOW_S), PLACES_MIN)

    def _expire(self, now: float) -> None:
        while self._admissions and (oldest := next(iter(self._admissions.items())))[1].at <= now - WINDOW_S:
            self.discard((oldest[0],))
