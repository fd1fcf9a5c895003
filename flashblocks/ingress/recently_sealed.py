"""The most recently sealed transactions, kept so that they can be enqueued again if a rewind removes their blocks."""

from collections import deque

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.validation import decode_with_sender

SEALED_TRANSACTIONS_MAX = 20_000
SEALED_BYTES_MAX = 16 << 20


class RecentlySealed:
    """A bounded list of transactions with their block numbers. The oldest are evicted first."""

    def __init__(self) -> None:
        self._sealed: deque[tuple[int, bytes, bytes]] = deque()  # block number, raw transaction, sender
        self._size_bytes = 0

    def add(self, number: int, transaction: Transaction) -> None:
        """Record that sealed block `number` includes the transaction."""
        self._sealed.append((number, transaction.raw, transaction.sender))
        self._size_bytes += len(transaction.raw)
        while len(self._sealed) > SEALED_TRANSACTIONS_MAX or self._size_bytes > SEALED_BYTES_MAX:
            self._size_bytes -= len(self._sealed.popleft()[1])

    def pop_after(self, number: int) -> list[Transaction]:
        """Remove and return the transactions of the blocks after `number`, oldest first."""
        removed = [decode_with_sender(raw, sender) for sealed_in, raw, sender in self._sealed if sealed_in > number]
        self._sealed = deque(each for each in self._sealed if each[0] <= number)
        self._size_bytes -= sum(len(transaction.raw) for transaction in removed)
        return removed
