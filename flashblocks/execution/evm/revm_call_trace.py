"""Decode the call trace that revm records (`engine/src/calls.rs`) and replay it to a calls-only tracer."""

from struct import Struct
from typing import TYPE_CHECKING

from flashblocks.execution.evm import opcodes as op

if TYPE_CHECKING:
    from flashblocks.execution.evm.traced_frame import Tracer

ENTER, LEAVE, LOG = range(3)

_ENTER_RECORD = Struct("<B20s20sQ32sI")
_LEAVE_RECORD = Struct("<BQI")
_LOG_RECORD = Struct("<20sB")


def replay_call_trace(trace: bytes, tracer: "Tracer") -> None:
    """Invoke the tracer's hooks for each event in `trace`, as the interpreter's frames would."""
    from eth.exceptions import Revert

    at = 0
    end = len(trace)
    while at < end:
        event = trace[at]
        at += 1
        if event == ENTER:
            kind, sender, to, gas, value, size = _ENTER_RECORD.unpack_from(trace, at)
            at += _ENTER_RECORD.size + size
            wei = None if kind == op.STATICCALL else int.from_bytes(value, "big")
            tracer.on_enter(kind, sender, to, trace[at - size : at], gas, wei)
        elif event == LEAVE:
            reverted, gas_used, size = _LEAVE_RECORD.unpack_from(trace, at)
            at += _LEAVE_RECORD.size + size
            output = trace[at - size : at]
            tracer.on_exit(gas_used, output, Revert(output) if reverted else None)
        else:
            address, count = _LOG_RECORD.unpack_from(trace, at)
            topics_at = at + _LOG_RECORD.size
            at = topics_at + 32 * count
            topics = tuple([int.from_bytes(trace[offset : offset + 32], "big") for offset in range(topics_at, at, 32)])
            size = int.from_bytes(trace[at : at + 4], "little")
            at += 4 + size
            tracer.on_log(address, topics, trace[at - size : at])
