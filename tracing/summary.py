"""Summarize the traces of a time window: each hop's percentiles, and the hop that makes the slowest traces slow."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from statistics import fmean
from typing import NamedTuple

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.clock_skew import Aligned, align, describe_offsets
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.context import SLOW_S
from flashblocks.tracing.hops import RECEIVE, REST, STAGES, hop_durations, hop_name
from flashblocks.tracing.reader import Span
from flashblocks.tracing.window import Window

SLOWEST_SHARE = 0.01
WAITING_REPORT_AGE_S_MAX = 3.0
"""A process reports its waiting transactions every second, so an older report is from one that has ended."""
REQUIRED_STAGES = {
    names.SEND: frozenset(STAGES[names.SEND]) - {names.PRECONFIRM},  # a transaction need not pass an rpc-node
    names.BLOCK: frozenset((names.BUILD, names.COMMIT, names.SEAL)),
    names.FAILOVER: frozenset((names.DETECT, names.FIRST_FLASHBLOCK)),
}
RECORDED_STAGES = {
    "builder": {names.POOL, names.INCLUDE, names.BUILD},
    "rollup-boost": {names.VALIDATE},
    "conductor": {names.COMMIT, names.SEAL},
}
"""The required stages that each component of the leader records."""
UNEXPORTED_S_MAX = 2 * EXPORT_S
"""How old the spans may be that a failed process loses. A busy one exports late."""


class Row(msgspec.Struct, frozen=True):
    """The durations of one hop, or of the total, in the `count` traces that have it."""

    hop: str
    count: int
    p50_ms: float
    p99_ms: float
    p10_ms: float | None = None
    p90_ms: float | None = None
    max_ms: float | None = None
    samples: int | None = None
    """How many of the traces are independent. The transactions of one flashblock share most hops, and count as one."""


class Slowest(msgspec.Struct, frozen=True, kw_only=True):
    """The `count` slowest traces, and the hop in which they exceed its p50 by most: by `extra_ms` on average."""

    count: int
    hop: str
    extra_ms: float
    trace_id: str
    """The one of these traces that spent the longest in that hop."""
    trace_ms: float


class FailoverWait(msgspec.Struct, frozen=True):
    """How many transactions waited for the failover to `epoch`. One that waited for several counts for the last."""

    epoch: int
    count: int
    failover_pause_ms: float | None
    """None if the failover's own trace was not read."""


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one kind of trace. `count` traces stand for about `estimated_count` events."""

    count: int = 0
    estimated_count: int = 0
    incomplete: int = 0
    """How many of the traces lack the spans of some hop."""
    hops: list[Row] = []
    total: Row | None = None
    slowest: Slowest | None = None
    typical_trace_id: str | None = None
    """The trace whose hops are nearest to their p50."""
    waiting: int = 0
    """How many transactions had waited for more than a second at the end, and are therefore not counted above."""
    longest_wait_ms: float = 0.0
    failover_waits: list[FailoverWait] = []


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The traces that ended between two Unix times. `notes` says what the figures leave out."""

    since: float
    until: float
    transactions: Section
    blocks: Section
    failovers: Section
    notes: list[str]
    releases: list[str] = []
    """The releases of the processes that recorded the traces."""
    data_dir: str | None = None
    """The directory that was read, if one had all the spans."""


class _Trace(NamedTuple):
    root: Span
    hops: dict[str, float]
    weight: float
    missing_stages: frozenset[str]
    aligned: Aligned


class _Sample(NamedTuple):
    seconds: float
    weight: float
    trace: _Trace


