"""The outbox's transactions, indexed by hash, by sender and by preconfirming block, and the limits on their number.

The table is bounded in transactions and bytes. When it is full, a sender that uses far more than a new transaction's
loses its last one. A transaction that fills its sender's first gap may exceed the limits, because others wait for it.
Preconfirmed transactions stay until they are sealed, but count against no limit.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush

import msgspec

from flashblocks.admission.transaction_index import TransactionIndex
from flashblocks.execution.pool.validation import outbids
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import PoolResult
from flashblocks.ingress.rejections import (
    ALREADY_KNOWN,
    POOL_FULL,
    REPLACEMENT_UNDERPRICED,
    Rejection,
    account_limit,
    nonce_used,
)
from flashblocks.ingress.validation import max_cost_wei
from flashblocks.wire.sizes import TRANSACTION_SIZE_BYTES_MAX

STALE_HEAP_ENTRIES_MAX = 1_024
EVICTION_FACTOR = 4
OVERFILL_FACTOR = 2
"""Transactions that fill gaps may overfill the table, or a sender's share, up to this multiple of the limit."""


class SenderUsage(msgspec.Struct, frozen=True, gc=False):
    """Totals over one sender's transactions that are queued and not yet in a flashblock."""

    transactions: int = 0
    size_bytes: int = 0
    cost_wei: int = 0
    """Maximum total cost of the transactions."""


class UsageTracker:
    """Outbox usage by sender, and in total.

    Each transaction weighs its size plus `overhead_bytes`, so many small transactions weigh as much as a large one.
    """

    def __init__(self, overhead_bytes: int) -> None:
        self.size_bytes = 0
        self._overhead_bytes = overhead_bytes
        self._by_sender: dict[bytes, SenderUsage] = {}
        self._heap: list[tuple[int, bytes]] = []  # max-heap of negated weights; may hold stale entries

    def get(self, sender: bytes) -> SenderUsage:
        """Return the sender's usage, which is zero if it has nothing queued."""
        return self._by_sender.get(sender, SenderUsage())

    def count(self, transaction: Transaction, sign: int) -> None:
        """Add a transaction to the usage, or with a `sign` of -1 subtract it."""
        self.size_bytes += sign * len(transaction.raw)
        usage = self._adjusted_usage(transaction, sign)
        if not usage.transactions:
            del self._by_sender[transaction.sender]
            return
        self._by_sender[transaction.sender] = usage
        heappush(self._heap, (-self._weight(usage), transaction.sender))
        if len(self._heap) > 2 * len(self._by_sender) + STALE_HEAP_ENTRIES_MAX:
            self._heap = [(-self._weight(each), sender) for sender, each in self._by_sender.items()]
            heapify(self._heap)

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


class OutboxLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The outbox's capacity, in total and per sender."""

    transactions_max: int = 20_000
    per_sender_max: int = 1_024
    size_bytes_max: int = 64 << 20
    size_bytes_per_sender_max: int = 2 << 20


DEFAULT_LIMITS = OutboxLimits()


@dataclass(slots=True)
class OutboxEntry:
    """A queued transaction and its progress."""

    transaction: Transaction
    arrived_at: float
    forwarded_at: float  # when it was last queued for all targets
    replied: bool  # whether its sender has been told that it is accepted
    replaces: Transaction | None = None  # restored if this transaction is rejected
    included_in: int | None = None  # the block whose flashblock includes it; only the table changes this
    is_only_relayed: bool = False  # whether it came from a pool, and no sender has given it to this ingress
    stuck_since: float | None = None  # the first of the latest checks that have found it unable to run
    pool_results: dict[str, PoolResult] = field(default_factory=dict)  # by target

    def rejections(self) -> list[Rejection]:
        """Return the rejections among the targets' latest results."""
        return [result for result in self.pool_results.values() if result is not None]


