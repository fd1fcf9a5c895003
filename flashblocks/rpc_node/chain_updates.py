"""Updates of an rpc-node's chain, as published to subscriptions, filters and senders that wait for a receipt."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LogFilter
from flashblocks.execution.rpc.serialization import RpcBlock, included_transaction_json, logs_json, receipts_json
from flashblocks.rpc_node.actions import InvalidateAction
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.wire.hexadecimal import quantity

RECEIPT_FIELDS = ("status", "gasUsed", "cumulativeGasUsed", "contractAddress", "logsBloom", "logs")


class LogEntry(NamedTuple):
    """A log with its block and its JSON form. Built once per update and matched against every filter."""

    log: Log
    number: int
    block_hash: bytes
    as_json: dict[str, Any]


class FlashblockAppended(msgspec.Struct, frozen=True):
    """A flashblock was appended to the `pending` block."""

    snapshot: PendingSnapshot


class InclusionChanged(msgspec.Struct, frozen=True, dict=True):
    """The transactions at these positions of an open or sealed block joined the chain, or left it if `removed`."""

    block: ChainBlock | PendingSnapshot
    positions: Sequence[int]
    removed: bool = False

    @cached_property
    def transactions(self) -> Sequence[Transaction]:
        """The transactions, in block order."""
        every = self.block.transactions
        return [every[position] for position in self.positions]

    @cached_property
    def logs(self) -> Sequence[LogEntry]:
        """Their logs."""
        wanted = set(map(quantity, self.positions))
        later = _log_entries(self.block, self.positions[0]) if wanted else []
        entries = [each for each in later if each.as_json["transactionIndex"] in wanted]
        return list(map(_mark_removed, entries)) if self.removed else entries

    @cached_property
    def executed_transactions(self) -> Sequence[dict[str, Any]]:
        """The JSON of each transaction with its receipt fields."""
        first = min(self.positions, default=self.block.transaction_count)
        receipts = receipts_json(self.block, first)
        mark = {"removed": True} if self.removed else {}
        return [_transaction_with_receipt(self.block, each, receipts[each - first]) | mark for each in self.positions]


class HeadChanged(msgspec.Struct, frozen=True, dict=True):
    """The `latest` block changed. `removed` lists blocks newest first, `added` oldest first.

    `rewound_to` is the new head if the chain was rewound and no block has been added since.
    """

    removed: tuple[ChainBlock, ...]
    added: tuple[ChainBlock, ...]
    rewound_to: ChainBlock | None = None

    @cached_property
    def logs(self) -> Sequence[LogEntry]:
        """The logs of the removed blocks, marked `removed`, followed by those of the added blocks."""
        removed_logs = [_mark_removed(each) for block in self.removed for each in _log_entries(block)]
        return [*removed_logs, *(each for block in self.added for each in _log_entries(block))]

    @cached_property
    def receipts(self) -> list[list[dict[str, Any]]]:
        """The receipts of each added block, as JSON."""
        return [receipts_json(block) for block in self.added]


class BlockInvalidated(msgspec.Struct, frozen=True):
    """The block preconfirmed at a height was replaced."""

    invalidation: InvalidateAction


class ChainRewound(msgspec.Struct, frozen=True):
    """A rewind, possibly of only the open block, has been fully applied to this node's chain."""

    epoch: int
    begins_era: bool = True


class TransactionAccepted(msgspec.Struct, frozen=True):
    """A transaction was accepted through this node."""

    transaction: Transaction


class TransactionsFirstSeen(msgspec.Struct, frozen=True):
    """Transactions not previously sent through this node or included.

    Excludes deposits, which are never pending.
    """

    transactions: tuple[Transaction, ...]


ChainUpdate = (
    FlashblockAppended
    | HeadChanged
    | InclusionChanged
    | BlockInvalidated
    | ChainRewound
    | TransactionAccepted
    | TransactionsFirstSeen
)


def _log_entries(block: ChainBlock | PendingSnapshot, first: int = 0) -> list[LogEntry]:
    logs = [log for receipt in block.receipts[first:] for log in receipt.logs]
    as_json = logs_json(block, LogFilter(), first)
    return [LogEntry(log, block.number, block.hash, each) for log, each in zip(logs, as_json, strict=True)]


def _transaction_with_receipt(block: RpcBlock, position: int, receipt: dict[str, Any]) -> dict[str, Any]:
    """Return a transaction's JSON with the receipt fields that Base's node adds."""
    return included_transaction_json(block, position) | {name: receipt[name] for name in RECEIPT_FIELDS}


def _mark_removed(entry: LogEntry) -> LogEntry:
    return entry._replace(as_json=entry.as_json | {"removed": True})
