"""Record each stage of a flashblock as a span in its block's trace, in its transactions' traces, and as a duration."""

from __future__ import annotations

import time
from bisect import bisect_left
from functools import cache
from math import isfinite
from typing import TYPE_CHECKING

from opentelemetry.trace import SpanKind
from prometheus_client import CollectorRegistry, Counter, Histogram

from flashblocks.tracing import names
from flashblocks.tracing.context import (
    TraceContext,
    flashblock_span,
    parse_frame_context,
    root_context,
    stage_span,
    transaction_root,
)
from flashblocks.tracing.engine_calls import PayloadTraces
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.tracer import Tracer, component_tracer

if TYPE_CHECKING:
    from flashblocks.wire.frames import FlashblockFrame

METRIC = "flashblocks_stage_seconds"
BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4)

BLOCK_ONLY_STAGES = frozenset((names.PUBLISH, names.PENDING, names.APPLY))
"""Stages omitted from transaction traces.

PUBLISH is too short to see, PENDING is covered by PRECONFIRM, and APPLY runs in every group, mostly after the
transaction is preconfirmed.
"""

PARENT_STAGES = {
    names.VALIDATE: names.INCLUDE,
    names.APPLY: names.VALIDATE,
    names.COMMIT: names.VALIDATE,
    names.PUBLISH: names.COMMIT,
    names.FAN_OUT: names.COMMIT,
    names.PENDING: names.FAN_OUT,
}
"""Each stage is a child of the one that feeds it, from which Jaeger draws the system's architecture.

In a block's trace, the flashblock's own span stands for INCLUDE.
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
        durations = Histogram(
            METRIC,
            "Duration of each stage from transaction submission to preconfirmation",
            ["stage"],
            buckets=BUCKETS_S,
            registry=registry,
        )
        self._histogram_of = cache(durations.labels)  # `labels` takes as long as an observation
        self._exemplar_seconds: dict[tuple[str, int], int] = {}  # by stage and bucket
        self.untraced = Counter(
            "flashblocks_untraced_transactions",
            "Transactions that sampling left without a trace, by kind",
            ["kind"],
            registry=registry,
        )

    def observe(self, stage: str, seconds: float, trace: TraceContext | None = None) -> None:
        """Add a duration to the stage histogram, with the trace as its exemplar if the trace is recorded.

        A bucket keeps one exemplar, and validating it costs more than the observation, so it gets one a second.
        A negative duration, caused by clock skew, counts as zero.
        """
        if not isfinite(seconds):
            return
        exemplar = None
        if trace is not None and trace.sampled and self.tracer.enabled:
            bucket = stage, bisect_left(BUCKETS_S, seconds)
            if self._exemplar_seconds.get(bucket) != (second := int(time.monotonic())):
                self._exemplar_seconds[bucket] = second
                exemplar = {"trace_id": f"{trace.trace_id:032x}"}
        self._histogram_of(stage).observe(seconds if seconds > 0 else 0.0, exemplar)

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
        is_parent: bool = True,
    ) -> None:
        """Record a stage of one flashblock in its block's trace and in the traces of its traced transactions.

        `context_text` is the frame's trace context. If it is empty, only the duration is recorded. If several
        instances run the stage, only one `is_parent` of the next.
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
        build = context.build
        is_parent = is_parent and error is None and stage in PARENT_STAGES.values()
        parent_stage = PARENT_STAGES.get(stage, names.INCLUDE)
        if build == root_context(build):  # the sender named only the trace
            parent, is_parent = build, False
        else:
            parent = flashblock_span(build) if parent_stage == names.INCLUDE else stage_span(build, parent_stage)
        own = stage_span(build, stage) if is_parent else None
        recorded = self.tracer.record_stage(
            parent, stage, start, end, attributes, kind=kind, error=error, links=[build], span_context=own
        )
        if stage in BLOCK_ONLY_STAGES:
            return
        # A parent has the same span id in both traces. Jaeger's UI takes a link to that id for the span's own ancestor
        # if the real parent is missing, as after a builder's failure, and then never finishes rendering.
        link = build if is_parent else recorded
        for tx_hash in context.transactions:
            attributes = {**attributes, names.TX_HASH: "0x" + tx_hash.hex()}
            trace = transaction_root(tx_hash)
            parent = stage_span(trace, parent_stage, build)
            own = stage_span(trace, stage, build) if is_parent else None
            hop = self.tracer.record_span(
                parent, stage, start, end, attributes, kind=kind, error=error, links=[link], span_context=own
            )
            if stage == names.FAN_OUT:
                self.tracer.record_group(hop, start, end)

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
        span_context: TraceContext | None = None,
        *,
        method: str = "",
        status: str = "",
    ) -> None:
        """Record a served JSON-RPC call in the caller's trace, or in the payload's trace if the caller sent none.

        `method` is the full method name if it differs from `span`. `status` is the error code of the response, if any.
        `span_context` is the context that was passed on to the calls which this one made.
        """
        context = parse_frame_context(traceparent)
        if not self.tracer.enabled:
            return
        attributes = jsonrpc_attributes(method or span)
        if status:
            attributes |= {names.RPC_STATUS: status, names.ERROR_TYPE: status}

        def record(parent: TraceContext) -> None:
            self.tracer.record_stage(
                parent, span, start, end, attributes, kind=SpanKind.SERVER, error=error, span_context=span_context
            )

        if context is not None:
            record(context.build)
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