class TransactionTable(TransactionIndex[OutboxEntry]):
    """The entries of the outbox."""

    def __init__(self, limits: OutboxLimits) -> None:
        super().__init__()
        self._limits = limits
        self._included: dict[int, set[bytes]] = {}  # block number → hashes
        self._usage = UsageTracker(limits.size_bytes_max // limits.transactions_max)

    # Lookups

    def get_unincluded(self, tx_hash: bytes) -> OutboxEntry | None:
        """Return the transaction's entry, or None if it has none or a flashblock includes it."""
        entry = self._by_hash.get(tx_hash)
        return entry if entry is not None and entry.included_in is None else None

    def nonce_after_preconfirmed(self, sender: bytes, from_nonce: int) -> int:
        """Return the sender's first nonce at or after `from_nonce` that no preconfirmed entry has."""
        while (entry := self.get_by_nonce(sender, from_nonce)) is not None and entry.included_in is not None:
            from_nonce += 1
        return from_nonce

    def fills_gap(self, sender: bytes, nonce: int) -> bool:
        """Return whether the sender has no transaction with this nonce, but one with a later nonce."""
        nonces = self.nonces(sender)
        return nonce not in nonces and nonce < max(nonces, default=0)

    def queued_cost(self, sender: bytes, nonce: int) -> int:
        """Return the maximum cost in wei of the sender's other unincluded transactions; at a gap, the earlier ones."""
        if self.fills_gap(sender, nonce):
            return self._usage_before(sender, nonce).cost_wei
        replaced = self.get_by_nonce(sender, nonce)
        left_out = 0 if replaced is None or replaced.included_in is not None else max_cost_wei(replaced.transaction)
        return self._usage.get(sender).cost_wei - left_out

    def is_full(self, size_bytes: int = TRANSACTION_SIZE_BYTES_MAX, factor: int = 1) -> bool:
        """Return whether another transaction of this size would exceed `factor` times the capacity."""
        return (
            self.unincluded_count >= factor * self._limits.transactions_max
            or self._usage.size_bytes + size_bytes > factor * self._limits.size_bytes_max
        )

    # Adding and removing

    def validate(
        self, transaction: Transaction, *, was_accepted: bool = False, is_next: bool = True
    ) -> Rejection | None:
        """Return why the replacement rules or the limits forbid adding the transaction, or None if they allow it.

        Args:
            was_accepted: Whether it was accepted before. No limit applies then, because its sender's later transactions
                would wait for it for good.
            is_next: Whether no earlier nonce of its sender is missing.
        """
        if transaction.hash in self._by_hash:
            return ALREADY_KNOWN
        sender = transaction.sender
        replaced = self.get_by_nonce(sender, transaction.nonce)
        if replaced is not None:
            if replaced.included_in is not None:
                return nonce_used(self.nonce_after_preconfirmed(sender, transaction.nonce), transaction.nonce)
            if not outbids(transaction, replaced.transaction):
                return REPLACEMENT_UNDERPRICED
        if was_accepted:
            return None
        fills_first_gap = is_next and self.fills_gap(sender, transaction.nonce)
        usage = self._usage_before(sender, transaction.nonce) if fills_first_gap else self._usage.get(sender)
        size_bytes = usage.size_bytes + len(transaction.raw)
        size_bytes_max = self._limits.size_bytes_per_sender_max
        if replaced is not None:
            size_bytes -= len(replaced.transaction.raw)
            size_bytes_max *= OVERFILL_FACTOR if usage.size_bytes > size_bytes_max else 1
        elif usage.transactions >= self._limits.per_sender_max:
            return account_limit(f"{usage.transactions} transactions of this sender are queued, the maximum")
        if size_bytes > size_bytes_max:
            return account_limit(f"{size_bytes} bytes queued for this sender, limit {size_bytes_max}")
        is_full = replaced is None and self.is_full(len(transaction.raw), OVERFILL_FACTOR if fills_first_gap else 1)
        return POOL_FULL if is_full and not (is_next and self._usage.should_evict_for(transaction)) else None

    def eviction_victims(self, transaction: Transaction) -> Iterator[OutboxEntry]:
        """Yield the heaviest sender's last unincluded entry until `transaction` fits. The caller removes each.

        A table that a rewind has overfilled keeps its size, so that one send does not evict the whole excess.
        """
        count_max = max(self._limits.transactions_max, self.unincluded_count)
        size_bytes_max = max(self._limits.size_bytes_max, self._usage.size_bytes) - len(transaction.raw)
        while self.unincluded_count >= count_max or self._usage.size_bytes > size_bytes_max:
            if not self._usage.should_evict_for(transaction):
                return
            sender = self._usage.heaviest_sender()
            assert sender is not None
            yield next(filter(None, map(self.get_unincluded, reversed(self.hashes_by_nonce(sender)))))

    def is_beyond_sender_limit(self, transaction: Transaction) -> bool:
        """Return whether a whole share of its sender's transactions waits before this one, as after a rewind."""
        limit = self._limits.per_sender_max
        if self._usage.get(transaction.sender).transactions <= limit:
            return False
        earlier = self.get_by_nonce(transaction.sender, transaction.nonce - limit)
        return earlier is not None and earlier.included_in is None

    def add(self, entry: OutboxEntry) -> None:
        """Add an unincluded entry whose nonce is free."""
        transaction = entry.transaction
        self._index(transaction.hash, transaction.sender, transaction.nonce, entry)
        self._usage.count(transaction, 1)

    def remove(self, entry: OutboxEntry) -> None:
        """Remove an entry of this table."""
        self._unindex(entry.transaction.sender, entry.transaction.nonce)
        self._release(entry)

    # Inclusion

    @property
    def unincluded_count(self) -> int:
        """The number of transactions that no flashblock has included yet."""
        return len(self._by_hash) - sum(map(len, self._included.values()))

    def preconfirming_blocks(self) -> list[int]:
        """Return the numbers of the blocks whose flashblocks include transactions of this table."""
        return list(self._included)

    def preconfirmed_in(self, number: int) -> list[OutboxEntry]:
        """Return the entries that the flashblocks of block `number` include, ordered by hash."""
        return [self._by_hash[tx_hash] for tx_hash in sorted(self._included.get(number, ()))]

    def set_included_in(self, entry: OutboxEntry, number: int | None) -> None:
        """Record the block whose flashblock includes the entry, or with None that no block does any more."""
        self._release(entry)
        entry.included_in = number
        if number is None:
            self._usage.count(entry.transaction, 1)
        else:
            self._included.setdefault(number, set()).add(entry.transaction.hash)

    def check(self) -> None:
        """Assert the invariants. Discarded flashblocks and filled gaps can leave the limit exceeded."""
        assert self.unincluded_count <= self._limits.transactions_max
        usages = [self._usage.get(sender) for sender in self._by_sender]
        assert usages == [self._usage_before(sender, max(nonces) + 1) for sender, nonces in self._by_sender.items()]
        assert self._usage.size_bytes == sum(usage.size_bytes for usage in usages)
        assert sum(map(len, self._by_sender.values())) == len(self)
        assert all(self.get_by_nonce(entry.transaction.sender, entry.transaction.nonce) is entry for entry in self)
        for number, hashes in self._included.items():
            assert all(self._by_hash[tx_hash].included_in == number for tx_hash in hashes)

    def _release(self, entry: OutboxEntry) -> None:
        """Stop counting the entry: in its sender's usage if it is unincluded, otherwise in its block."""
        if entry.included_in is None:
            self._usage.count(entry.transaction, -1)
            return
        hashes = self._included[entry.included_in]
        hashes.remove(entry.transaction.hash)
        if not hashes:
            del self._included[entry.included_in]

    def _usage_before(self, sender: bytes, nonce: int) -> SenderUsage:
        entries = (self[tx_hash] for each, tx_hash in self.nonces(sender).items() if each < nonce)
        earlier = [entry.transaction for entry in entries if entry.included_in is None]
        return SenderUsage(len(earlier), sum(len(each.raw) for each in earlier), sum(map(max_cost_wei, earlier)))
