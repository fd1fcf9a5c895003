"""Faults in the JSON-RPC calls of one client. Each call passes `before`, then the node, then `after`."""

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from flashblocks.network_faults.selection import Draws, Selection
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

STALE_STATE: Final = "stale-state"
LAGGING_NODE: Final = "lagging-node"
VANISHING_RECEIPT: Final = "vanishing-receipt"
CHANGED_RECEIPT: Final = "changed-receipt"
FROZEN_PENDING: Final = "frozen-pending"
STALLED_SAFE: Final = "stalled-safe"
RATE_LIMIT: Final = "rate-limit"
UNAVAILABLE: Final = "unavailable"
LOST_RESPONSE: Final = "lost-response"
DROPPED_SEND: Final = "dropped-send"
RPC_FAULTS: Final = (
    STALE_STATE,
    LAGGING_NODE,
    VANISHING_RECEIPT,
    CHANGED_RECEIPT,
    FROZEN_PENDING,
    STALLED_SAFE,
    RATE_LIMIT,
    UNAVAILABLE,
    LOST_RESPONSE,
    DROPPED_SEND,
)

PROXYD_ERRORS: Final = {
    RATE_LIMIT: (429, -32016, "over rate limit"),
    UNAVAILABLE: (503, -32011, "no backend is currently healthy to serve traffic"),
    LOST_RESPONSE: (504, -32015, "gateway timeout"),
}
"""The HTTP status, code and message with which proxyd, the OP Stack's load balancer, reports each failure."""

LAG_BLOCKS: Final = 2
FROZEN_S: Final = 10.0
STALLED_S: Final = 30.0  # the safe head moves with every L1 block, which takes 12 s
EXTRA_GAS: Final = 2_100  # one cold storage read
TRANSACTIONS_MAX: Final = 1_024
RESTART_AFTER_CALLS: Final = 3
SYNC_TIMED_OUT: Final = 4
ZERO_HASH: Final = data(bytes(32))

SEND: Final = "eth_sendRawTransaction"
SEND_SYNC: Final = "eth_sendRawTransactionSync"
RECEIPT: Final = "eth_getTransactionReceipt"
BLOCK_NUMBER: Final = "eth_blockNumber"
BLOCK_BY_NUMBER: Final = "eth_getBlockByNumber"
LOGS: Final = "eth_getLogs"
STATE_READS: Final = {
    **dict.fromkeys(("eth_call", "eth_estimateGas", "eth_createAccessList", "eth_simulateV1"), 1),
    **dict.fromkeys(("eth_getBalance", "eth_getCode", "eth_getTransactionCount"), 1),
    **dict.fromkeys(("eth_getStorageAt", "eth_getProof"), 2),
}
BLOCK_READS: Final = dict.fromkeys(
    (BLOCK_BY_NUMBER, "eth_getHeaderByNumber", "eth_getBlockReceipts", "eth_getBlockTransactionCountByNumber"), 0
)
"""Like `STATE_READS`: the position of the block parameter, by method."""


class Heights(NamedTuple):
    """The numbers of the node's blocks when a call arrives. `safe` and `finalized` are None while unset."""

    earliest: int
    latest: int
    safe: int | None
    finalized: int | None

    def behind(self, number: int) -> int:
        """Return this block number, or the nearest one that the node has."""
        return max(self.earliest, min(self.latest, number))


@dataclass(slots=True)
class Call:
    """One call. The faults rewrite it, and add their names to `faults` if they had an effect."""

    method: str
    params: list[Any]
    heights: Heights
    faults: list[str] = field(default_factory=list)
    result: Any = None
    """Set by `before` if the node is not to be called."""
    is_lagging: bool = False

    def failure(self, fault: str) -> RpcError:
        """Record a fault that proxyd reports, and return its error."""
        self.faults.append(fault)
        return RpcError(*PROXYD_ERRORS[fault][1:])


@dataclass(slots=True)
class _Preconfirmation:
    """The faults that were drawn for a transaction when its first receipt was returned."""

    is_changed: bool
    vanishes: bool
    has_vanished: bool = False


