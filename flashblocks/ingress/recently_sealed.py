"""The most recently sealed transactions, kept so that they can be enqueued again if a rewind removes their blocks."""

from collections import Counter, deque
from collections.abc import Iterator
from itertools import islice

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import decode_with_sender

SEALED_TRANSACTIONS_MAX = 20_000
SEALED_BYTES_MAX = 16 << 20


class RecentlySealed:
    """A bounded list of transactions with their block numbers. The oldest are evicted first."""

    def __init__(self) -> None:
        self._sealed: deque[tuple[int, bytes, bytes, int]] = deque()  # block number, raw transaction, sender, nonce
        self._nonces: Counter[tuple[bytes, int]] = Counter()
        self._size_bytes = 0

    def add(self, number: int, transaction: Transaction) -> None:
        """Record that sealed block `number` includes the transaction."""
        self._sealed.append((number, transaction.raw, transaction.sender, transaction.nonce))
        self._nonces[transaction.sender, transaction.nonce] += 1
        self._size_bytes += len(transaction.raw)
        while len(self._sealed) > SEALED_TRANSACTIONS_MAX or self._size_bytes > SEALED_BYTES_MAX:
            self._forget(*self._sealed.popleft()[1:])

    def __iter__(self) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield the block number, the raw bytes and the sender of each transaction, oldest first."""
        return (each[:3] for each in self._sealed)

    def newest(self, count: int) -> list[tuple[int, bytes, bytes]]:
        """Return the last `count` of those, oldest first."""
        return [each[:3] for each in islice(reversed(self._sealed), count)][::-1]

    def has_nonce(self, sender: bytes, nonce: int) -> bool:
        """Return whether one of the transactions has this sender and nonce."""
        return (sender, nonce) in self._nonces

    def pop_after(self, number: int) -> list[Transaction]:
        """Remove and return the transactions of the blocks after `number`, oldest first."""
        removed = [decode_with_sender(raw, sender) for block, raw, sender, _ in self._sealed if block > number]
        self._sealed = deque(each for each in self._sealed if each[0] <= number)
        for transaction in removed:
            self._forget(transaction.raw, transaction.sender, transaction.nonce)
        return removed

    def _forget(self, raw: bytes, sender: bytes, nonce: int) -> None:
        self._size_bytes -= len(raw)
        self._nonces[sender, nonce] -= 1
        if not self._nonces[sender, nonce]:
            del self._nonces[sender, nonce]
