"""What happens to the chain an rpc-node shows, as its subscribers and waiting senders are told of it."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LogFilter
from flashblocks.execution.rpc.serialization import included_transaction_json, logs_json, receipts_json
from flashblocks.rpc_node.actions import InvalidateAction
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.wire.hexadecimal import data


class LogEntry(NamedTuple):
    """A log, its block, and how it is shown: made once per event, and asked by everybody's filter."""

    log: Log
    number: int
    block_hash: bytes
    as_json: dict[str, Any]


ExecutedTransactions = Sequence[tuple[int, dict[str, Any]]]
"""Transactions of an open block by position, each with what became of it."""


class FlashblockAppended(msgspec.Struct, frozen=True, dict=True):
    """`pending` grew by one flashblock."""

    snapshot: PendingSnapshot

    @cached_property
    def logs(self) -> Sequence[LogEntry]:
        """The logs of the newest flashblock."""
        return _log_entries(self.snapshot, self.snapshot.first_new_position)

    @cached_property
    def executed_transactions(self) -> ExecutedTransactions:
        """The transactions of the newest flashblock."""
        return _executed_transactions(self.snapshot, self.snapshot.first_new_position)


class HeadChanged(msgspec.Struct, frozen=True, dict=True):
    """`latest` moved: `removed` newest first, `added` oldest first.

    `returned_to` is the head where the chain went back and nothing came after it yet.
    """

    removed: tuple[ChainBlock, ...]
    added: tuple[ChainBlock, ...]
    rewound_to: ChainBlock | None = None

    @cached_property
    def logs(self) -> Sequence[LogEntry]:
        """The logs of all these blocks; those of `removed` are so too."""
        removed_logs = [_mark_removed(each) for block in self.removed for each in _log_entries(block)]
        return [*removed_logs, *(each for block in self.added for each in _log_entries(block))]

    @cached_property
    def receipts(self) -> list[list[dict[str, Any]]]:
        """Those of each added block."""
        return [receipts_json(block) for block in self.added]


class BlockInvalidated(msgspec.Struct, frozen=True, dict=True):
    """What was shown at a height is not the block there; `shown` is its last snapshot, where it is still kept."""

    invalidation: InvalidateAction
    snapshot: PendingSnapshot | None

    @cached_property
    def logs(self) -> Sequence[LogEntry]:
        """The logs of lost transactions, `removed`."""
        lost = {data(tx_hash) for tx_hash in self.invalidation.lost}
        every = () if self.snapshot is None else _log_entries(self.snapshot)
        return [_mark_removed(each) for each in every if each.as_json["transactionHash"] in lost]

    @cached_property
    def executed_transactions(self) -> ExecutedTransactions:
        """All transactions that were shown."""
        return [] if self.snapshot is None else _executed_transactions(self.snapshot)


class ChainRewound(msgspec.Struct, frozen=True):
    """A majority took back what came after a block, the open one perhaps alone; all that it changes here is done."""

    epoch: int


class TransactionAccepted(msgspec.Struct, frozen=True):
    """A transaction was accepted through this node."""

    transaction: Transaction


class TransactionsFirstSeen(msgspec.Struct, frozen=True):
    """These were neither sent through this node nor shown before; L1's deposits were never pending."""

    transactions: tuple[Transaction, ...]


ChainUpdate = (
    FlashblockAppended | HeadChanged | BlockInvalidated | ChainRewound | TransactionAccepted | TransactionsFirstSeen
)


def _log_entries(block: ChainBlock | PendingSnapshot, first: int = 0) -> list[LogEntry]:
    logs = [log for receipt in block.receipts[first:] for log in receipt.logs]
    as_json = logs_json(block, LogFilter(), first)
    return [LogEntry(log, block.number, block.hash, each) for log, each in zip(logs, as_json, strict=True)]


def _executed_transactions(block: PendingSnapshot, first: int = 0) -> ExecutedTransactions:
    receipts = receipts_json(block, first)
    return [
        (position, _transaction_with_receipt(block, position, receipts[position - first]))
        for position in range(first, len(block.receipts))
    ]


def _transaction_with_receipt(block: PendingSnapshot, position: int, receipt: dict[str, Any]) -> dict[str, Any]:
    """A transaction with what Base's node adds to it; the gas is the one number there that is no text."""
    added = {name: receipt[name] for name in ("status", "cumulativeGasUsed", "contractAddress", "logsBloom", "logs")}
    return included_transaction_json(block, position) | added | {"gasUsed": block.receipts[position].gas_used}


def _mark_removed(entry: LogEntry) -> LogEntry:
    return entry._replace(as_json=entry.as_json | {"removed": True})
