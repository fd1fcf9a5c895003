"""Record each stage of a flashblock as a span in its block's trace, in its transactions' traces, and as a duration."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from opentelemetry.trace import SpanKind

from flashblocks.tracing import names
from flashblocks.tracing.context import (
    TraceContext,
    flashblock_span,
    parse_frame_context,
    root_context,
    transaction_root,
)
from flashblocks.tracing.durations import StageDurations
from flashblocks.tracing.engine_calls import PayloadTraces
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.tracer import Tracer, component_tracer

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from flashblocks.wire.frames import FlashblockFrame

BLOCK_ONLY_STAGES = frozenset((names.PUBLISH, names.PENDING, names.APPLY))
"""Stages omitted from transaction traces.

PUBLISH is too short to see, PENDING is covered by PRECONFIRM, and APPLY runs in every group, mostly after the
transaction is preconfirmed.
"""

MESSAGING: dict[str, tuple[SpanKind, dict[str, Attribute]]] = {
    stage: (
        kind,
        {
            names.MESSAGING_SYSTEM: "flashblocks",
            names.MESSAGING_DESTINATION: "flashblocks",
            names.MESSAGING_OPERATION: operation,
            names.MESSAGING_OPERATION_TYPE: operation_type,
        },
    )
    for stage, kind, operation, operation_type in (
        (names.PUBLISH, SpanKind.PRODUCER, "publish", "send"),
        (names.FAN_OUT, SpanKind.PRODUCER, "fan-out", "send"),
        (names.PENDING, SpanKind.CONSUMER, "show", "process"),
        (names.PRECONFIRM, SpanKind.CONSUMER, "preconfirm", "process"),
    )
}
"""Span kind and attributes of the stages that produce to or consume from a stream (semantic conventions, messaging)."""


class StageRecorder:
    """One component's interface for recording spans and stage durations. Times are Unix seconds."""

    def __init__(self, tracer: Tracer, registry: CollectorRegistry | None = None) -> None:
        self.tracer = tracer
        self._payloads = PayloadTraces()
        self._durations = StageDurations()
        if registry is not None:
            registry.register(self._durations)

    def observe(self, stage: str, seconds: float, trace: TraceContext | None = None) -> None:
        """Add a duration to the stage histogram, with the trace as its exemplar if the trace is recorded."""
        is_recorded = trace is not None and trace.sampled and self.tracer.enabled
        self._durations.observe(stage, seconds, trace if is_recorded else None)

    def record_flashblock(
        self,
        context_text: str,
        stage: str,
        start: float,
        end: float,
        *,
        number: int,
        index: int,
        payload_id: bytes,
        error: str | None = None,
        kind: SpanKind = SpanKind.INTERNAL,
        extra: dict[str, Attribute] | None = None,
    ) -> None:
        """Record a stage of one flashblock in its block's trace and in the traces of its traced transactions.

        `context_text` is the frame's trace context. If it is empty, only the duration is recorded.
        """
        context = parse_frame_context(context_text)
        self.observe(stage, end - start, None if context is None else context.build)
        if context is None or not self.tracer.enabled:
            return
        attributes = flashblock_attributes(number, index, payload_id, error or "ok")
        if stage in MESSAGING:
            kind, messaging = MESSAGING[stage]
            attributes.update(messaging)
        if extra:
            attributes.update(extra)
        root = root_context(context.build)
        parent = root if context.build == root else flashblock_span(context.build)
        stage_span = self.tracer.record_stage(
            parent, stage, start, end, attributes, kind=kind, error=error, links=[context.build]
        )
        if stage in BLOCK_ONLY_STAGES:
            return
        for tx_hash in context.transactions:
            attributes = {**attributes, names.TX_HASH: "0x" + tx_hash.hex()}
            trace = transaction_root(tx_hash)
            self.tracer.record_span(trace, stage, start, end, attributes, kind=kind, error=error, links=[stage_span])

    def record_frame(
        self,
        frame: FlashblockFrame,
        stage: str,
        took_s: float,
        error: str | None = None,
        kind: SpanKind = SpanKind.INTERNAL,
        extra: dict[str, Attribute] | None = None,
        ended: float | None = None,
    ) -> None:
        """Record a stage of a frame's flashblock that took `took_s` and finished at `ended` (default: now)."""
        now = time.time() if ended is None else ended
        context = parse_frame_context(frame.traceparent)
        if context is not None and self.tracer.enabled:
            self._payloads.register(root_context(context.build), frame.payload_id, frame.block_hash)
        self.record_flashblock(
            frame.traceparent,
            stage,
            now - took_s,
            now,
            number=frame.number,
            index=frame.index,
            payload_id=frame.payload_id,
            error=error or None,
            kind=kind,
            extra=extra,
        )

    def record_call(
        self,
        traceparent: str,
        span: str,
        start: float,
        end: float,
        error: str | None = None,
        payload: bytes = b"",
        *,
        method: str = "",
        status: str = "",
    ) -> None:
        """Record a served JSON-RPC call in the caller's trace, or in the payload's trace if the caller sent none.

        `method` is the full method name if it differs from `span`. `status` is the error code of the response, if any.
        """
        context = parse_frame_context(traceparent)
        if not self.tracer.enabled:
            return
        attributes = jsonrpc_attributes(method or span)
        if status:
            attributes |= {names.RPC_STATUS: status, names.ERROR_TYPE: status}

        def record(root: TraceContext) -> None:
            self.tracer.record_stage(root, span, start, end, attributes, kind=SpanKind.SERVER, error=error)

        if context is not None:
            record(root_context(context.build))
        elif payload:
            self._payloads.when_known(payload, record)

    def close(self) -> None:
        """Flush the recorded spans and stop the tracer."""
        self.tracer.close()


def create_stage_recorder(
    component: str, name: str, data_dir: str, registry: CollectorRegistry | None = None
) -> StageRecorder:
    """Create a component's stage recorder, with a tracer configured from its settings and the environment."""
    return StageRecorder(component_tracer(component, name, data_dir), registry)


def jsonrpc_attributes(method: str) -> dict[str, Attribute]:
    """Return the span attributes of a JSON-RPC call (semantic conventions, JSON-RPC)."""
    return {names.RPC_SYSTEM: "jsonrpc", names.RPC_METHOD: method, names.JSONRPC_VERSION: "2.0"}


def flashblock_attributes(number: int, index: int, payload_id: bytes, outcome: str) -> dict[str, Attribute]:
    """Return the attributes common to all spans of a flashblock."""
    return {
        names.BLOCK_NUMBER: number,
        names.FLASHBLOCK_INDEX: index,
        names.PAYLOAD_ID: "0x" + payload_id.hex(),
        names.OUTCOME: outcome,
    }
