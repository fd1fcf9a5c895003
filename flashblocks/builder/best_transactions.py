"""Iterators over the transactions that can fill a flashblock: pool and bundles merged, highest tip first.

Every scan of the pool starts a new iterator. A transaction that does not fit is skipped with its sender's later nonces,
for that iterator only.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterable
from typing import Protocol

import msgspec

from flashblocks.execution.block.fees import MILLION, estimated_l1_size
from flashblocks.execution.pool.best_transactions import effective_tip
from flashblocks.execution.primitives.transaction import Transaction


class RankedTransaction(msgspec.Struct, frozen=True):
    """A pool or bundle transaction as the packer sees it. The tip is in wei per gas; ``arrival`` breaks ties."""

    hash: bytes
    sender: bytes
    nonce: int
    tip: int
    arrival: int
    gas_limit: int
    da_bytes: int
    size_bytes: int
    transaction: Transaction
    revert_protected: bool = False
    index_min: int = 0
    index_max: int | None = None


class BestTransactions(Protocol):
    """An iterator of transactions, best first. The last one counts as included unless its sender is skipped."""

    def pop_best(self) -> RankedTransaction | None:
        """Remove and return the best remaining transaction, or None."""

    def skip_sender(self, sender: bytes) -> None:
        """Skip this sender's remaining transactions in this iteration."""


class RankedQueue:
    """A small set of transactions ordered by effective tip, highest first, and by nonce within a sender."""

    def __init__(self, transactions: Iterable[RankedTransaction]) -> None:
        queues: defaultdict[bytes, list[RankedTransaction]] = defaultdict(list)
        for ranked in transactions:
            queues[ranked.sender].append(ranked)
        self._queues: dict[bytes, list[RankedTransaction]] = {}
        self._heads: list[tuple[int, int, bytes]] = []
        for sender, queue in queues.items():
            queue.sort(key=lambda ranked: ranked.nonce, reverse=True)
            self._queues[sender] = queue
            self._push(sender)
        heapq.heapify(self._heads)

    def _push(self, sender: bytes) -> None:
        queue = self._queues[sender]
        if queue:
            heapq.heappush(self._heads, (-queue[-1].tip, queue[-1].arrival, sender))

    def pop_best(self) -> RankedTransaction | None:
        """Remove and return the best remaining transaction, or None. Its sender's next nonce becomes eligible."""
        while self._heads:
            _, _, sender = heapq.heappop(self._heads)
            queue = self._queues[sender]
            if queue:
                best = queue.pop()
                self._push(sender)
                return best
        return None

    def skip_sender(self, sender: bytes) -> None:
        """Skip this sender's remaining transactions in this iteration."""
        if sender in self._queues:
            self._queues[sender] = []


class PoolIterator(Protocol):
    """The pool's own iterator (``TransactionPool.best``)."""

    def __next__(self) -> Transaction:
        """Return the best remaining transaction. Raises StopIteration."""

    def invalidate(self, sender: bytes) -> None:
        """Skip this sender, because its last transaction was not included."""


class MergedBestTransactions:
    """Merges pool and bundle transactions, highest tip first. The pool wins ties."""

    def __init__(self, pool: PoolIterator, bundles: RankedQueue, base_fee: int) -> None:
        self._pool = pool
        self._bundles = bundles
        self._base_fee = base_fee
        self._from_pool = self._next_from_pool()
        self._from_bundles = bundles.pop_best()
        self._pool_needs_advance = self._bundle_was_last = False

    def pop_best(self) -> RankedTransaction | None:
        """Remove and return the best remaining transaction, or None."""
        if self._pool_needs_advance:
            # Advance lazily: the pool's next transaction depends on whether the previous one was included.
            self._from_pool = self._next_from_pool()
            self._pool_needs_advance = False
        pooled = self._from_pool
        bundled = self._from_bundles
        if bundled is not None and (pooled is None or bundled.tip > pooled.tip):
            self._from_bundles = self._bundles.pop_best()
            self._bundle_was_last = True
            return bundled
        self._pool_needs_advance = pooled is not None
        self._bundle_was_last = False
        return pooled

    def skip_sender(self, sender: bytes) -> None:
        """Skip this sender's remaining bundles, and its pool transactions if the last transaction came from the pool.

        A deferred bundle says nothing about the sender's pool transaction with the same nonce.
        """
        if not self._bundle_was_last:
            self._pool.invalidate(sender)
        self._bundles.skip_sender(sender)
        if self._from_bundles is not None and self._from_bundles.sender == sender:
            self._from_bundles = self._bundles.pop_best()

    def _next_from_pool(self) -> RankedTransaction | None:
        try:
            tx = next(self._pool)  # type: ignore[call-overload]
        except StopIteration:
            return None
        return rank_transaction(tx, self._base_fee)


def rank_transaction(
    tx: Transaction,
    base_fee: int,
    *,
    arrival: int = 0,
    bundle: tuple[int, int | None, bool] | None = None,
) -> RankedTransaction:
    """Rank a transaction. For a bundle, pass (first index, last index, revert protection)."""
    index_min, index_max, revert_protected = bundle or (0, None, False)
    return RankedTransaction(
        hash=tx.hash,
        sender=tx.sender,
        nonce=tx.nonce,
        tip=effective_tip(tx, base_fee),
        arrival=arrival,
        gas_limit=tx.gas_limit,
        da_bytes=estimated_da_bytes(tx),
        size_bytes=len(tx.raw),
        transaction=tx,
        revert_protected=revert_protected,
        index_min=index_min,
        index_max=index_max,
    )


def estimated_da_bytes(tx: Transaction) -> int:
    """Return the transaction's size in an L1 batch in bytes, by Fjord's estimate. Deposits are not batched."""
    return estimated_l1_size(tx.fee_size) // MILLION if tx.is_signed else 0
