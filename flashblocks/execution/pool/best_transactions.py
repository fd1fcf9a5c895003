"""Iterate over pooled transactions by effective tip, keeping each sender's in nonce order."""

from collections.abc import Callable, Container, Iterator
from heapq import heapify, heappop, heappushpop

import msgspec

from flashblocks.execution.primitives.transaction import Transaction


class PooledTransaction(msgspec.Struct):
    """A transaction in the pool. `arrival_index` breaks ties: at equal tips, the earlier arrival goes first."""

    tx: Transaction
    cost: int  # maximum cost in wei, computed on arrival
    waiting_since_s: float  # its arrival, or the last sweep that found no nonce gap before it
    arrival_index: int
    authorities: tuple[bytes, ...] = ()  # accounts whose code it sets (EIP-7702)


_HeapEntry = tuple[int, int, bytes, PooledTransaction | None]
"""The negated tip, the arrival index, the sender, and its transaction once the sender's nonce is known."""


class SenderQueue(dict[int, PooledTransaction]):
    """One sender's transactions by nonce, with their totals. Change it only through `add` and `remove`.

    No transaction in it has a higher tip cap or fee cap, or an earlier arrival, than the bounds here. A removal does
    not tighten them.
    """

    __slots__ = ("arrival_index_min", "cost", "fee_cap_max", "last_hash", "last_nonce", "size_bytes", "tip_cap_max")

    def __init__(self) -> None:
        self.cost = self.size_bytes = self.tip_cap_max = self.fee_cap_max = self.arrival_index_min = 0
        self.last_nonce, self.last_hash = -1, b""  # of the highest nonce that it has had

    def add(self, pooled: PooledTransaction) -> None:
        """Add a transaction whose nonce is free."""
        tx = pooled.tx
        if not self or pooled.arrival_index < self.arrival_index_min:
            self.arrival_index_min = pooled.arrival_index
        if tx.nonce >= self.last_nonce:
            self.last_nonce, self.last_hash = tx.nonce, tx.hash
        self[tx.nonce] = pooled
        self.cost += pooled.cost
        self.size_bytes += len(tx.raw)
        self.tip_cap_max = max(self.tip_cap_max, tx.max_priority_fee_per_gas)
        self.fee_cap_max = max(self.fee_cap_max, tx.max_fee_per_gas)

    def remove(self, pooled: PooledTransaction) -> None:
        """Remove one of the queue's transactions."""
        del self[pooled.tx.nonce]
        self.cost -= pooled.cost
        self.size_bytes -= len(pooled.tx.raw)

    def from_nonce(self, nonce: int) -> list[PooledTransaction]:
        """Return the transactions with this nonce or a later one, in no particular order."""
        return [pooled for each, pooled in self.items() if each >= nonce]


class BestTransactions:
    """An iterator over a pool by descending effective tip. `invalidate` skips a sender's remaining transactions.

    Looking up every sender's nonce would cost more than a flashblock's execution. A sender is therefore ranked by the
    best that its queue could offer, and when it comes up, ranked again by the transaction with its next nonce.
    """

    def __init__(
        self,
        queues: dict[bytes, SenderQueue],
        base_fee: int,
        nonce_of: Callable[[bytes], int],
        included: Container[bytes],
    ) -> None:
        self._queues = queues
        self._base_fee = base_fee
        self._nonce_of = nonce_of
        self._heap: list[_HeapEntry] = []
        for sender, queue in queues.items():
            if queue.last_hash in included:
                continue
            if (tip := min(queue.tip_cap_max, queue.fee_cap_max - base_fee)) >= 0:
                self._heap.append((-tip, queue.arrival_index_min, sender, None))
        heapify(self._heap)
        self._last: PooledTransaction | None = None
        self._invalid_senders: set[bytes] = set()

    def __iter__(self) -> Iterator[Transaction]:
        return self

    def __next__(self) -> Transaction:
        """Return the next transaction. The previous one counts as included unless its sender was invalidated."""
        last = self._last
        self._last = None
        entry = None if last is None else self._entry(last.tx.sender, last.tx.nonce + 1)
        while entry is not None or self._heap:
            _, _, sender, pooled = heappop(self._heap) if entry is None else heappushpop(self._heap, entry)
            if pooled is not None and sender not in self._invalid_senders:
                self._last = pooled
                return pooled.tx
            entry = self._entry(sender, self._nonce_of(sender)) if pooled is None else None
        raise StopIteration

    def _entry(self, sender: bytes, nonce: int) -> _HeapEntry | None:
        queue = self._queues.get(sender)
        pooled = None if queue is None else queue.get(nonce)
        if pooled is None or (tip := effective_tip(pooled.tx, self._base_fee)) < 0:
            return None
        return -tip, pooled.arrival_index, sender, pooled

    def invalidate(self, sender: bytes) -> None:
        """Skip the sender's remaining transactions, because one of its transactions was not included."""
        self._invalid_senders.add(sender)


def effective_tip(tx: Transaction, base_fee: int) -> int:
    """Return the fee recipient's earnings per gas, in wei; negative if the fee cap is below the base fee."""
    return min(tx.max_priority_fee_per_gas, tx.max_fee_per_gas - base_fee)
