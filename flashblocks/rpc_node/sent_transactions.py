"""Transactions accepted through this node and not yet sealed, for pending nonces and lookups by hash."""

from collections.abc import Iterable

from flashblocks.admission.transaction_index import TransactionIndex
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.bounded_dict import BoundedDict

SENT_TRANSACTIONS_MAX = 20_000
SENT_BYTES_MAX = 64 << 20
SENT_S_MAX = 600.0
DROPPED_REMEMBERED_MAX = 4_096


class SentTransactions(TransactionIndex[Transaction]):
    """A bounded table. Entries are evicted oldest first, and after ten minutes."""

    def __init__(self) -> None:
        super().__init__()
        self._size_bytes = 0
        self._sent_at: dict[bytes, float] = {}
        self._drop_reasons = BoundedDict[bytes, str](DROPPED_REMEMBERED_MAX)
        self.clear_count = 0

    def add(self, transaction: Transaction, now: float) -> None:
        """Add a transaction that a pool accepted, replacing one with the same sender and nonce."""
        self._free_nonce_of(transaction)
        self._index(transaction.hash, transaction.sender, transaction.nonce, transaction)
        self._sent_at[transaction.hash] = now
        self._size_bytes += len(transaction.raw)
        while oldest := next(iter(self._by_hash), None):
            too_many = len(self._by_hash) > SENT_TRANSACTIONS_MAX or self._size_bytes > SENT_BYTES_MAX
            if not too_many and self._sent_at[oldest] > now - SENT_S_MAX:
                break
            self.discard(oldest)

    def on_sealed(self, transactions: Iterable[Transaction]) -> None:
        """Remove these sealed transactions, and any others with the same sender and nonce, which are now invalid."""
        for transaction in transactions:
            if transaction.is_signed:
                self._free_nonce_of(transaction)

    def discard(self, tx_hash: bytes) -> None:
        """Remove a transaction if it is present, which frees its nonce."""
        if (transaction := self._by_hash.get(tx_hash)) is not None:
            self._unindex(transaction.sender, transaction.nonce)
            del self._sent_at[tx_hash]
            self._size_bytes -= len(transaction.raw)

    def clear(self) -> None:
        """Remove all transactions, which frees their nonces."""
        for tx_hash in self.hashes():
            self.discard(tx_hash)
        self.clear_count += 1

    def on_dropped(self, tx_hash: bytes, reason: str) -> bool:
        """Remove a transaction that an ingress dropped, record the reason, and return whether it was sent from here."""
        known = tx_hash in self._by_hash
        self.discard(tx_hash)
        self._drop_reasons[tx_hash] = reason
        return known

    def drop_reason(self, tx_hash: bytes) -> str | None:
        """Return why an ingress dropped the transaction since it was last sent, or None."""
        return self._drop_reasons.get(tx_hash)

    def clear_drop_reason(self, tx_hash: bytes) -> None:
        """Clear the transaction's drop reason, because it is being sent (again)."""
        self._drop_reasons.pop(tx_hash, None)

    def sent_at(self, tx_hash: bytes) -> float | None:
        """Return the `now` at which the transaction was added, or None if it is not in the table."""
        return self._sent_at.get(tx_hash)

    def _free_nonce_of(self, transaction: Transaction) -> None:
        if tx_hash := self.nonces(transaction.sender).get(transaction.nonce):
            self.discard(tx_hash)