def summarize(window: Window, kinds: Collection[str] = tuple(STAGES)) -> Summary:
    """Summarize the traces with these root spans, except those of rejected and dropped transactions."""
    by_trace: defaultdict[str, list[Span]] = defaultdict(list)
    for span in window.spans:
        by_trace[span.trace_id].append(span)
    traces: dict[str, list[_Trace]] = {name: [] for name in STAGES}
    failed = rootless = 0
    for spans in by_trace.values():
        # A transaction that is sent again after a rewind has the same trace id.
        root = max((span for span in spans if not span.parent_id), key=lambda span: span.start, default=None)
        if root is None:
            rootless += _has_lost_its_root(spans, window)
        elif root.name in kinds and _is_in(window, root):
            if root.error is not None:
                failed += 1
            elif root.attributes.get(names.CAUSE) != names.CAUSE_START:
                missing = REQUIRED_STAGES[root.name] - {span.stage for span in spans}
                weight = float(root.attributes.get(names.SAMPLE_WEIGHT, 1))
                aligned = align(root, spans)
                traces[root.name].append(_Trace(root, hop_durations(root, aligned.spans), weight, missing, aligned))
    transactions = _section(traces[names.SEND], round(sum(trace.weight for trace in traces[names.SEND])))
    transactions = _with_waiting(transactions, window)
    failover_roots = _failover_roots(window)
    waits = _count_waits(traces[names.SEND], failover_roots, window)
    transactions = msgspec.structs.replace(transactions, failover_waits=waits)
    blocks = _section(traces[names.BLOCK], _count_blocks(traces[names.BLOCK]))
    failovers = _section(traces[names.FAILOVER], len(traces[names.FAILOVER]))

    notes = [*window.notes, *_describe_gaps("transactions", transactions), *_describe_gaps("blocks", blocks)]
    notes += _describe_lost_spans([*traces[names.SEND], *traces[names.BLOCK]], failover_roots.values())
    clock_notes = describe_offsets([trace.aligned for trace in traces[names.SEND]])
    spread_ms = max((span.attributes.get(names.CLOCK_SPREAD_MS, 0) for span in window.spans), default=0)
    notes += clock_notes
    if blocks.count and (spread_ms or clock_notes):
        amount = f" by up to {spread_ms} ms" if spread_ms else ""
        notes.append(f"The hosts' clocks differ{amount}, so the hops of blocks cannot be trusted.")
    if failed:
        notes.append(f"Rejected or dropped transactions are left out: {failed} are traced.")
    if rootless:
        notes.append(f"Transactions whose root span is missing are left out: {rootless}.")
    if unknown := sum(hop_name(names.STILL_LEADING) not in trace.hops for trace in traces[names.FAILOVER]):
        notes.append(
            f"No time of a fault is known for {unknown} of {failovers.count} failovers, so their detect may include "
            "time in which the old leader still worked."
        )
    counted = [trace for own in traces.values() for trace in own]
    return Summary(
        since=window.since or min((trace.root.start for trace in counted), default=window.until),
        until=window.until,
        transactions=transactions,
        blocks=blocks,
        failovers=failovers,
        notes=notes,
        releases=sorted({span.release for trace in counted for span in trace.aligned.spans} - {""}),
    )


def _is_in(window: Window, root: Span) -> bool:
    # A failover's spans are exported together, so it is whole even if it ended after the window.
    return window.since <= root.end and (root.start if root.name == names.FAILOVER else root.end) <= window.until


def _with_waiting(section: Section, window: Window) -> Section:
    """Add what each process last reported as waiting, less the transactions that ended after that report."""
    roots = {
        (span.trace_id, span.span_id): span for span in window.spans if not span.parent_id
    }  # Jaeger may return one twice
    recent = [each for each in roots.values() if 0 <= window.until - each.end < WAITING_REPORT_AGE_S_MAX]
    reports = {(each.service, each.instance): each for each in sorted(recent, key=_end) if each.name == names.WAITING}
    count = longest_s = 0.0
    for process, report in reports.items():
        sends = (each for each in recent if each.name == names.SEND and (each.service, each.instance) == process)
        ended = (each for each in sends if each.start < report.end - SLOW_S and each.end > report.end)
        left = report.attributes[names.TRANSACTIONS] - sum(
            each.attributes.get(names.SAMPLE_WEIGHT, 1) for each in ended
        )
        if round(left) > 0:
            count += left
            longest_s = max(longest_s, window.until - report.start)
    return msgspec.structs.replace(section, waiting=round(count), longest_wait_ms=_ms(longest_s))


