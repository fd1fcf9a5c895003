"""Notifications of each `eth_subscribe` kind, as pure functions from chain updates to JSON values.

The standard kinds report sealed blocks; the Flashblocks kinds report each flashblock as it arrives. An invalidated
preconfirmation is always reported: `pendingLogs` and full transactions are repeated with `removed: true`, and
`flashblockInvalidations` names the block and the lost transaction hashes.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LATEST, LogFilter, parse_log_filter
from flashblocks.execution.rpc.serialization import block_json, block_time_ms, header_json, transaction_json
from flashblocks.rpc_node.chain_updates import (
    BlockInvalidated,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
    LogEntry,
    TransactionAccepted,
    TransactionsFirstSeen,
)
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, RpcError

Emitter = Callable[[ChainUpdate], list[Any]]

ANNOUNCED_TRANSACTIONS_MAX = 20_000
TRANSACTION_HASHES_MAX = 200  # per `transactionReceipts` subscription, as in geth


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
    """Reports each transaction once, when it is accepted or first seen in a flashblock. Shared by all subscribers."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, None] = OrderedDict()

    def extract_new(self, update: ChainUpdate) -> TransactionsFirstSeen | None:
        """Return the update's transactions that were not seen before, or None if there are none."""
        if isinstance(update, BlockInvalidated):
            for tx_hash in update.invalidation.lost:
                self._seen.pop(tx_hash, None)  # report it again if it reappears
            return None
        if isinstance(update, TransactionAccepted):
            candidates: Sequence[Transaction] = (update.transaction,)
        elif isinstance(update, FlashblockAppended):
            candidates = update.snapshot.transactions[update.snapshot.first_new_position :]
        else:
            return None
        fresh = [tx for tx in candidates if tx.is_signed and tx.hash not in self._seen]
        for transaction in fresh:
            self._seen[transaction.hash] = None
        while len(self._seen) > ANNOUNCED_TRANSACTIONS_MAX:
            self._seen.popitem(last=False)
        return TransactionsFirstSeen(tuple(fresh)) if fresh else None


def _new_pending_transactions(update: ChainUpdate, full: bool) -> list[Any]:
    """Return each first-seen transaction, as a hash or in full."""
    if not isinstance(update, TransactionsFirstSeen):
        return []
    return [transaction_json(tx) if full else data(tx.hash) for tx in update.transactions]


def _logs(update: ChainUpdate, wanted: LogFilter) -> list[Any]:
    """Return the matching logs of sealed blocks. Logs of reorged blocks are repeated with `removed` set."""
    return _matching_logs(update.logs, wanted) if isinstance(update, HeadChanged) else []


def _pending_logs(update: ChainUpdate, wanted: LogFilter) -> list[Any]:
    """Return the matching logs of the newest flashblock. Logs of lost transactions are repeated with `removed` set."""
    return _matching_logs(update.logs, wanted) if isinstance(update, FlashblockAppended | BlockInvalidated) else []


def _matching_logs(entries: Sequence[LogEntry], wanted: LogFilter) -> list[Any]:
    return [
        each.as_json for each in entries if wanted.matches(each.log) and wanted.covers(each.number, each.block_hash)
    ]


def _new_flashblock_transactions(update: ChainUpdate, criteria: LogFilter | bool) -> list[Any]:
    """Return the newest flashblock's transactions: as hashes, in full with receipts, or those with matching logs.

    A lost transaction is repeated with `removed: true`, except in a subscription to hashes, which cannot express that.
    """
    if isinstance(update, FlashblockAppended):
        snapshot = update.snapshot
        if criteria is False:
            return [data(transaction.hash) for transaction in snapshot.transactions[snapshot.first_new_position :]]
        return [
            as_json
            for position, as_json in update.executed_transactions
            if _matches_transaction(snapshot, position, criteria)
        ]
    if isinstance(update, BlockInvalidated) and criteria is not False and update.snapshot is not None:
        found = {update.snapshot.find(tx_hash) for tx_hash in update.invalidation.lost}
        lost = [
            (lost_position, as_json)
            for lost_position, as_json in update.executed_transactions
            if lost_position in found
        ]
        return [
            as_json | {"removed": True}
            for lost_position, as_json in lost
            if _matches_transaction(update.snapshot, lost_position, criteria)
        ]
    return []


def _matches_transaction(snapshot: PendingSnapshot, position: int, criteria: LogFilter | bool) -> bool:
    """Return whether a full transaction matches the criteria. It is then sent with all its logs, matching or not."""
    return isinstance(criteria, bool) or any(criteria.matches(log) for log in snapshot.receipts[position].logs)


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
    "newFlashblockTransactions": _new_flashblock_transactions,
    "transactionReceipts": _transaction_receipts,
    "flashblockInvalidations": _invalidations,
    # Never emits: a responding node follows the chain, and /readyz reports how closely.
    "syncing": lambda update, _: [],
}
