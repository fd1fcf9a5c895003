"""Parity-style call traces, as `trace_transaction` returns them: a flat list with a traceAddress for each call."""

from typing import Any

from flashblocks.execution.evm.rejected_code import CODE_STORAGE_ERROR
from flashblocks.execution.rpc.tracers.call_tree import CallTracer

TRACE_ADDRESS_ITEM_BYTES = 8  # memory per element of a traceAddress

_PRECOMPILES = {*range(1, 0x12), 0x100}
_ERRORS = {"execution reverted": "Reverted", "out of gas": "Out of gas", CODE_STORAGE_ERROR: "Out of gas"}


class FlatCallTracer(CallTracer):
    """A call tracer with Parity's flat output, which by convention omits calls to precompiles."""

    def result(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """Return the calls in depth-first order, parents before their children."""
        flat = []
        stack: list[tuple[dict[str, Any], list[int]]] = [(self._top_call, [])]
        while stack:
            call, trace_address = stack.pop()
            self._budget.consume(TRACE_ADDRESS_ITEM_BYTES * len(trace_address))
            children = [each for each in call.get("calls", ()) if int(each.get("to", "0x0"), 16) not in _PRECOMPILES]
            flat.append({**_to_parity_trace(call), "subtraces": len(children), "traceAddress": trace_address})
            stack += reversed([(each, [*trace_address, position]) for position, each in enumerate(children)])
        return flat


def _to_parity_trace(call: dict[str, Any]) -> dict[str, Any]:
    kind = call["type"]
    value = call.get("value", "0x0")
    if kind == "SELFDESTRUCT":
        action = {"address": call["from"], "balance": value, "refundAddress": call["to"]}
        return {"type": "suicide", "action": action, "result": None}
    action = {"from": call["from"], "gas": call["gas"], "value": value}
    output = call.get("output", "0x")
    if kind.startswith("CREATE"):
        action |= {"init": call["input"], "creationMethod": kind.lower()}
        trace = {"type": "create", "action": action}
        result = {"address": call.get("to"), "code": output, "gasUsed": call["gasUsed"]}
    else:
        action |= {"to": call["to"], "input": call["input"], "callType": kind.lower()}
        trace = {"type": "call", "action": action}
        result = {"gasUsed": call["gasUsed"], "output": output}
    error = call.get("error")
    if error is None:
        return {**trace, "result": result}
    return {**trace, "error": _ERRORS.get(error, error), "result": result if trace["type"] == "call" else None}
