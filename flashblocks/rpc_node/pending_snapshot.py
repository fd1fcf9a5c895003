"""Immutable snapshot of the pending block at one flashblock index, from which reads of `pending` are served."""

from flashblocks.execution.chain.block import BlockSummary
from flashblocks.execution.chain.flashblock_executor import FollowedBlock
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.execution.primitives.receipt import LogTotals, Receipt
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import WorldState


class PendingSnapshot:
    """Header, state, transactions and receipts of the open block after flashblock `index`. Immutable.

    `header` is the header of the valid block formed by this prefix. `first_new_position` is the position of this
    flashblock's first transaction. `before` is the previous snapshot, of any block; consecutive snapshots of one
    payload share an append-only table of transaction positions.
    """

    __slots__ = (
        "_listing",
        "_log_counts",
        "_log_totals",
        "_positions",
        "first_new_position",
        "header",
        "index",
        "payload_id",
        "receipts",
        "state",
        "transactions",
    )

    def __init__(self, followed: FollowedBlock, index: int, before: PendingSnapshot | None = None) -> None:
        sealed = followed.assembled(index)
        self.payload_id: bytes = followed.payload_id
        self.index: int = index
        self.header: Header = sealed.header
        self.state: WorldState = sealed.state
        self.transactions: tuple[Transaction, ...] = followed.transactions(index)
        self.receipts: tuple[Receipt, ...] = sealed.receipts[: len(self.transactions)]
        self.first_new_position: int = len(self.transactions) - len(followed.flashblock(index).diff.transactions)
        self._log_counts: list[int] | None = None
        self._log_totals: LogTotals | None = None
        self._listing: BlockSummary | None = None
        shared = before is not None and (before.payload_id, before.index + 1) == (self.payload_id, index)
        self._positions: dict[bytes, int] = before._positions if shared and before is not None else {}
        for position in range(len(self._positions), len(self.transactions)):
            self._positions[self.transactions[position].hash] = position

    @property
    def hash(self) -> bytes:
        """The zero hash, because the real hash of the block so far changes with every flashblock."""
        return ZERO_HASH

    @property
    def number(self) -> int:
        """The height of the pending block."""
        return self.header.number

    @property
    def transaction_count(self) -> int:
        """The number of transactions in the block so far."""
        return len(self.transactions)

    @property
    def log_counts(self) -> list[int]:
        """The number of logs of each transaction. It is kept, because every request for a receipt needs it."""
        if self._log_counts is None:
            self._log_counts = [len(receipt.logs) for receipt in self.receipts]
        return self._log_counts

    @property
    def log_totals(self) -> LogTotals:
        """The number and size of the logs so far."""
        if self._log_totals is None:
            self._log_totals = LogTotals.of_receipts(self.receipts)
        return self._log_totals

    @property
    def listing(self) -> BlockSummary:
        """The transaction listing of the block so far."""
        if self._listing is None:
            self._listing = BlockSummary.from_transactions(self.header, self.transactions)
        return self._listing

    def body_slice(self, first: int, end: int | None) -> tuple[tuple[Transaction, ...], tuple[Receipt, ...]]:
        """Return the transactions and receipts from `first` to `end` (exclusive)."""
        return self.transactions[first:end], self.receipts[first:end]

    def find(self, tx_hash: bytes) -> int | None:
        """Return the position of a transaction in the block, or None."""
        position = self._positions.get(tx_hash)
        return position if position is not None and position < len(self.transactions) else None
