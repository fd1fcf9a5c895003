"""Notifications of each `eth_subscribe` kind, as pure functions from chain updates to JSON values.

The standard kinds report sealed blocks. The Flashblocks kinds report each flashblock as it arrives, and at the seal the
transactions that had none. An invalidated preconfirmation is always reported: `pendingLogs` and full transactions are
repeated with `removed: true`, and `flashblockInvalidations` names the block and the lost transaction hashes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeGuard

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LATEST, PENDING, LogFilter, parse_log_filter
from flashblocks.execution.rpc.serialization import block_json, block_time_ms, header_json, transaction_json
from flashblocks.rpc_node.chain_updates import (
    BlockInvalidated,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
    InclusionChanged,
    LogEntry,
    TransactionAccepted,
    TransactionsFirstSeen,
)
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, RpcError

Emitter = Callable[[ChainUpdate], list[Any]]

ANNOUNCED_TRANSACTIONS_MAX = 20_000
TRANSACTION_HASHES_MAX = 200  # per `transactionReceipts` subscription, as in geth
LOGS_THROUGH_PENDING = "logsThroughPending"
"""The kind of a polled log filter whose range ends at `pending`. Unlike `pendingLogs`, it covers 200 ms blocks."""


class Subscription(msgspec.Struct, frozen=True):
    """Turns chain updates into notifications of one kind. Equal subscriptions produce equal notifications."""

    kind: str
    criteria: LogFilter | frozenset[bytes] | bool | None = None

    def __call__(self, update: ChainUpdate) -> list[Any]:
        """Return the notifications for a chain update, as JSON values."""
        return _EMITTERS[self.kind](update, self.criteria)


def parse_subscription(kind: Any, parameter: Any = None) -> Subscription:
    """Parse the arguments of `eth_subscribe`. Raise RpcError for an unknown kind.

    Depending on the kind, `parameter` is a log filter, a flag for full transactions, the transactions whose receipts
    are wanted, or unused.
    """
    match kind:
        case "logs" | "pendingLogs":
            return Subscription(kind, _parse_log_filter(parameter))
        case "newFlashblockTransactions" if isinstance(parameter, dict):
            return Subscription(kind, _parse_log_filter(parameter))
        case "newPendingTransactions" | "newFlashblockTransactions":
            return Subscription(kind, _parse_flag(parameter))
        case "transactionReceipts":
            return Subscription(kind, _parse_transaction_hashes(parameter))
        case "newHeads" | "newFlashblocks" | "flashblockInvalidations" | "syncing":
            return Subscription(kind)
    raise RpcError(METHOD_NOT_FOUND, f'no "{kind}" subscription in eth namespace')


def parse_polled_log_filter(criteria: Any) -> Subscription:
    """Parse the argument of `eth_newFilter`."""
    kind = LOGS_THROUGH_PENDING if parse_log_filter(criteria).to_block == PENDING else "logs"
    return Subscription(kind, _parse_log_filter(criteria))


def _parse_log_filter(parameter: Any) -> LogFilter:
    """Parse a log filter, normalising block tags to `latest` so that equivalent filters compare equal."""
    wanted = parse_log_filter(parameter)
    wanted.check_range()
    first, last = (name if name.number is not None else LATEST for name in (wanted.from_block, wanted.to_block))
    return msgspec.structs.replace(wanted, from_block=first, to_block=last)


def _new_heads(update: ChainUpdate, _: Any) -> list[Any]:
    """Return the header of each new head, oldest first. After a rewind, return that of the rewind target."""
    if not isinstance(update, HeadChanged):
        return []
    new = (update.rewound_to,) if update.rewound_to is not None else update.added
    return [header_json(block.header, time_ms=block_time_ms(block)) for block in new]


def _new_flashblocks(update: ChainUpdate, _: Any) -> list[Any]:
    """Return the entire pending block with full transactions, after every flashblock."""
    return [block_json(update.snapshot, full=True)] if isinstance(update, FlashblockAppended) else []


def _invalidations(update: ChainUpdate, _: Any) -> list[Any]:
    """Return a notification for each invalidated preconfirmed block."""
    if not isinstance(update, BlockInvalidated):
        return []
    invalidation = update.invalidation
    return [
        {
            "blockNumber": quantity(invalidation.number),
            "shownHash": data(invalidation.preconfirmed_hash),
            "sealedHash": None if invalidation.sealed_hash is None else data(invalidation.sealed_hash),
            "divergent": invalidation.divergent,
            "reorg": invalidation.reorg,
            "transactions": [data(tx_hash) for tx_hash in invalidation.lost],
        }
    ]


class FirstSeenTracker:
    """Reports each transaction once, when it is accepted or first seen in a block. Shared by all subscribers."""

    def __init__(self) -> None:
        self._seen = BoundedDict[bytes, None](ANNOUNCED_TRANSACTIONS_MAX)

    def extract_new(self, update: ChainUpdate) -> TransactionsFirstSeen | None:
        """Return the update's transactions that were not seen before, or None if there are none."""
        if isinstance(update, BlockInvalidated):
            for tx_hash in update.invalidation.lost:
                self._seen.pop(tx_hash, None)  # report it again if it reappears
            return None
        if isinstance(update, TransactionAccepted):
            arrived: Sequence[Transaction] = (update.transaction,)
        elif isinstance(update, InclusionChanged) and not update.removed:
            arrived = update.transactions
        else:
            return None
        fresh = [tx for tx in arrived if tx.is_signed and tx.hash not in self._seen]
        for transaction in fresh:
            self._seen[transaction.hash] = None
        return TransactionsFirstSeen(tuple(fresh)) if fresh else None


