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
from flashblocks.rpc_node.facts import Invalidated
from flashblocks.rpc_node.snapshot import PendingSnapshot
from flashblocks.wire.hexadecimal import data


class Logged(NamedTuple):
    """A log, its block, and how it is shown: made once per event, and asked by everybody's filter."""

    log: Log
    number: int
    block_hash: bytes
    shown: dict[str, Any]


Executed = Sequence[tuple[int, dict[str, Any]]]
"""Transactions of an open block by position, each with what became of it."""


class FlashblockShown(msgspec.Struct, frozen=True, dict=True):
    """`pending` grew by one flashblock."""

    snapshot: PendingSnapshot

    @cached_property
    def logged(self) -> Sequence[Logged]:
        """The logs of the newest flashblock."""
        return _logged(self.snapshot, self.snapshot.first_new)

    @cached_property
    def executed(self) -> Executed:
        """The transactions of the newest flashblock."""
        return _executed(self.snapshot, self.snapshot.first_new)


class HeadChanged(msgspec.Struct, frozen=True, dict=True):
    """`latest` moved: `removed` newest first, `added` oldest first.

    `returned_to` is the head where the chain went back and nothing came after it yet.
    """

    removed: tuple[ChainBlock, ...]
    added: tuple[ChainBlock, ...]
    returned_to: ChainBlock | None = None

    @cached_property
    def logged(self) -> Sequence[Logged]:
        """The logs of all these blocks; those of `removed` are so too."""
        gone = [_removed(each) for block in self.removed for each in _logged(block)]
        return [*gone, *(each for block in self.added for each in _logged(block))]

    @cached_property
    def receipts(self) -> list[list[dict[str, Any]]]:
        """Those of each added block."""
        return [receipts_json(block) for block in self.added]


class Withdrawn(msgspec.Struct, frozen=True, dict=True):
    """What was shown at a height is not the block there; `shown` is its last snapshot, where it is still kept."""

    gone: Invalidated
    shown: PendingSnapshot | None

    @cached_property
    def logged(self) -> Sequence[Logged]:
        """The logs of lost transactions, `removed`."""
        lost = {data(tx_hash) for tx_hash in self.gone.lost}
        every = () if self.shown is None else _logged(self.shown)
        return [_removed(each) for each in every if each.shown["transactionHash"] in lost]

    @cached_property
    def executed(self) -> Executed:
        """All transactions that were shown."""
        return [] if self.shown is None else _executed(self.shown)


class TakenBack(msgspec.Struct, frozen=True):
    """A majority took back what came after a block, the open one perhaps alone; all that it changes here is done."""

    epoch: int


class TransactionSent(msgspec.Struct, frozen=True):
    """A transaction was accepted through this node."""

    transaction: Transaction


class TransactionsFirstSeen(msgspec.Struct, frozen=True):
    """These were neither sent through this node nor shown before; L1's deposits were never pending."""

    transactions: tuple[Transaction, ...]


Event = FlashblockShown | HeadChanged | Withdrawn | TakenBack | TransactionSent | TransactionsFirstSeen


def _logged(block: ChainBlock | PendingSnapshot, first: int = 0) -> list[Logged]:
    logs = [log for receipt in block.receipts[first:] for log in receipt.logs]
    shown = logs_json(block, LogFilter(), first)
    return [Logged(log, block.number, block.hash, each) for log, each in zip(logs, shown, strict=True)]


def _executed(block: PendingSnapshot, first: int = 0) -> Executed:
    receipts = receipts_json(block, first)
    return [
        (place, _with_receipt(block, place, receipts[place - first])) for place in range(first, len(block.receipts))
    ]


def _with_receipt(block: PendingSnapshot, place: int, receipt: dict[str, Any]) -> dict[str, Any]:
    """A transaction with what Base's node adds to it; the gas is the one number there that is no text."""
    added = {name: receipt[name] for name in ("status", "cumulativeGasUsed", "contractAddress", "logsBloom", "logs")}
    return included_transaction_json(block, place) | added | {"gasUsed": block.receipts[place].gas_used}


def _removed(logged: Logged) -> Logged:
    return logged._replace(shown=logged.shown | {"removed": True})
