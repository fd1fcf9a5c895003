"""A component's tracer: spans are recorded when they are over, batched off the data path, and never block it.

Without a collector they go to a rotating OTLP-JSON file under the data directory; `tracing/exporting.py` says what the
OTEL_* variables make of that.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import getrandbits

from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import (
    SpanKind,
)

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceRoot, run_name
from flashblocks.tracing.exporting import (
    EXPORT_TIMEOUT_MS,
    Batching,
    batching,
    is_sampled,
    make_exporter,
    sampled_share,
)
from flashblocks.tracing.recorded import Attribute, Exporter, Outlet, Recorded

CLOSE_S_MAX = 1.0
SLOW_S = 1.0
"""A span as long as this is kept although its trace is not."""


class Tracer:
    """Records finished spans of one component; every call is a few microseconds and safe from any thread.

    A span is made when it is over, out of what is known then: the SDK's own way – start, sampler, locks, end – costs
    three times as much and could not give a root span its derived id without tricks.
    """

    def __init__(
        self,
        component: str,
        group: str,
        exporter: Exporter | None,
        *,
        sampled_share: float = 1.0,
        batching: Batching | None = None,
        namespace: str = "",
    ) -> None:
        self.enabled = exporter is not None
        self.samples_all = sampled_share >= 1.0
        self._share = sampled_share
        self._closed = False
        self._group = group
        self._processor: BatchSpanProcessor | None = None
        if exporter is not None:
            self._outlet = Outlet(_resource(component, group, namespace), exporter)
            batching = batching or Batching()
            self._processor = BatchSpanProcessor(
                self._outlet,
                max_queue_size=batching.queue_spans_max,
                max_export_batch_size=batching.batch_spans_max,
                schedule_delay_millis=batching.delay_ms,
                export_timeout_millis=batching.timeout_ms,
            )

    def sampled(self, root: TraceRoot) -> TraceRoot:
        """A derived root with the word on whether its trace is kept: the same in every process."""
        return root if self.samples_all or is_sampled(root.trace_id, self._share) else root._replace(sampled=False)

    def span(
        self,
        parent: TraceRoot,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceRoot] = (),
    ) -> TraceRoot:
        """Record a span below `parent`; `start` and `end` are Unix seconds. Returns its own context.

        Of a trace that is not kept, errors and what took SLOW_S are recorded apart, with a link to where they belong.
        """
        return self._record(parent, None, name, start, end, attributes, kind, error, links)

    def stage(
        self,
        parent: TraceRoot,
        stage: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceRoot] = (),
        whose: str = "",
        own: TraceRoot | None = None,
    ) -> TraceRoot:
        """Record a span that tells in its name also whose it is (ours, by default): many do the same with one block.

        `own` is its context, where that was known before (`new_span`).
        """
        attributes, name = {**attributes, names.STAGE: stage}, f"{stage} {whose or self._group}"
        return self._record(parent, own, name, start, end, attributes, kind, error, links)

    def root(
        self,
        root: TraceRoot,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceRoot] = (),
    ) -> TraceRoot:
        """Record the root span of a derived trace under its derived id: exactly one process does this per trace."""
        return self._record(None, root, name, start, end, attributes, kind, error, links)

    def new_span(self, root: TraceRoot) -> TraceRoot:
        """The context of a span that is going to be recorded in that trace."""
        return root._replace(span_id=getrandbits(64) or 1)

    def below(
        self,
        parent: TraceRoot,
        own: TraceRoot,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
    ) -> None:
        """Record a span whose id others derive, too, to hang theirs below it."""
        if self._processor is not None and own.sampled:
            self._emit(parent, own, name, start, end, attributes, SpanKind.INTERNAL, None, ())

    def apart(
        self,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        *,
        kind: SpanKind = SpanKind.INTERNAL,
        error: str | None = None,
        links: Sequence[TraceRoot] = (),
    ) -> TraceRoot:
        """Record a trace of this one span, under an id of its own."""
        return self._record(None, None, name, start, end, attributes, kind, error, links)

    def _record(
        self,
        parent: TraceRoot | None,
        own: TraceRoot | None,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        kind: SpanKind,
        error: str | None,
        links: Sequence[TraceRoot],
    ) -> TraceRoot:
        if self._processor is None:
            return own or parent or TraceRoot(1, 1)
        links = links and [link for link in links if link.sampled]
        whole = own or parent
        if whole is not None and not whole.sampled:
            if error is not None or (parent is not None and end - start >= SLOW_S):
                self._emit(None, _new_trace(), name, start, end, attributes, kind, error, [*links, whole])
            return whole
        made = own or (_new_trace() if parent is None else TraceRoot(parent.trace_id, getrandbits(64) or 1))
        self._emit(parent, made, name, start, end, attributes, kind, error, links)
        return made

    def _emit(
        self,
        parent: TraceRoot | None,
        made: TraceRoot,
        name: str,
        start: float,
        end: float,
        attributes: Mapping[str, Attribute],
        kind: SpanKind,
        error: str | None,
        links: Sequence[TraceRoot],
    ) -> None:
        assert self._processor is not None
        if error is not None:
            attributes = {names.ERROR_TYPE: names.OTHER_ERROR, **attributes}
        span = Recorded(
            parent, made, name, int(start * 1e9), int(max(start, end) * 1e9), attributes, kind, error, links
        )
        self._processor.on_end(span)  # type: ignore[arg-type]

    def flush(self) -> None:
        """Hand everything recorded so far to the exporter."""
        if self._processor is not None:
            self._processor.force_flush(EXPORT_TIMEOUT_MS)

    def hurry(self) -> None:
        """Hand everything recorded so far to the exporter, and do not wait for it: it would be missed."""
        if self._processor is not None and not self._closed:
            threading.Thread(target=self.flush, name="hurried tracing", daemon=True).start()

    def close(self) -> None:
        """Flush and stop; takes at most CLOSE_S_MAX, even when the collector hangs. Safe to call twice."""
        if self._closed or self._processor is None:
            return
        self._closed = True
        closing = threading.Thread(target=self._processor.shutdown, name="end of tracing", daemon=True)
        closing.start()
        closing.join(CLOSE_S_MAX)
        if closing.is_alive():
            self._outlet.shutdown()  # ends its retries, and with them the thread


def _resource(component: str, group: str, namespace: str) -> Resource:
    machine = socket.gethostname()
    who = {"service.name": component, names.GROUP: group, names.HOST: machine, names.JAEGERS_HOST: machine}
    if run_name():
        who[names.RUN] = run_name().hex()
    return Resource.create(who | ({names.NAMESPACE: namespace} if namespace else {}))


def make_tracer(
    component: str, group: str, data_dir: Path | None, environment: Mapping[str, str] | None = None
) -> Tracer:
    """Make the tracer that the OTEL_* variables ask for: a collector, a file under `data_dir`, or nothing.

    One cluster has many services, so OTEL_SERVICE_NAME names what they have in common: `service.namespace`.
    """
    variables = os.environ if environment is None else environment
    path = None if data_dir is None else data_dir / "traces" / f"{component}-{group}.jsonl"
    return Tracer(
        component,
        group,
        make_exporter(path, variables),
        sampled_share=sampled_share(variables),
        batching=batching(variables),
        namespace=variables.get("OTEL_SERVICE_NAME", ""),
    )


def component_tracer(component: str, name: str, data_dir: str) -> Tracer:
    """The tracer of one component from its settings; off without a data directory and a collector."""
    return make_tracer(component, name, Path(data_dir) if data_dir else None)


def no_tracer() -> Tracer:
    """A tracer that records nothing."""
    return Tracer("none", "none", None)


def _new_trace() -> TraceRoot:
    return TraceRoot(getrandbits(128) or 1, getrandbits(64) or 1)