def _failover_roots(window: Window) -> dict[int, Span]:
    """Return the failovers that were read, by epoch. One just outside the window can affect the traces in it."""
    roots = (span for span in window.spans if span.name == names.FAILOVER and names.PREVIOUS_LEADER in span.attributes)
    return {int(root.attributes[names.EPOCH]): root for root in sorted(roots, key=_end)}


def _count_waits(transactions: Sequence[_Trace], failovers: dict[int, Span], window: Window) -> list[FailoverWait]:
    counts = defaultdict(float, {epoch: 0.0 for epoch, root in failovers.items() if _is_in(window, root)})
    for trace in transactions:
        if names.FAILOVER_EPOCH in trace.root.attributes:
            counts[int(trace.root.attributes[names.FAILOVER_EPOCH])] += trace.weight
    return [
        FailoverWait(epoch, round(count), round(1000 * failovers[epoch].seconds, 1) if epoch in failovers else None)
        for epoch, count in sorted(counts.items())
    ]


def _describe_lost_spans(traces: Sequence[_Trace], failovers: Collection[Span]) -> Iterable[str]:
    """Name the failed components that explain missing spans."""
    losses = Counter[str]()
    for trace in (trace for trace in traces if trace.missing_stages):
        if found := next((each.attributes for each in failovers if _has_lost_spans_in(each, trace)), None):
            failed = f"{found[names.PREVIOUS_LEADER]}/{found[names.FAILED_COMPONENT]}"
            losses[f"{failed} failed ({found.get(names.REASON)})"] += 1
    for failure, count in losses.items():
        yield f"{failure} before it exported its spans of {count:,} of these traces."


def _has_lost_spans_in(failover: Span, trace: _Trace) -> bool:
    """Return whether a trace lacks a stage of the component that failed, and passed its group shortly before that."""
    stages = RECORDED_STAGES.get(failover.attributes.get(names.FAILED_COMPONENT, ""), ())
    leaders = {span.instance for span in trace.aligned.spans if span.stage in (names.VALIDATE, names.COMMIT)}
    return (
        not trace.missing_stages.isdisjoint(stages)
        and (not leaders or failover.attributes[names.PREVIOUS_LEADER] in leaders)
        and trace.root.start <= failover.end
        and trace.root.end >= failover.start - UNEXPORTED_S_MAX
    )


def _end(span: Span) -> float:
    return span.end


def _has_lost_its_root(spans: Sequence[Span], window: Window) -> bool:
    return any(span.stage == names.INCLUDE for span in spans) and all(
        window.since <= span.start and span.end <= window.until - EXPORT_S for span in spans
    )


def _count_blocks(traces: Sequence[_Trace]) -> int:
    numbers = [int(trace.root.attributes.get(names.BLOCK_NUMBER, 0)) for trace in traces]
    return max(len(numbers), max(numbers) - min(numbers) + 1) if numbers else 0


def _describe_gaps(kind: str, section: Section) -> Iterable[str]:
    if section.estimated_count > section.count:
        yield f"Only {section.count:,} of about {section.estimated_count:,} {kind} are traced."
    if section.incomplete:
        yield (
            f"Spans are missing in {section.incomplete:,} of {section.count:,} traces of {kind}: the time of those "
            "hops is unknown."
        )


def _section(traces: Sequence[_Trace], estimated_count: int) -> Section:
    if not traces:
        return Section()
    rows = [
        _row(hop, samples)
        for hop in (RECEIVE, *map(hop_name, STAGES[traces[0].root.name]))
        if (samples := _sample_hop(hop, [trace for trace in traces if hop in trace.hops], traces))
    ]
    rows.append(_row(REST, _sample_hop(REST, _prefer_complete(traces), traces)))
    return Section(
        count=len(traces),
        estimated_count=estimated_count,
        incomplete=sum(bool(trace.missing_stages) for trace in traces),
        hops=rows,
        total=_row("total", [_Sample(trace.root.seconds, trace.weight, trace) for trace in traces]),
        slowest=_find_slowest(traces, rows) if len(traces) > 1 else None,
        typical_trace_id=_find_typical(traces, rows),
    )