class RpcFaults:
    """The state of one client's faults, of a bounded size."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._first_id: int | None = None
        self._last_id = 0
        self._restart()

    def _restart(self) -> None:
        self._draws = Draws(self._selection)
        self._receipts = BoundedDict[str, _Preconfirmation](TRANSACTIONS_MAX)
        self._dropped = BoundedDict[bytes, None](TRANSACTIONS_MAX)
        self._pinned: dict[str, tuple[float, Heights]] = {}  # by fault: when its period began, and the heights then
        self._receipt_number = 0
        self._announced: int | None = None  # the last height that the client was told, unless that one lagged
        self._has_served = False

    def on_request_id(self, identifier: object) -> None:
        """Start again if the ids do: over HTTP, that is the only sign that a program has been run again.

        A short step back after nothing but refusals is taken for a retry, which must not meet the same refusals again.
        """
        if not isinstance(identifier, int):
            return
        first, last = self._first_id, self._last_id
        if first is None:
            self._first_id = identifier
        elif identifier < first or (
            first == identifier < last and (self._has_served or last - first >= RESTART_AFTER_CALLS)
        ):
            self._restart()
            self._first_id = identifier
        self._last_id = identifier

    def before(self, call: Call, now: float) -> None:
        """Rewrite a call, or give it a result. Raises RpcError to refuse it."""
        for fault in (RATE_LIMIT, UNAVAILABLE):
            if self._draws.occurs(fault):
                raise call.failure(fault)
        self._has_served = True
        if call.method in (SEND, SEND_SYNC):
            self._drop_send(call)
            return
        if call.method in (BLOCK_NUMBER, "eth_getBlockByHash", LOGS, *BLOCK_READS):
            call.is_lagging = self._draws.occurs(LAGGING_NODE)
        position = STATE_READS.get(call.method, BLOCK_READS.get(call.method))
        if call.method == BLOCK_NUMBER:
            number = self._announce_height(call)
            call.result = None if number is None else quantity(number)
        elif position is not None and position < len(call.params):
            call.params = [*call.params]
            call.params[position] = self._replace_tag(call, call.params[position], now)
        elif call.method == LOGS and call.params and isinstance(criteria := call.params[0], dict):
            ends = {end: self._replace_tag(call, criteria[end], now) for end in ("toBlock",) if end in criteria}
            call.params = [criteria | ends, *call.params[1:]]

    def after(self, call: Call, result: Any) -> Any:
        """Return what the client gets in place of the node's result. Raises RpcError if that is an error."""
        if call.method in (SEND, SEND_SYNC) and self._draws.occurs(LOST_RESPONSE):
            raise call.failure(LOST_RESPONSE)
        if call.method in (RECEIPT, SEND_SYNC) and result is not None:
            return self._alter_receipt(call, result)
        return _as_lagging_node(call, result) if call.is_lagging and result else result

    def _drop_send(self, call: Call) -> None:
        """Swallow a transaction. If the client sends it again, it gets through."""
        if len(call.params) < 1 or (tx_hash := keccak256(to_bytes(call.params[0]))) in self._dropped:
            return
        if self._draws.occurs(DROPPED_SEND):
            self._dropped[tx_hash] = None
            call.faults.append(DROPPED_SEND)
            call.result = data(tx_hash)
            if call.method == SEND_SYNC:
                text = "The transaction was added to the mempool but wasn't processed in time."
                raise RpcError(SYNC_TIMED_OUT, text, call.result)

    def _replace_tag(self, call: Call, tag: Any, now: float) -> Any:
        """Return the number of an older block for a tag that a fault applies to, and otherwise the tag."""
        number = None
        if tag == "latest" and call.method == BLOCK_BY_NUMBER:
            number = self._announce_height(call)
        elif tag in ("safe", "finalized") and getattr(call.heights, tag) is not None:
            if (pinned := self._pinned_heights(call, STALLED_SAFE, now, STALLED_S)) is not None:
                number = getattr(pinned, tag) or 0
        elif tag == "pending":
            if (pinned := self._pinned_heights(call, FROZEN_PENDING, now, FROZEN_S)) is not None:
                number = pinned.latest
            elif call.method in STATE_READS and self._draws.occurs(STALE_STATE):
                call.faults.append(STALE_STATE)
                is_recent = call.heights.latest <= self._receipt_number
                number = self._receipt_number - 1 if is_recent else call.heights.latest
        return tag if number is None else quantity(call.heights.behind(number))

    def _pinned_heights(self, call: Call, fault: str, now: float, period_s: float) -> Heights | None:
        began_at = self._draws.lasting_since(fault, now, period_s)
        if began_at is None:
            return None
        if fault not in self._pinned or self._pinned[fault][0] != began_at:
            self._pinned[fault] = began_at, call.heights
        call.faults.append(fault)
        return self._pinned[fault][1]

    def _announce_height(self, call: Call) -> int | None:
        """Return a height below the last one, or None for the true one. To go back, it must first go on."""
        announced, is_lagging = self._announced, call.is_lagging
        call.is_lagging = False
        if announced is None or not is_lagging:
            self._announced = call.heights.latest
            return None
        self._announced = None
        call.faults.append(LAGGING_NODE)
        return call.heights.behind(announced - 1)

    def _alter_receipt(self, call: Call, receipt: dict[str, Any]) -> dict[str, Any] | None:
        number = to_int(receipt["blockNumber"])
        self._receipt_number = max(self._receipt_number, number)
        known = self._receipts.get(receipt["transactionHash"])
        is_first = known is None
        if known is None:
            if number < call.heights.latest:
                return receipt
            known = _Preconfirmation(self._draws.occurs(CHANGED_RECEIPT), self._draws.occurs(VANISHING_RECEIPT))
            self._receipts[receipt["transactionHash"]] = known
        elif (
            known.vanishes and call.method == RECEIPT and (receipt["blockHash"] == ZERO_HASH or not known.has_vanished)
        ):
            known.has_vanished = True
            call.faults.append(VANISHING_RECEIPT)
            return None
        if is_first and (known.is_changed or known.vanishes):  # the block may just have been sealed
            receipt = {
                **receipt,
                "blockHash": ZERO_HASH,
                "logs": [{**each, "blockHash": ZERO_HASH} for each in receipt["logs"]],
            }
        if known.is_changed and receipt["blockHash"] == ZERO_HASH:
            call.faults.append(CHANGED_RECEIPT)
            gas = {name: quantity(to_int(receipt[name]) + EXTRA_GAS) for name in ("gasUsed", "cumulativeGasUsed")}
            return {**receipt, **gas, "logs": receipt["logs"][:-1]}
        return receipt


def _as_lagging_node(call: Call, result: Any) -> Any:
    """Return a result without what the newest blocks contain."""
    known = call.heights.behind(call.heights.latest - LAG_BLOCKS)
    kept: Any
    if isinstance(result, dict):
        kept = result if to_int(result["number"]) <= known else None
    elif isinstance(result, list):
        kept = [each for each in result if to_int(each["blockNumber"]) <= known]
        if call.method != LOGS and kept != result:
            kept = None
    else:
        return result
    if kept == result or call.params[0] == "pending":
        return result
    call.faults.append(LAGGING_NODE)
    if call.method == LOGS and isinstance(call.params[0], dict) and call.params[0].get("blockHash"):
        raise RpcError(SERVER_ERROR, "unknown block")
    return kept
