"""How much room each sender takes up, and who takes up most: that one gives way when there is no more."""

from collections.abc import Set
from heapq import heapify, heappop, heappush

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.admission import most_it_takes

STALE_MAX = 1_024
GIVES_WAY_FACTOR = 4


class Burden(msgspec.Struct, frozen=True, gc=False):
    """What waits of one sender."""

    transactions: int = 0
    size_bytes: int = 0
    cost_wei: int = 0
    """At most."""


class Burdens:
    """The burdens by sender. Many small transactions weigh as a large one does: each counts `weight_bytes` more."""

    def __init__(self, weight_bytes: int) -> None:
        self._weight_bytes = weight_bytes
        self._of: dict[bytes, Burden] = {}
        self._heap: list[tuple[int, bytes]] = []  # negative weights, among them those of earlier

    def of(self, sender: bytes) -> Burden:
        """What waits of this sender."""
        return self._of.get(sender, Burden())

    def senders(self) -> Set[bytes]:
        """All of whom something waits."""
        return self._of.keys()

    def add(self, transaction: Transaction) -> None:
        """A transaction waits."""
        self._set(transaction.sender, self._with(transaction, 1))

    def remove(self, transaction: Transaction) -> None:
        """A transaction waits no more."""
        self._set(transaction.sender, self._with(transaction, -1))

    def heaviest(self) -> bytes | None:
        """The sender that takes up most; None when nothing waits."""
        while self._heap:
            weight, sender = self._heap[0]
            if -weight == self._weight(self.of(sender)):
                return sender
            heappop(self._heap)
        return None

    def give_way_to(self, transaction: Transaction) -> bool:
        """Whether somebody takes up far more than its sender would if this transaction waited too."""
        heaviest = self.heaviest()
        return heaviest is not None and (
            self._weight(self.of(heaviest)) > GIVES_WAY_FACTOR * self._weight(self._with(transaction, 1))
        )

    def _with(self, transaction: Transaction, sign: int) -> Burden:
        before = self.of(transaction.sender)
        return Burden(
            before.transactions + sign,
            before.size_bytes + sign * len(transaction.raw),
            before.cost_wei + sign * most_it_takes(transaction),
        )

    def _weight(self, burden: Burden) -> int:
        return burden.transactions * self._weight_bytes + burden.size_bytes

    def _set(self, sender: bytes, burden: Burden) -> None:
        if not burden.transactions:
            del self._of[sender]
            return
        self._of[sender] = burden
        heappush(self._heap, (-self._weight(burden), sender))
        if len(self._heap) > 2 * len(self._of) + STALE_MAX:
            self._heap = [(-self._weight(each), sender) for sender, each in self._of.items()]
            heapify(self._heap)
