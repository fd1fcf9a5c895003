"""What each kind of `eth_subscribe` emits for an event: pure functions from events to JSON values.

Standard kinds speak of sealed blocks, Flashblocks' kinds of every flashblock as it comes. A preconfirmation that is
taken back is never silent: `pendingLogs` and full transactions come again with `removed: true`, and
`flashblockInvalidations` names the block and the lost hashes.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import LATEST, LogFilter, parse_log_filter
from flashblocks.execution.rpc.serialization import block_json, block_time_ms, header_json, transaction_json
from flashblocks.rpc_node.events import (
    Event,
    FlashblockShown,
    HeadChanged,
    Logged,
    TransactionSent,
    TransactionsFirstSeen,
    Withdrawn,
)
from flashblocks.rpc_node.snapshot import PendingSnapshot
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, METHOD_NOT_FOUND, RpcError

Emit = Callable[[Event], list[Any]]

ANNOUNCED_TRANSACTIONS_MAX = 20_000
TRANSACTION_HASHES_MAX = 200  # of one subscription to receipts, as in geth


class Subscription(msgspec.Struct, frozen=True):
    """Turns events into notifications of one kind; equal ones into the same."""

    kind: str
    wish: LogFilter | frozenset[bytes] | bool | None = None

    def __call__(self, event: Event) -> list[Any]:
        """The notifications, as JSON values."""
        return _EMIT[self.kind](event, self.wish)


def subscription(kind: Any, parameter: Any = None) -> Subscription:
    """What the arguments of `eth_subscribe` mean; raises RpcError for an unknown kind.

    `parameter` is a log filter, whether transactions come in full, or whose receipts are wanted; other kinds have none.
    """
    match kind:
        case "logs" | "pendingLogs":
            return Subscription(kind, _new_logs(parameter))
        case "newFlashblockTransactions" if isinstance(parameter, dict):
            return Subscription(kind, _new_logs(parameter))
        case "newPendingTransactions" | "newFlashblockTransactions":
            return Subscription(kind, _flag(parameter))
        case "transactionReceipts":
            return Subscription(kind, _hashes(parameter))
        case "newHeads" | "newFlashblocks" | "flashblockInvalidations" | "syncing":
            return Subscription(kind)
    raise RpcError(METHOD_NOT_FOUND, f'no "{kind}" subscription in eth namespace')


def _new_logs(parameter: Any) -> LogFilter:
    """The filter; equal ones come out equal, whatever names their open ends have."""
    wanted = parse_log_filter(parameter)
    wanted.check_range()
    first, last = (name if name.number is not None else LATEST for name in (wanted.from_block, wanted.to_block))
    return msgspec.structs.replace(wanted, from_block=first, to_block=last)


def _new_heads(event: Event, _: Any) -> list[Any]:
    """The header of every block that becomes `latest`, oldest first; an earlier one again when the chain goes back."""
    if not isinstance(event, HeadChanged):
        return []
    new = (event.returned_to,) if event.returned_to is not None else event.added
    return [header_json(block.header, time_ms=block_time_ms(block)) for block in new]


def _new_flashblocks(event: Event, _: Any) -> list[Any]:
    """The whole pending block with full transactions, after every flashblock."""
    return [block_json(event.snapshot, full=True)] if isinstance(event, FlashblockShown) else []


def _invalidations(event: Event, _: Any) -> list[Any]:
    """Every time something that was shown is not so any more."""
    if not isinstance(event, Withdrawn):
        return []
    gone = event.gone
    return [
        {
            "blockNumber": quantity(gone.number),
            "shownHash": data(gone.shown_hash),
            "sealedHash": None if gone.sealed_hash is None else data(gone.sealed_hash),
            "divergent": gone.divergent,
            "reorg": gone.reorg,
            "transactions": [data(tx_hash) for tx_hash in gone.lost],
        }
    ]


class FirstSeen:
    """Tells every transaction once, when it is accepted here or first seen in a flashblock; one table for everybody."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, None] = OrderedDict()

    def of(self, event: Event) -> TransactionsFirstSeen | None:
        """The new ones among those of the event, or None."""
        if isinstance(event, Withdrawn):
            for tx_hash in event.gone.lost:
                self._seen.pop(tx_hash, None)  # it may come again
            return None
        if isinstance(event, TransactionSent):
            candidates: Sequence[Transaction] = (event.transaction,)
        elif isinstance(event, FlashblockShown):
            candidates = event.snapshot.transactions[event.snapshot.first_new :]
        else:
            return None
        fresh = [tx for tx in candidates if tx.is_signed and tx.hash not in self._seen]
        for transaction in fresh:
            self._seen[transaction.hash] = None
        while len(self._seen) > ANNOUNCED_TRANSACTIONS_MAX:
            self._seen.popitem(last=False)
        return TransactionsFirstSeen(tuple(fresh)) if fresh else None


