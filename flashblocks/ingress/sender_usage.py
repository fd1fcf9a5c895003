"""Outbox usage per sender, used to evict from the heaviest sender when the outbox is full."""

from collections.abc import Set
from heapq import heapify, heappop, heappush

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import max_cost_wei

STALE_HEAP_ENTRIES_MAX = 1_024
EVICTION_FACTOR = 4


class SenderUsage(msgspec.Struct, frozen=True, gc=False):
    """Totals over one sender's transactions that are queued and not yet in a flashblock."""

    transactions: int = 0
    size_bytes: int = 0
    cost_wei: int = 0
    """Maximum total cost of the transactions."""


class UsageTracker:
    """Outbox usage by sender.

    Each transaction weighs its size plus `overhead_bytes`, so many small transactions weigh as much as a large one.
    """

    def __init__(self, overhead_bytes: int) -> None:
        self._overhead_bytes = overhead_bytes
        self._by_sender: dict[bytes, SenderUsage] = {}
        self._heap: list[tuple[int, bytes]] = []  # max-heap of negated weights; may hold stale entries

    def get(self, sender: bytes) -> SenderUsage:
        """Return the sender's usage, which is zero if it has nothing queued."""
        return self._by_sender.get(sender, SenderUsage())

    def senders(self) -> Set[bytes]:
        """Return the senders that have queued transactions."""
        return self._by_sender.keys()

    def add(self, transaction: Transaction) -> None:
        """Add a queued transaction to its sender's usage."""
        self._set_usage(transaction.sender, self._adjusted_usage(transaction, 1))

    def remove(self, transaction: Transaction) -> None:
        """Subtract a transaction from its sender's usage."""
        self._set_usage(transaction.sender, self._adjusted_usage(transaction, -1))

    def heaviest_sender(self) -> bytes | None:
        """Return the sender with the highest usage, or None if nothing is queued."""
        while self._heap:
            weight, sender = self._heap[0]
            if -weight == self._weight(self.get(sender)):
                return sender
            heappop(self._heap)
        return None

    def should_evict_for(self, transaction: Transaction) -> bool:
        """Return whether the heaviest sender uses far more than this transaction's sender would with it enqueued."""
        heaviest = self.heaviest_sender()
        return heaviest is not None and (
            self._weight(self.get(heaviest)) > EVICTION_FACTOR * self._weight(self._adjusted_usage(transaction, 1))
        )

    def _adjusted_usage(self, transaction: Transaction, sign: int) -> SenderUsage:
        before = self.get(transaction.sender)
        return SenderUsage(
            before.transactions + sign,
            before.size_bytes + sign * len(transaction.raw),
            before.cost_wei + sign * max_cost_wei(transaction),
        )

    def _weight(self, usage: SenderUsage) -> int:
        return usage.transactions * self._overhead_bytes + usage.size_bytes

    def _set_usage(self, sender: bytes, usage: SenderUsage) -> None:
        if not usage.transactions:
            del self._by_sender[sender]
            return
        self._by_sender[sender] = usage
        heappush(self._heap, (-self._weight(usage), sender))
        if len(self._heap) > 2 * len(self._by_sender) + STALE_HEAP_ENTRIES_MAX:
            self._heap = [(-self._weight(each), sender) for sender, each in self._by_sender.items()]
            heapify(self._heap)
