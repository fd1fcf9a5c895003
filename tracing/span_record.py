"""A span as it waits for its export, and how it reaches an exporter.

The SDK's own span, with its contexts and links, takes longer to make than all else that is done for it. So the SDK's
batch processor queues plain records. Its thread makes spans of them for a collector; a file is written without.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Protocol

import msgspec
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags

from flashblocks.tracing.context import TraceContext

SAMPLED = TraceFlags(TraceFlags.SAMPLED)
UNSET = Status(StatusCode.UNSET)
SCOPE = InstrumentationScope("flashblocks")

Attribute = str | bool | int | float


class SpanRecord(msgspec.Struct, frozen=True, gc=False):
    """A span that is over; times in nanoseconds since 1970."""

    parent: TraceContext | None
    ids: TraceContext
    name: str
    start_ns: int
    end_ns: int
    attributes: Mapping[str, Attribute]
    kind: SpanKind
    error: str | None
    links: Sequence[TraceContext]

    context: ClassVar[SpanContext] = SpanContext(1, 1, is_remote=False, trace_flags=SAMPLED)
    """All that the batch processor asks of a span is whether it is sampled."""


class RecordExporter(Protocol):
    """Takes records as they are."""

    def export(self, resource: Resource, spans: Sequence[SpanRecord]) -> SpanExportResult:
        """One batch of one process."""


Exporter = RecordExporter | SpanExporter


class ExporterAdapter(SpanExporter):
    """Stands between the batch processor and an exporter of either kind."""

    def __init__(self, resource: Resource, exporter: Exporter) -> None:
        self._resource, self._exporter = resource, exporter

    def export(self, spans: Sequence[Any]) -> SpanExportResult:
        """Pass a batch of records on."""
        if isinstance(self._exporter, SpanExporter):
            return self._exporter.export([self._to_readable_span(span) for span in spans])
        return self._exporter.export(self._resource, spans)

    def shutdown(self) -> None:
        """End a collector's connection, and its retries."""
        if isinstance(self._exporter, SpanExporter):
            self._exporter.shutdown()

    def _to_readable_span(self, span: SpanRecord) -> ReadableSpan:
        return ReadableSpan(
            span.name,
            context=SpanContext(span.ids.trace_id, span.ids.span_id, is_remote=False, trace_flags=SAMPLED),
            parent=None if span.parent is None else _remote_context(span.parent),
            resource=self._resource,
            attributes=span.attributes,
            links=[Link(_remote_context(link)) for link in span.links],
            kind=span.kind,
            status=UNSET if span.error is None else Status(StatusCode.ERROR, span.error),
            start_time=span.start_ns,
            end_time=span.end_ns,
            instrumentation_scope=SCOPE,
        )


def _remote_context(root: TraceContext) -> SpanContext:
    return SpanContext(root.trace_id, root.span_id, is_remote=True, trace_flags=SAMPLED)