def _new_pending_transactions(event: Event, full: bool) -> list[Any]:
    """Every transaction once: its hash, or all of it."""
    if not isinstance(event, TransactionsFirstSeen):
        return []
    return [transaction_json(tx) if full else data(tx.hash) for tx in event.transactions]


def _logs(event: Event, wanted: LogFilter) -> list[Any]:
    """Logs of sealed blocks; those of a block that is not canonical any more come again, `removed`."""
    return _matching(event.logged, wanted) if isinstance(event, HeadChanged) else []


def _pending_logs(event: Event, wanted: LogFilter) -> list[Any]:
    """Logs of the newest flashblock only; those of lost transactions come again, `removed`."""
    return _matching(event.logged, wanted) if isinstance(event, FlashblockShown | Withdrawn) else []


def _matching(logged: Sequence[Logged], wanted: LogFilter) -> list[Any]:
    return [each.shown for each in logged if wanted.matches(each.log) and wanted.covers(each.number, each.block_hash)]


def _new_flashblock_transactions(event: Event, wish: LogFilter | bool) -> list[Any]:
    """Every transaction of the newest flashblock: its hash, or all of it with its receipt; or those whose logs match.

    A hash cannot say that it is gone; a lost transaction in full comes again with `removed: true`.
    """
    if isinstance(event, FlashblockShown):
        snapshot = event.snapshot
        if wish is False:
            return [data(transaction.hash) for transaction in snapshot.transactions[snapshot.first_new :]]
        return [shown for position, shown in event.executed if _has_logs(snapshot, position, wish)]
    if isinstance(event, Withdrawn) and wish is not False and event.shown is not None:
        found = {event.shown.find(tx_hash) for tx_hash in event.gone.lost}
        lost = [(place, shown) for place, shown in event.executed if place in found]
        return [shown | {"removed": True} for place, shown in lost if _has_logs(event.shown, place, wish)]
    return []


def _has_logs(snapshot: PendingSnapshot, position: int, wish: LogFilter | bool) -> bool:
    """Whether a transaction in full is wanted. All of its logs come with it, not only those that match."""
    return isinstance(wish, bool) or any(wish.matches(log) for log in snapshot.receipts[position].logs)


def _transaction_receipts(event: Event, wanted: frozenset[bytes]) -> list[Any]:
    """The receipts of each sealed block in one notification, or those of the wanted transactions, where it has any."""
    if not isinstance(event, HeadChanged):
        return []
    kept = {data(tx_hash) for tx_hash in wanted}
    blocks = [
        [receipt for receipt in receipts if not kept or receipt["transactionHash"] in kept]
        for receipts in event.receipts
    ]
    return [receipts for receipts in blocks if receipts]


def _hashes(parameter: Any) -> frozenset[bytes]:
    """The transactions of `{transactionHashes}`; none are all."""
    listed = to_object({} if parameter is None else parameter, "filter").get("transactionHashes") or []
    if not isinstance(listed, list):
        raise RpcError(INVALID_PARAMS, "transactionHashes: expected an array")
    if len(listed) > TRANSACTION_HASHES_MAX:
        text = "exceed max number of transaction hashes allowed per transactionReceipts subscription"
        raise RpcError(INVALID_PARAMS, text)
    return frozenset(to_bytes(each, 32, "transaction hash") for each in listed)


def _flag(parameter: Any) -> bool:
    if parameter is None or isinstance(parameter, bool):
        return bool(parameter)
    raise RpcError(INVALID_PARAMS, "expected true or false")


_EMIT: Mapping[str, Callable[[Event, Any], list[Any]]] = {
    "newHeads": _new_heads,
    "logs": _logs,
    "newPendingTransactions": _new_pending_transactions,
    "newFlashblocks": _new_flashblocks,
    "pendingLogs": _pending_logs,
    "newFlashblockTransactions": _new_flashblock_transactions,
    "transactionReceipts": _transaction_receipts,
    "flashblockInvalidations": _invalidations,
    "syncing": lambda event, _: [],  # a node that answers is following; /readyz tells how closely
}
