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

    def is_from_leader(span: Span) -> bool:
        return span.stage in LEADER_STAGES and span.instance == commit.instance

    arrived_at = min((span.start for span in spans if span.stage == names.PRECONFIRM), default=root.end)
    admitted_at = min((span.start for span in spans if span.stage == names.ADMIT), default=root.start)
    received_at = min(span.start for span in spans if is_from_leader(span))

    # The ingress admitted the transaction between the send and the flashblock's arrival.
    is_ingress_in_order = root.start - TOLERANCE_S <= admitted_at <= arrived_at
    ingress_offset_s = 0.0 if is_ingress_in_order else admitted_at - root.start
    spans = _shifted(spans, lambda span: span.stage == names.ADMIT, ingress_offset_s)

    # The leader committed it before the flashblock arrived, and received it after it was sent.
    offset_s_min = commit.end - arrived_at
    offset_s_max = received_at - root.start

    def restores_order(offset_s: float) -> bool:
        return offset_s_min - TOLERANCE_S <= offset_s <= offset_s_max + TOLERANCE_S

    measured_s = float(commit.attributes.get(names.CLOCK_OFFSET_MS, 0)) / 1000
    if restores_order(measured_s):
        return Aligned(_shifted(spans, is_from_leader, measured_s), measured_s, ingress_offset_s)
    is_leader_in_order = restores_order(0.0)
    if is_leader_in_order or offset_s_min > offset_s_max:  # in the second case, no offset would restore the order
        return Aligned(spans, 0.0, ingress_offset_s)

    # Take the middle of the possible offsets. The leader also received the transaction after its admission.
    time_to_admission_s = admitted_at - ingress_offset_s - root.start
    estimated_s = (offset_s_min + max(offset_s_min, offset_s_max - time_to_admission_s)) / 2
    return Aligned(_shifted(spans, is_from_leader, estimated_s), 0.0, max(estimated_s, ingress_offset_s, key=abs))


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
