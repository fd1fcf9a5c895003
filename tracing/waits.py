"""The span of a wait in a transaction's trace, which names what the transaction waited for, and why."""

from collections.abc import Mapping
from typing import NamedTuple

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.tracer import Tracer

WAIT_S_MIN = 0.1
DELAYED_S = 0.4
"""Two of the usual flashblock intervals. A transaction or a pause in the stream is normally shorter."""


class Wait(NamedTuple):
    """A period in which a transaction waited for `subject`. `link` is the trace that tells more."""

    cause: str
    subject: str
    start: float
    end: float
    attributes: Mapping[str, Attribute] = {}
    link: TraceContext | None = None

    def record(self, tracer: Tracer, parent: TraceContext, *, only_overlaps: bool = False) -> None:
        """Record the wait as a child of `parent`. A subject that `only_overlaps` need not have caused it."""
        prefix = names.WAIT_DURING if only_overlaps else names.WAIT
        attributes = {names.STAGE: names.LABEL, names.WAIT_CAUSE: self.cause, **self.attributes}
        links = []
        if self.link is not None:
            attributes[names.WAIT_TRACE_ID] = f"{self.link.trace_id:032x}"
            links.append(self.link)
        tracer.record_span(parent, f"{prefix} {self.subject}", self.start, self.end, attributes, links=links)
