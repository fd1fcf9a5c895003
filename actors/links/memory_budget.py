"""Limit on the total memory that clients can tie up on a port with partial requests and unread responses.

At the limit, the largest connection of the address that uses the most is aborted, so a flood cannot lock out other
clients.
"""

import asyncio
from collections import Counter
from collections.abc import Callable


def strip_exception(exception: BaseException | None) -> None:
    """Clear an exception's traceback, context and cause, which can reference data that a peer sent.

    Libraries store such an exception on the failed connection. That forms a reference cycle, and the data would stay
    allocated until the cyclic garbage collector runs.
    """
    while exception is not None:
        before = exception.__context__ or exception.__cause__
        exception.__traceback__ = exception.__context__ = exception.__cause__ = None
        exception = before


def abort_transport(transport: asyncio.Transport | None) -> None:
    """Abort a connection, if there is one, without a closing handshake."""
    if transport is not None:
        transport.abort()


class Reservation:
    """One connection's share of a `MemoryBudget`; `abort` closes that connection."""

    def __init__(self, budget: MemoryBudget, address: str, abort: Callable[[], None]) -> None:
        self.address = address
        self.abort = abort
        self.size_bytes = 0
        self._budget = budget

    def grow(self, size_bytes: int) -> None:
        """Reserve `size_bytes` more. Exceeding the budget aborts a connection, possibly this one."""
        self._budget.grow(self, size_bytes)

    def shrink(self, size_bytes: int | None = None) -> None:
        """Release `size_bytes`, or the whole reservation if None."""
        self._budget.shrink(self, self.size_bytes if size_bytes is None else size_bytes)


class SharedReservation:
    """Memory that several connections refer to. It is charged once, to one of those that still hold it."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._holders: dict[Reservation, int] = {}  # with how often each holds it
        self._payer: Reservation | None = None

    def hold(self, holder: Reservation) -> None:
        """Record a reference of this connection."""
        self._holders[holder] = self._holders.get(holder, 0) + 1
        if self._payer is None:
            self._charge(holder)

    def release(self, holder: Reservation) -> None:
        """Remove a reference of this connection."""
        self._holders[holder] -= 1
        if self._holders[holder]:
            return
        del self._holders[holder]
        if holder is self._payer:
            holder.shrink(self._size_bytes)
            self._payer = None
            if self._holders:
                self._charge(next(reversed(self._holders)))  # connections mostly finish in the order that they began

    def _charge(self, payer: Reservation) -> None:
        self._payer = payer
        payer.grow(self._size_bytes)


class MemoryBudget:
    """A limit on the bytes reserved by all connections of one port."""

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes = 0
        self._size_bytes_max = size_bytes_max
        self._reservations: dict[Reservation, None] = {}

    def reserve(self, address: str, abort: Callable[[], None]) -> Reservation:
        """Create an empty reservation for a connection from `address`."""
        return Reservation(self, address, abort)

    def grow(self, reservation: Reservation, size_bytes: int) -> None:
        """Grow a reservation, then abort connections until the total is within the budget."""
        reservation.size_bytes += size_bytes
        self.size_bytes += size_bytes
        self._reservations[reservation] = None
        while self.size_bytes > self._size_bytes_max:
            largest = self._largest_reservation()
            largest.shrink()
            largest.abort()

    def shrink(self, reservation: Reservation, size_bytes: int) -> None:
        """Shrink a reservation, but not below zero: that of an aborted connection is already empty."""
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
