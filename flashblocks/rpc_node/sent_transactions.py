"""Transactions accepted through this node and not yet sealed, for pending nonces and lookups by hash."""

from collections import OrderedDict
from collections.abc import Collection, Iterable

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.bounded_dict import BoundedDict

SENT_TRANSACTIONS_MAX = 20_000
SENT_BYTES_MAX = 64 << 20
SENT_S_MAX = 600.0
DROPPED_REMEMBERED_MAX = 4_096


class SentTransactions:
    """A bounded table indexed by hash and by sender. Entries are evicted oldest first, and after ten minutes."""

    def __init__(
        self,
        transactions_max: int = SENT_TRANSACTIONS_MAX,
        seconds_max: float = SENT_S_MAX,
        size_bytes_max: int = SENT_BYTES_MAX,
    ) -> None:
        self._transactions_max = transactions_max
        self._seconds_max = seconds_max
        self._size_bytes_max = size_bytes_max
        self._size_bytes = 0
        self._sent: OrderedDict[bytes, tuple[Transaction, float]] = OrderedDict()
        self._nonces: dict[bytes, dict[int, bytes]] = {}
        self._drop_reasons = BoundedDict[bytes, str](DROPPED_REMEMBERED_MAX)
        self.clear_count = 0

    def add(self, transaction: Transaction, now: float) -> None:
        """Add a transaction that a pool accepted, replacing one with the same sender and nonce."""
        replaced = self._nonces.get(transaction.sender, {}).get(transaction.nonce)
        if replaced is not None:
            self._remove(replaced)
        self._sent[transaction.hash] = (transaction, now)
        self._size_bytes += len(transaction.raw)
        self._nonces.setdefault(transaction.sender, {})[transaction.nonce] = transaction.hash
        while self._sent:
            oldest, (_, arrived) = next(iter(self._sent.items()))
            too_many = len(self._sent) > self._transactions_max or self._size_bytes > self._size_bytes_max
            if not too_many and arrived > now - self._seconds_max:
                break
            self._remove(oldest)

    def on_sealed(self, transactions: Iterable[Transaction]) -> None:
        """Remove these sealed transactions, and any others with the same sender and nonce, which are now invalid."""
        for transaction in transactions:
            if not transaction.is_signed:
                continue
            same_nonce = self._nonces.get(transaction.sender, {}).get(transaction.nonce)
            if same_nonce is not None:
                self._remove(same_nonce)

    def discard(self, tx_hash: bytes) -> None:
        """Remove a transaction if it is present, which frees its nonce."""
        if tx_hash in self._sent:
            self._remove(tx_hash)

    def clear(self) -> None:
        """Remove all transactions, which frees their nonces."""
        self._sent.clear()
        self._nonces.clear()
        self._size_bytes = 0
        self.clear_count += 1

    def on_dropped(self, tx_hash: bytes, reason: str) -> bool:
        """Remove a transaction that an ingress dropped, record the reason, and return whether it was sent from here."""
        known = tx_hash in self._sent
        self.discard(tx_hash)
        self._drop_reasons[tx_hash] = reason
        return known

    def drop_reason(self, tx_hash: bytes) -> str | None:
        """Return why an ingress dropped the transaction since it was last sent, or None."""
        return self._drop_reasons.get(tx_hash)

    def clear_drop_reason(self, tx_hash: bytes) -> None:
        """Clear the transaction's drop reason, because it is being sent (again)."""
        self._drop_reasons.pop(tx_hash, None)

    def hashes_by_nonce(self, sender: bytes) -> list[bytes]:
        """Return the hashes of one sender's transactions, ordered by nonce."""
        queue = self._nonces.get(sender, {})
        return [queue[nonce] for nonce in sorted(queue)]

    def nonces(self, sender: bytes) -> Collection[int]:
        """Return the nonces of the sender's transactions."""
        return self._nonces.get(sender, ())

    def hashes(self) -> list[bytes]:
        """Return the hashes of all transactions, oldest first."""
        return list(self._sent)

    def get(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction with this hash, or None."""
        found = self._sent.get(tx_hash)
        return None if found is None else found[0]

    def sent_at(self, tx_hash: bytes) -> float | None:
        """Return the `now` at which the transaction was added, or None if it is not in the table."""
        found = self._sent.get(tx_hash)
        return None if found is None else found[1]

    def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the sender's first nonce at or after `from_nonce` that no transaction in the table has."""
        queue = self._nonces.get(sender, {})
        while from_nonce in queue:
            from_nonce += 1
        return from_nonce

    def __len__(self) -> int:
        return len(self._sent)

    def _remove(self, tx_hash: bytes) -> None:
        transaction, _ = self._sent.pop(tx_hash)
        self._size_bytes -= len(transaction.raw)
        queue = self._nonces[transaction.sender]
        del queue[transaction.nonce]
        if not queue:
            del self._nonces[transaction.sender]
