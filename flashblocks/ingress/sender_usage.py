"""How much room each sender takes up, and who takes up most: that one gives way when there is no more."""

from collections.abc import Set
from heapq import heapify, heappop, heappush

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import max_cost_wei

STALE_HEAP_ENTRIES_MAX = 1_024
EVICTION_FACTOR = 4


class SenderUsage(msgspec.Struct, frozen=True, gc=False):
    """What waits of one sender."""

    transactions: int = 0
    size_bytes: int = 0
    cost_wei: int = 0
    """At most."""


class UsageTracker:
    """The burdens by sender. Many small transactions weigh as a large one does: each counts `weight_bytes` more."""

    def __init__(self, overhead_bytes: int) -> None:
        self._overhead_bytes = overhead_bytes
        self._by_sender: dict[bytes, SenderUsage] = {}
        self._heap: list[tuple[int, bytes]] = []  # negative weights, among them those of earlier

    def get(self, sender: bytes) -> SenderUsage:
        """What waits of this sender."""
        return self._by_sender.get(sender, SenderUsage())

    def senders(self) -> Set[bytes]:
        """All of whom something waits."""
        return self._by_sender.keys()

    def add(self, transaction: Transaction) -> None:
        """A transaction waits."""
        self._set_usage(transaction.sender, self._adjusted_usage(transaction, 1))

    def remove(self, transaction: Transaction) -> None:
        """A transaction waits no more."""
        self._set_usage(transaction.sender, self._adjusted_usage(transaction, -1))

    def heaviest_sender(self) -> bytes | None:
        """The sender that takes up most; None when nothing waits."""
        while self._heap:
            weight, sender = self._heap[0]
            if -weight == self._weight(self.get(sender)):
                return sender
            heappop(self._heap)
        return None

    def should_evict_for(self, transaction: Transaction) -> bool:
        """Whether somebody takes up far more than its sender would if this transaction waited too."""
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
