"""A lightweight record of a finished span, and the adapter that passes such records to an exporter.

Creating an SDK span, with its contexts and links, costs more than everything else done for a span. So the tracer
queues plain records. The queue's thread converts them to SDK spans for a collector; the file exporter uses them
directly.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import Link, SpanContext, SpanKind, Status, StatusCode, TraceFlags

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext

SAMPLED = TraceFlags(TraceFlags.SAMPLED)
UNSET = Status(StatusCode.UNSET)
SCOPE = InstrumentationScope("flashblocks")

Attribute = str | bool | int | float


class SpanRecord(msgspec.Struct, frozen=True, gc=False):
    """A finished span that is waiting for export. Times are Unix nanoseconds."""

    parent: TraceContext | None
    ids: TraceContext
    name: str
    start_ns: int
    end_ns: int
    attributes: Mapping[str, Attribute]
    kind: SpanKind
    error: str | None
    links: Sequence[TraceContext]


class RecordExporter(Protocol):
    """An exporter that accepts `SpanRecord` objects without conversion."""

    def export(self, resource: Resource, spans: Sequence[SpanRecord]) -> SpanExportResult:
        """Export one batch of spans from one process."""


Exporter = RecordExporter | SpanExporter


class ExporterAdapter:
    """Passes records to either an SDK exporter or a `RecordExporter`."""

    def __init__(self, resource: Resource, exporter: Exporter) -> None:
        self._resource = resource
        self._event_resource = resource.merge(Resource({"service.name": names.EVENTS}))
        self._exporter = exporter

    def export(self, spans: Sequence[SpanRecord]) -> None:
        """Export a batch, converted to SDK spans if the exporter requires it. Raises OSError if that fails."""
        if events := [span for span in spans if names.EVENT_KIND in span.attributes]:
            self._export(self._event_resource, events)
            spans = [span for span in spans if names.EVENT_KIND not in span.attributes]
        if spans:
            self._export(self._resource, spans)

    def _export(self, resource: Resource, spans: Sequence[SpanRecord]) -> None:
        if isinstance(self._exporter, SpanExporter):
            result = self._exporter.export([self._to_readable_span(resource, span) for span in spans])
        else:
            result = self._exporter.export(resource, spans)
        if result is SpanExportResult.FAILURE:
            raise OSError("the spans were not exported")

    def shutdown(self) -> None:
        """Close the connection to the collector and stop its retries."""
        if isinstance(self._exporter, SpanExporter):
            self._exporter.shutdown()

    def _to_readable_span(self, resource: Resource, span: SpanRecord) -> ReadableSpan:
        return ReadableSpan(
            span.name,
            context=SpanContext(span.ids.trace_id, span.ids.span_id, is_remote=False, trace_flags=SAMPLED),
            parent=None if span.parent is None else _remote_context(span.parent),
            resource=resource,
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