def _new_pending_transactions(update: ChainUpdate, full: bool) -> list[Any]:
    """Return each first-seen transaction, as a hash or in full."""
    if not isinstance(update, TransactionsFirstSeen):
        return []
    return [transaction_json(tx) if full else data(tx.hash) for tx in update.transactions]


def _logs(update: ChainUpdate, wanted: LogFilter) -> list[Any]:
    """Return the matching logs of sealed blocks. Logs of reorged blocks are repeated with `removed` set."""
    return _matching_logs(update.logs, wanted) if isinstance(update, HeadChanged) else []


def _logs_through_pending(update: ChainUpdate, wanted: LogFilter) -> list[Any]:
    """Return the matching logs of newly included transactions. Those of lost ones are repeated with `removed` set."""
    return _matching_logs(update.logs, wanted) if isinstance(update, InclusionChanged) else []


def _pending_logs(update: ChainUpdate, wanted: LogFilter) -> list[Any]:
    return _logs_through_pending(update, wanted) if _is_flashblock_inclusion(update) else []


def _is_flashblock_inclusion(update: ChainUpdate) -> TypeGuard[InclusionChanged]:
    """Return whether the Flashblocks kinds report this update. As on Base, they are silent with 200 ms blocks."""
    return isinstance(update, InclusionChanged) and block_time_ms(update.block) is None


def _matching_logs(entries: Sequence[LogEntry], wanted: LogFilter) -> list[Any]:
    return [
        each.as_json for each in entries if wanted.matches(each.log) and wanted.covers(each.number, each.block_hash)
    ]


def _new_flashblock_transactions(update: ChainUpdate, criteria: LogFilter | bool) -> list[Any]:
    """Return newly included transactions: as hashes, in full with receipts, or in full if one of their logs matches.

    A lost transaction is repeated with `removed: true`, except in a subscription to hashes, which cannot express that.
    """
    if not _is_flashblock_inclusion(update):
        return []
    if criteria is False:
        return [] if update.removed else [data(transaction.hash) for transaction in update.transactions]
    receipts = update.block.receipts
    return [
        as_json
        for position, as_json in zip(update.positions, update.executed_transactions, strict=True)
        if criteria is True or any(map(criteria.matches, receipts[position].logs))
    ]


def _transaction_receipts(update: ChainUpdate, wanted: frozenset[bytes]) -> list[Any]:
    """Return one list of receipts per sealed block, limited to the `wanted` transactions if any. Omit empty lists."""
    if not isinstance(update, HeadChanged):
        return []
    kept = {data(tx_hash) for tx_hash in wanted}
    blocks = [
        [receipt for receipt in receipts if not kept or receipt["transactionHash"] in kept]
        for receipts in update.receipts
    ]
    return [receipts for receipts in blocks if receipts]


def _parse_transaction_hashes(parameter: Any) -> frozenset[bytes]:
    """Parse the `transactionHashes` filter. An empty set means all transactions."""
    listed = to_object({} if parameter is None else parameter, "filter").get("transactionHashes") or []
    if not isinstance(listed, list):
        raise RpcError(INVALID_PARAMS, "transactionHashes: expected an array")
    if len(listed) > TRANSACTION_HASHES_MAX:
        text = "exceed max number of transaction hashes allowed per transactionReceipts subscription"
        raise RpcError(INVALID_PARAMS, text)
    return frozenset(to_bytes(each, 32, "transaction hash") for each in listed)


def _parse_flag(parameter: Any) -> bool:
    if parameter is None or isinstance(parameter, bool):
        return bool(parameter)
    raise RpcError(INVALID_PARAMS, "expected true or false")


_EMITTERS: Mapping[str, Callable[[ChainUpdate, Any], list[Any]]] = {
    "newHeads": _new_heads,
    "logs": _logs,
    "newPendingTransactions": _new_pending_transactions,
    "newFlashblocks": _new_flashblocks,
    "pendingLogs": _pending_logs,
    LOGS_THROUGH_PENDING: _logs_through_pending,
    "newFlashblockTransactions": _new_flashblock_transactions,
    "transactionReceipts": _transaction_receipts,
    "flashblockInvalidations": _invalidations,
    # Never emits: a responding node follows the chain, and /readyz reports how closely.
    "syncing": lambda update, _: [],
}
