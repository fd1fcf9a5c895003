"""The span of an injected fault.

The injector sends it to a component of the cluster, whose tracer records it. It therefore goes wherever the cluster's
spans go, and the injector's own OTEL_* variables do not matter.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.events import Event, Kind, record_event
from flashblocks.wire.hexadecimal import WireError

if TYPE_CHECKING:
    from flashblocks.tracing.tracer import Tracer

RECORD_FAULT_METHOD = "flashblocks_recordFault"
EXPORT_S_MAX = 0.5
TEXT_CHARACTERS_MAX = 1000
UNIX_S_MAX = 2**32

OK = "ok"
ABANDONED = "abandoned"
FAILED = "failed"

_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARACTERS_MAX)]
_Time = Annotated[float, msgspec.Meta(ge=0, le=UNIX_S_MAX)]


class FaultRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that has ended. The injector chooses the trace id, so that a repeated call adds no second trace."""

    trace_id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    kind: _Text
    target: _Text
    start: _Time
    end: _Time
    outcome: _Text


class FaultTrace:
    """Records the faults that injectors report to one component."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    async def record(self, fault: Any = None) -> None:
        """flashblocks_recordFault: respond once the span is exported, because the next fault may kill this process.

        A call without a fault only shows that this component records them.
        """
        try:
            record = msgspec.convert(fault, FaultRecord | None)
        except msgspec.ValidationError as error:
            raise WireError(f"fault: {error}") from None
        if record is None or not self._tracer.samples_any:
            return
        trace_id = int(record.trace_id, 16)
        root = TraceContext(trace_id, trace_id >> 64)
        name = f"{names.FAULT} {record.kind}"
        attributes = {
            names.STAGE: names.FAULT,
            names.FAULT_KIND: record.kind,
            names.FAULT_TARGET: record.target,
            names.OUTCOME: record.outcome,
        }
        failure = FAILED if record.outcome == FAILED else None
        self._tracer.record_root(root, name, record.start, record.end, attributes, error=failure)
        detail = record.kind if record.outcome == OK else f"{record.kind}, {record.outcome}"
        record_event(self._tracer, Event(Kind.FAULT, record.target, record.start, record.end, detail), root)
        await asyncio.to_thread(self._tracer.flush, EXPORT_S_MAX)
