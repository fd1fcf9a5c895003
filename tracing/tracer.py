"""A component's tracer. Spans are recorded once finished and exported in batches, without blocking the data path.

Spans go to a rotating OTLP JSON file under the data directory, and to a collector if one is configured.
`tracing/exporter_config.py` describes the OTEL_* variables.
"""

import importlib
import os
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import getrandbits

from opentelemetry.sdk.resources import Resource
from opentelemetry.trace import (
    SpanKind,
)

from flashblocks._version import package_version
from flashblocks.tracing import exporter_config, names
from flashblocks.tracing.context import SLOW_S, TraceContext, run_name
from flashblocks.tracing.otlp_json import FileExporter
from flashblocks.tracing.sink_queue import Sink, SinkQueue
from flashblocks.tracing.span_record import Attribute, Exporter, ExporterAdapter, SpanRecord
from flashblocks.tracing.unusable_variables import ignoring_unusable_variables

CLOSE_S_MAX = 1.0


class Tracer:
    """Records the finished spans of one component. Each call takes a few microseconds and is thread-safe.

    A span is created only after it has finished. The SDK's usual path (start, sampler, locks, end) costs three times as
    much and has no direct way to give a root span a derived id.
    """

    def __init__(
        self,
        component: str,
        group: str,
        *exporters: Exporter,
        sample_ratio: float = 1.0,
        is_parent_based: bool = False,
        batching: exporter_config.BatchConfig | None = None,
        namespace: str = "",
    ) -> None:
        self.enabled = bool(exporters)
        self.samples_all = sample_ratio >= 1.0
        self.samples_any = sample_ratio > 0.0
        self.follows_callers = self.samples_any or is_parent_based
        """Whether a send with a sampled traceparent is traced, whatever the ratio."""
        self._sample_ratio = sample_ratio
        self._closed = False
        self.instance = group
        batching = batching or exporter_config.BatchConfig()
        self._flush_timeout_s = batching.timeout_ms / 1000
        self._adapters = [ExporterAdapter(_resource(component, group, namespace), each) for each in exporters]
        # Each exporter has its own queue, so that an unreachable collector does not hold up the file.
        self._queues = [
            SinkQueue[SpanRecord](
                Sink.SPAN_FILE if isinstance(exporter, FileExporter) else Sink.COLLECTOR,
                adapter.export,
                capacity=batching.queue_spans_max,
                batch_max=batching.batch_spans_max,
                delay_s=batching.delay_ms / 1000,
            )
            for exporter, adapter in zip(exporters, self._adapters, strict=True)
        ]

    def apply_sampler(self, root: TraceContext) -> TraceContext:
        """Return `root` with its sampled flag set by the sampler, which decides the same in every process."""
        return (
            root
            if self.samples_all or exporter_config.is_sampled(root.trace_id, self._sample_ratio)
            else root._replace(sampled=False)
        )

    def record_span(
        self,
        parent: TraceContext,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceContext] = (),
        span_context: TraceContext | None = None,
    ) -> TraceContext:
        """Record a child span of `parent` and return its context. `start` and `end` are Unix seconds.

        In an unsampled trace, errors and spans of at least SLOW_S are recorded as separate traces that link to it.
        """
        return self._record(parent, span_context, name, start, end, attributes, kind, error, links)

    def record_group(self, parent: TraceContext, start: float, end: float) -> None:
        """Record a span that names this instance, as the child of a span whose released name does not."""
        self.record_span(parent, f"on {self.instance}", start, end, {names.STAGE: names.LABEL})

    def record_stage(
        self,
        parent: TraceContext,
        stage: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceContext] = (),
        instance: str = "",
        span_context: TraceContext | None = None,
    ) -> TraceContext:
        """Record a span named "<stage> <instance>", since several instances run the same stage for one block.

        `instance` defaults to this component's. `span_context` is a context allocated earlier by `new_span_context`.
        """
        attributes = {**attributes, names.STAGE: stage}
        name = f"{stage} {instance or self.instance}"
        return self._record(parent, span_context, name, start, end, attributes, kind, error, links)

    def record_root(
        self,
        root: TraceContext,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceContext] = (),
    ) -> TraceContext:
        """Record the root span of a derived trace under its derived id. Exactly one process does so per trace."""
        return self._record(None, root, name, start, end, attributes, kind, error, links)

    @staticmethod
    def new_span_context(root: TraceContext) -> TraceContext:
        """Allocate the context of a span that will be recorded later in this trace."""
        return root._replace(span_id=getrandbits(64) or 1)

    def record_derived_span(
        self,
        parent: TraceContext,
        span_context: TraceContext,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
    ) -> None:
        """Record a span with a given id, which other processes derive in order to attach child spans."""
        if self.enabled and span_context.sampled:
            self._emit(parent, span_context, name, start, end, attributes, SpanKind.INTERNAL, None, ())

    def record_standalone(
        self,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceContext] = (),
    ) -> TraceContext:
        """Record a span as a separate trace with a random id."""
        return self._record(None, None, name, start, end, attributes, kind, error, links)

    def _record(
        self,
        parent: TraceContext | None,
        span_context: TraceContext | None,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        kind: SpanKind,
        error: str | None,
        links: Sequence[TraceContext],
    ) -> TraceContext:
        if not self.enabled:
            return span_context or parent or TraceContext(1, 1)
        links = links and [link for link in links if link.sampled]
        trace_context = span_context or parent
        if trace_context is not None and not trace_context.sampled:
            if error is not None or (parent is not None and end - start >= SLOW_S):
                self._emit(None, new_trace(), name, start, end, attributes, kind, error, [*links, trace_context])
            return trace_context
        recorded = span_context or (
            new_trace() if parent is None else TraceContext(parent.trace_id, getrandbits(64) or 1)
        )
        self._emit(parent, recorded, name, start, end, attributes, kind, error, links)
        return recorded

    def _emit(
        self,
        parent: TraceContext | None,
        recorded: TraceContext,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        kind: SpanKind,
        error: str | None,
        links: Sequence[TraceContext],
    ) -> None:
        if error is not None:
            attributes = {names.ERROR_TYPE: names.OTHER_ERROR, **attributes}
        end = end if end > start else start
        span = SpanRecord(parent, recorded, name, int(start * 1e9), int(end * 1e9), attributes, kind, error, links)
        for queue in self._queues:
            queue.put(span)

    def flush(self, timeout_s: float | None = None) -> None:
        """Export all spans recorded so far, and wait at most `timeout_s`, which defaults to the export timeout."""
        deadline = time.monotonic() + (self._flush_timeout_s if timeout_s is None else timeout_s)
        self.flush_in_background()
        for queue in self._queues:
            queue.flush(deadline - time.monotonic())

    def flush_in_background(self) -> None:
        """Export all spans recorded so far without waiting. Use it for spans that must not be lost in a crash."""
        for queue in self._queues:
            queue.flush()

    def close(self) -> None:
        """Flush and stop, waiting at most CLOSE_S_MAX even if the collector hangs. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self.flush(CLOSE_S_MAX)
        for queue, adapter in zip(self._queues, self._adapters, strict=True):
            queue.close()
            adapter.shutdown()  # stops the exporter's retries, which lets the thread exit


def _resource(component: str, group: str, namespace: str) -> Resource:
    machine = socket.gethostname()
    attributes = {"service.name": component, names.GROUP: group, names.HOST: machine, names.JAEGER_HOST: machine}
    if run_name():
        attributes[names.RUN] = run_name().hex()
    resource = Resource.create(attributes | ({names.NAMESPACE: namespace} if namespace else {}))
    return Resource({"service.version": package_version()}).merge(resource)  # OTEL_RESOURCE_ATTRIBUTES may name another


def create_tracer(
    component: str, group: str, data_dir: Path | None, environment: Mapping[str, str] | None = None
) -> Tracer:
    """Create a tracer from the OTEL_* variables. It exports to a file under `data_dir` and to a collector, if any.

    A cluster has many services, so OTEL_SERVICE_NAME sets their common `service.namespace`.
    """
    variables = os.environ if environment is None else environment
    path = None if data_dir is None else data_dir / "traces" / f"{component}-{group}.jsonl"
    sample_ratio = exporter_config.read_sample_ratio(variables)
    batching = exporter_config.read_batch_config(variables)
    namespace = variables.get("OTEL_SERVICE_NAME", "")

    def create() -> Tracer:
        exporters = exporter_config.create_exporters(path, variables)
        return Tracer(
            component,
            group,
            *exporters,
            sample_ratio=sample_ratio,
            is_parent_based=exporter_config.is_parent_based(variables),
            batching=batching,
            namespace=namespace,
        )

    return ignoring_unusable_variables(create)


def remove_unusable_variables() -> None:
    """Warn of the invalid OTEL_* variables, and remove those that would stop a child process, such as one of Ray."""
    ignoring_unusable_variables(lambda: importlib.import_module("opentelemetry.propagate"))
    with tempfile.TemporaryDirectory() as directory:
        create_tracer("none", "none", Path(directory)).close()


def component_tracer(component: str, name: str, data_dir: str) -> Tracer:
    """Create a component's tracer from its settings. It is disabled without a data directory and a collector."""
    return create_tracer(component, name, Path(data_dir) if data_dir else None)


def noop_tracer() -> Tracer:
    """Return a tracer that records nothing."""
    return Tracer("none", "none")


def new_trace() -> TraceContext:
    """Return the root context of a trace with a random id."""
    return TraceContext(getrandbits(128) or 1, getrandbits(64) or 1)
