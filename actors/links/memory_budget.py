"""What peers make a port hold in memory – requests that are half here, answers nobody reads – has a bound all together.

Where it is reached, whoever holds the most loses the largest part: one who floods a port keeps nobody else out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable


def strip_exception(exception: BaseException | None) -> None:
    """Take from an exception what it went through and what caused it: both hold what a peer sent.

    Libraries keep such an exception with the connection that it ended, in a circle: all would wait for the collector.
    """
    while exception is not None:
        before = exception.__context__ or exception.__cause__
        exception.__traceback__ = exception.__context__ = exception.__cause__ = None
        exception = before


class ClosedConnections:
    """How many connections of this process are over: each leaves some kilobytes to Python's cyclic collector."""

    count = 0


class Reservation:
    """What one connection makes us hold; `cut` ends it."""

    def __init__(self, budget: MemoryBudget, address: str, abort: Callable[[], None]) -> None:
        self.address, self.abort, self.size_bytes = address, abort, 0
        self._budget = budget

    def grow(self, size_bytes: int) -> None:
        """Hold so much more. Somebody is cut off for it where it is too much, perhaps this one."""
        self._budget.grow(self, size_bytes)

    def shrink(self, size_bytes: int | None = None) -> None:
        """Hold so much less; nothing any more, where it is not said."""
        self._budget.shrink(self, self.size_bytes if size_bytes is None else size_bytes)


class MemoryBudget:
    """All holdings of one port."""

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes, self._size_bytes_max = 0, size_bytes_max
        self._reservations: dict[Reservation, None] = {}

    def reserve(self, address: str, abort: Callable[[], None]) -> Reservation:
        """One that is empty."""
        return Reservation(self, address, abort)

    def grow(self, reservation: Reservation, size_bytes: int) -> None:
        """See `Holding.grow`."""
        reservation.size_bytes += size_bytes
        self.size_bytes += size_bytes
        self._reservations[reservation] = None
        while self.size_bytes > self._size_bytes_max:
            largest = self._largest_reservation()
            largest.shrink()
            largest.abort()

    def shrink(self, reservation: Reservation, size_bytes: int) -> None:
        """See `Holding.shrink`; of one that was cut off there is nothing left."""
        size_bytes = min(size_bytes, reservation.size_bytes)
        reservation.size_bytes -= size_bytes
        self.size_bytes -= size_bytes
        if not reservation.size_bytes:
            self._reservations.pop(reservation, None)

    def _largest_reservation(self) -> Reservation:
        by_address: Counter[str] = Counter()
        for each in self._reservations:
            by_address[each.address] += each.size_bytes
        ((address, _),) = by_address.most_common(1)
        return max((each for each in self._reservations if each.address == address), key=lambda each: each.size_bytes)