def _prefer_complete(traces: Sequence[_Trace]) -> Sequence[_Trace]:
    """Return the complete traces if there are any. In the others, the rest includes the missing hops."""
    return [trace for trace in traces if not trace.missing_stages] or traces


def _sample_hop(hop: str, measured: Sequence[_Trace], traces: Sequence[_Trace]) -> list[_Sample]:
    """Return a hop's duration in the `measured` ones of all `traces`.

    A slow transaction's root is kept more often than its hops. So that this does not hide the slow ones, a measured
    transaction also stands for the unmeasured ones of its kind.
    """

    def is_slow(trace: _Trace) -> bool:
        return trace.root.name == names.SEND and trace.root.seconds > SLOW_S

    def weigh(some: Sequence[_Trace], slow: bool) -> float:
        return math.fsum(trace.weight for trace in some if is_slow(trace) == slow)

    scales = {slow: weigh(traces, slow) / weigh(measured, slow) for slow in set(map(is_slow, measured))}
    return [_Sample(trace.hops[hop], trace.weight * scales[is_slow(trace)], trace) for trace in measured]


def _row(hop: str, samples: Sequence[_Sample]) -> Row:
    values = sorted((sample.seconds, sample.weight) for sample in samples)
    return Row(
        hop,
        len(values),
        p50_ms=_ms(_percentile(values, 0.5)),
        p99_ms=_ms(_percentile(values, 0.99)),
        p10_ms=_ms(_percentile(values, 0.1)),
        p90_ms=_ms(_percentile(values, 0.9)),
        max_ms=_ms(values[-1][0]),
        samples=len({_independent_part(sample.trace.root) for sample in samples}),
    )


def _independent_part(root: Span) -> object:
    """Return what identifies a transaction's flashblock, or any other trace itself."""
    if root.name == names.SEND and names.BLOCK_NUMBER in root.attributes:
        return root.attributes[names.BLOCK_NUMBER], root.attributes.get(names.FLASHBLOCK_INDEX)
    return root.trace_id


def _find_typical(traces: Sequence[_Trace], rows: Sequence[Row]) -> str:
    def distance(trace: _Trace) -> float:
        return sum(abs(1000 * trace.hops.get(row.hop, 0.0) - row.p50_ms) / (1 + row.p50_ms) for row in rows)

    return min(_prefer_complete(traces), key=distance).root.trace_id


def _percentile(values: Sequence[tuple[float, float]], share: float) -> float:
    """Return the nearest-rank percentile of sorted (value, weight) pairs."""
    left = round(share * math.fsum(weight for _, weight in values), 6)
    for value, weight in values:
        left -= weight
        if left <= 0:
            return value
    return values[-1][0]


def _find_slowest(traces: Sequence[_Trace], rows: Sequence[Row]) -> Slowest:
    slowest = []
    left = round(SLOWEST_SHARE * math.fsum(trace.weight for trace in traces), 6)
    for trace in sorted(traces, key=lambda trace: -trace.root.seconds):
        slowest.append(trace)
        left -= trace.weight
        if left <= 0:
            break
    explained = _prefer_complete(slowest)
    weights = [trace.weight for trace in explained]

    def usual_s(hop: str) -> float:  # unlike the row's p50, this counts a trace without the hop as 0
        return _percentile(sorted((trace.hops.get(hop, 0.0), trace.weight) for trace in _prefer_complete(traces)), 0.5)

    extra_ms = {
        row.hop: 1000 * (fmean([trace.hops.get(row.hop, 0.0) for trace in explained], weights) - usual_s(row.hop))
        for row in rows
    }
    hop = max(extra_ms, key=extra_ms.__getitem__)
    example = max(explained, key=lambda trace: trace.hops.get(hop, 0.0)).root
    return Slowest(
        count=len(slowest),
        hop=hop,
        extra_ms=round(max(0.0, extra_ms[hop]), 3),
        trace_id=example.trace_id,
        trace_ms=_ms(example.seconds),
    )


def _ms(seconds: float) -> float:
    return round(1000 * seconds, 3)
