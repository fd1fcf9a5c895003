"""Iterate over pooled transactions by effective tip, keeping each sender's in nonce order."""

from collections.abc import Callable, Container, Iterator
from heapq import heapify, heappop, heappush

import msgspec

from flashblocks.execution.primitives.transaction import Transaction


class PooledTransaction(msgspec.Struct, frozen=True):
    """A transaction in the pool. `arrival_index` breaks ties: at equal tips, the earlier arrival goes first."""

    tx: Transaction
    cost: int  # maximum cost in wei, computed on arrival
    arrived_at_s: float
    arrival_index: int
    authorities: tuple[bytes, ...] = ()  # accounts whose code it sets (EIP-7702)


SenderQueue = dict[int, PooledTransaction]  # one sender's transactions, by nonce


class BestTransactions:
    """An iterator over a pool by descending effective tip. `invalidate` skips a sender's remaining transactions."""

    def __init__(
        self,
        queues: dict[bytes, SenderQueue],
        base_fee: int,
        nonce_of: Callable[[bytes], int],
        included: Container[bytes],
    ) -> None:
        self._queues = queues
        self._base_fee = base_fee
        self._heap: list[tuple[int, int, PooledTransaction]] = []
        self._nonce_of = nonce_of
        self._nonce_checked: set[bytes] = set()  # senders whose heap entry is known to have the next nonce
        for queue in queues.values():
            if queue[max(queue)].tx.hash in included:
                continue
            pooled = queue[min(queue)]
            if (tip := effective_tip(pooled.tx, base_fee)) >= 0:
                self._heap.append((-tip, pooled.arrival_index, pooled))
        heapify(self._heap)
        self._last: PooledTransaction | None = None
        self._invalid_senders: set[bytes] = set()

    def __iter__(self) -> Iterator[Transaction]:
        return self

    def __next__(self) -> Transaction:
        """Return the next transaction. The previous one counts as included unless its sender was invalidated."""
        last = self._last
        self._last = None
        if last is not None:
            self._push(last.tx.sender, last.tx.nonce + 1)
        while self._heap:
            pooled = heappop(self._heap)[2]
            sender = pooled.tx.sender
            if sender not in self._nonce_checked:
                self._nonce_checked.add(sender)
                nonce = self._nonce_of(sender)
                if nonce != pooled.tx.nonce:
                    self._push(sender, nonce)
                    continue
            if sender not in self._invalid_senders:
                self._last = pooled
                return pooled.tx
        raise StopIteration

    def _push(self, sender: bytes, nonce: int) -> None:
        pooled = self._queues.get(sender, {}).get(nonce)
        if pooled is None or sender in self._invalid_senders:
            return
        if (tip := effective_tip(pooled.tx, self._base_fee)) >= 0:
            heappush(self._heap, (-tip, pooled.arrival_index, pooled))

    def invalidate(self, sender: bytes) -> None:
        """Skip the sender's remaining transactions, because one of its transactions was not included."""
        self._invalid_senders.add(sender)


def effective_tip(tx: Transaction, base_fee: int) -> int:
    """Return the fee recipient's earnings per gas, in wei; negative if the fee cap is below the base fee."""
    return min(tx.max_priority_fee_per_gas, tx.max_fee_per_gas - base_fee)
