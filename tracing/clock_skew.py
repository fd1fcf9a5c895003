"""Move the spans that other hosts recorded onto the clock of a transaction's root span.

The leader reports its offset from the conductors' majority. No one measures the edge hosts' clocks, so the result is
also checked against the order in which the hops must have happened.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.reader import Span

TOLERANCE_S = 0.002
LEADER_STAGES = frozenset((names.POOL, names.INCLUDE, names.VALIDATE, names.COMMIT))


class Aligned(NamedTuple):
    """A trace on one clock. The offsets are those that were removed: the leader's own, or a guess from the order."""

    spans: Sequence[Span]
    measured_s: float = 0.0
    estimated_s: float = 0.0


def align(root: Span, spans: Sequence[Span]) -> Aligned:
    """Return the spans of a transaction's trace on the clock of its root. Other traces are returned unchanged."""
    commits = [span for span in spans if span.stage == names.COMMIT and span.error is None]
    if root.name != names.SEND or not commits:
        return Aligned(spans)
    commit = max(commits, key=lambda span: span.end)

    def is_leaders(span: Span) -> bool:
        return span.stage in LEADER_STAGES and span.instance == commit.instance

    arrived = min((span.start for span in spans if span.stage == names.PRECONFIRM), default=root.end)
    admitted = min((span.start for span in spans if span.stage == names.ADMIT), default=root.start)
    # The leader got the transaction after it was sent, and committed it before the flashblock arrived.
    least_s, most_s = commit.end - arrived, min(span.start for span in spans if is_leaders(span)) - root.start
    ingress_s = 0.0 if root.start - TOLERANCE_S <= admitted <= arrived else admitted - root.start
    spans = _shifted(spans, lambda span: span.stage == names.ADMIT, ingress_s)
    measured_s = float(commit.attributes.get(names.CLOCK_OFFSET_MS, 0)) / 1000
    if least_s - TOLERANCE_S <= measured_s <= most_s + TOLERANCE_S:
        return Aligned(_shifted(spans, is_leaders, measured_s), measured_s, ingress_s)
    if least_s > most_s or least_s - TOLERANCE_S <= 0 <= most_s + TOLERANCE_S:  # no offset explains it, or none must
        return Aligned(spans, 0.0, ingress_s)
    estimated_s = (least_s + max(least_s, most_s - (admitted - ingress_s - root.start))) / 2
    return Aligned(_shifted(spans, is_leaders, estimated_s), 0.0, max(estimated_s, ingress_s, key=abs))


def describe_offsets(traces: Sequence[Aligned]) -> list[str]:
    """Return a sentence for each kind of offset that was removed from these traces."""
    notes = []
    if measured_s := max((abs(each.measured_s) for each in traces), default=0.0):
        notes.append(f"The hops are corrected for the leader's clock, which was up to {1000 * measured_s:.0f} ms off.")
    if estimated := [abs(each.estimated_s) for each in traces if each.estimated_s]:
        share = f" in {len(estimated):,} of {len(traces):,} transactions" if len(traces) > 1 else ""
        notes.append(
            f"Spans are out of order{share}, as when the hosts' clocks differ by up to {1000 * max(estimated):.0f} ms. "
            "They were shifted to fit, so receive, admit and rest cannot be trusted."
        )
    return notes


def _shifted(spans: Sequence[Span], is_chosen: Callable[[Span], bool], offset_s: float) -> Sequence[Span]:
    def shift(span: Span) -> Span:
        return msgspec.structs.replace(span, start=span.start - offset_s, end=span.end - offset_s)

    return [shift(span) if is_chosen(span) else span for span in spans] if offset_s else spans
