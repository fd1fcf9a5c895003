"""geth's callTracer: the tree of calls, creations and self-destructs, optionally with their logs."""

from typing import Any

import orjson
from eth.exceptions import VMError

from flashblocks.execution.errors import geth_error_text
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.traced_frame import TRACE_LOGS, TRACE_SUBCALLS, TRACE_TOP_CALL, Tracer
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.reverts import revert_reason
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.block_state import BlockState
from flashblocks.wire.hexadecimal import data, quantity

CALL_SIZE_BYTES = 650  # memory per call, excluding input and output; its JSON is half as large

_KINDS = {
    op.CALL: "CALL",
    op.CALLCODE: "CALLCODE",
    op.DELEGATECALL: "DELEGATECALL",
    op.STATICCALL: "STATICCALL",
    op.CREATE: "CREATE",
    op.CREATE2: "CREATE2",
    op.SELFDESTRUCT: "SELFDESTRUCT",
}


class CallTracer(Tracer):
    """A tracer that builds the call tree. `first_log_index` is the number of logs emitted earlier in the block."""

    def __init__(
        self, budget: TraceSizeBudget, *, only_top_call: bool = False, with_log: bool = False, first_log_index: int = 0
    ) -> None:
        self.revm_details = TRACE_TOP_CALL | (0 if only_top_call else TRACE_SUBCALLS) | (TRACE_LOGS if with_log else 0)
        self._budget = budget
        self._only_top_call = only_top_call
        self._with_log = with_log
        self._log_index = first_log_index
        self._call_stack: list[dict[str, Any]] = []
        self._logs_before: list[int] = []
        self._depth = 0
        self._top_call: dict[str, Any] = {}

    def on_tx_start(self, state: BlockState, tx: Transaction) -> None:
        """Create a default top-level call, which is the result if execution enters no frame, as in a transfer."""
        self._tx = tx
        kind, to = (op.CREATE, b"") if tx.to is None else (op.CALL, tx.to)
        self._top_call = self._new_call(kind, tx.sender, to, tx.data, tx.gas_limit, tx.value)

    def on_enter(self, kind: int, sender: bytes, to: bytes, data: bytes, gas: int, value: int | None) -> None:
        """Push a new call onto the call stack."""
        self._depth += 1
        if self._depth == 1:
            self._top_call = self._new_call(kind, sender, to, data, self._tx.gas_limit, value)
            self._call_stack.append(self._top_call)
        elif not self._only_top_call:
            self._call_stack.append(self._new_call(kind, sender, to, data, gas, value))
        self._logs_before.append(self._log_index)

    def _new_call(
        self, kind: int, sender: bytes, to: bytes, calldata: bytes, gas: int, value: int | None
    ) -> dict[str, Any]:
        self._budget.consume(CALL_SIZE_BYTES + 2 * len(calldata))
        call = {
            "type": _KINDS[kind],
            "from": data(sender),
            "gas": quantity(gas),
            "gasUsed": "0x0",
            "to": data(to),
            "input": data(calldata),
        }
        return call if value is None else {**call, "value": quantity(value)}

    def on_exit(self, gas_used: int, output: bytes, error: VMError | None) -> None:
        """Pop the current call. If it failed, discard its logs and those of its descendants."""
        self._depth -= 1
        before = self._logs_before.pop()
        if error is not None:
            self._log_index = before
        if self._depth and self._only_top_call:
            return
        call = self._call_stack.pop()
        call["gasUsed"] = quantity(gas_used)
        self._record_outcome(call, output, error)
        if self._call_stack:
            self._call_stack[-1].setdefault("calls", []).append(call)

    def _record_outcome(self, call: dict[str, Any], output: bytes, error: VMError | None) -> None:
        if output:
            self._budget.consume(2 * len(output))
            call["output"] = data(output)
        if error is None:
            return
        call["error"] = geth_error_text(error)
        if call["type"] in ("CREATE", "CREATE2"):
            del call["to"]
        reason = revert_reason(output)
        if reason is not None:
            call["revertReason"] = reason
        _clear_logs(call)

    def on_log(self, address: bytes, topics: tuple[int, ...], data_: bytes) -> None:
        """Attach a log to the current call, with the number of sub-calls that preceded it."""
        index = self._log_index
        self._log_index = self._log_index + 1
        if not self._with_log or (self._only_top_call and self._depth > 1):
            return
        self._budget.consume(CALL_SIZE_BYTES + 2 * len(data_))
        call = self._call_stack[-1]
        call.setdefault("logs", []).append(
            {
                "address": data(address),
                "topics": [f"0x{topic:064x}" for topic in topics],
                "data": data(data_),
                "index": quantity(index),
                "position": quantity(len(call.get("calls", ()))),
            }
        )

    def on_subcall_logs(self, count: int) -> None:
        """Skip the indexes of these logs."""
        self._log_index += count

    def on_tx_end(self, gas_used: int, success: bool) -> None:
        """Report the whole transaction's gas as that of the top-level call."""
        self._top_call["gasUsed"] = quantity(gas_used)
        if not success and "error" not in self._top_call:  # the transaction failed before any code ran
            self._top_call["error"] = (
                "failed deposit transaction" if self._tx.is_deposit else "contract address collision"
            )

    def result(self) -> orjson.Fragment:
        """Return the top-level call as encoded JSON."""
        encoded = _encode_call_tree(self._top_call)
        self._budget.settle(len(encoded))
        return orjson.Fragment(encoded)


def _encode_call_tree(top: dict[str, Any]) -> bytes:
    """Encode the call tree as JSON without recursion; a depth of 1024 exceeds the limits of JSON encoders."""
    written: list[bytes] = []
    stack: list[dict[str, Any] | bytes] = [top]
    while stack:
        node = stack.pop()
        if isinstance(node, bytes):
            written.append(node)
            continue
        children = node.pop("calls", ())
        call = orjson.dumps(node)
        if children:
            call = call[:-1] + b',"calls":['
            stack.append(b"]}")
            for position in range(len(children) - 1, -1, -1):
                stack += [children[position], b","] if position else [children[position]]
        written.append(call)
    return b"".join(written)


def _clear_logs(call: dict[str, Any]) -> None:
    """Remove the logs of a failed call and its descendants, skipping failed subtrees, which are already cleared."""
    stack = [call]
    while stack:
        node = stack.pop()
        node.pop("logs", None)
        stack += [child for child in node.get("calls", ()) if "error" not in child]
