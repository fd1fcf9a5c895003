"""Inline SVG charts of a drill's history: leaders, faults, each subscriber's flashblocks, and stream pauses."""

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from html import escape

import msgspec

from flashblocks.chaos.checking.evaluation import INTERRUPTION_S, FaultRun, events_by_fault, first_sightings
from flashblocks.chaos.checking.fault_durations import describe_fault
from flashblocks.chaos.history import (
    ActorRestored,
    ConnectionChanged,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    GapAnnounced,
    HistoryEvent,
    ObservedBlock,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    UpgradeActivated,
)

WIDTH_PX = 1180
LABEL_PX = 150
RIGHT_PX = 14
LANE_PX = 18
LANE_GAP_PX = 5
AXIS_PX = 24
CLOSE_UP_BEFORE_S = 1.2
CLOSE_UP_AFTER_S = 2.4
GROUP_COLOURS = 5
AXIS_TICKS_MAX = 12
AXIS_STEPS_S = (0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600)
THROUGHPUT_BINS = 120


class TimeWindow(msgspec.Struct, frozen=True):
    """The time range that a chart shows, with the mapping from time to x coordinate."""

    begin: float
    end: float

    def x(self, at: float) -> float:
        """Return the x coordinate of a time in pixels, clamped to the chart."""
        share = (min(max(at, self.begin), self.end) - self.begin) / max(self.end - self.begin, 0.001)
        return round(LABEL_PX + share * (WIDTH_PX - LABEL_PX - RIGHT_PX), 1)

    def contains(self, at: float) -> bool:
        """Return whether a time lies within the window."""
        return self.begin <= at <= self.end

    def step_s(self) -> float:
        """Return the spacing of the axis ticks in seconds."""
        wanted = (self.end - self.begin) / AXIS_TICKS_MAX
        return next((step for step in AXIS_STEPS_S if step >= wanted), AXIS_STEPS_S[-1])


class TimelineChart:
    """Renders time windows of one history as SVG. Events are indexed once, on construction."""

    def __init__(self, history: Sequence[HistoryEvent]) -> None:
        self.sightings = first_sightings(history)
        self._by_source: dict[str, list[FlashblockSeen]] = defaultdict(list)
        self._conductor_sources: set[str] = set()
        for event in history:
            if isinstance(event, FlashblockSeen):
                self._by_source[event.source].append(event)
                if not event.edge:
                    self._conductor_sources.add(event.source)
        self._history = [event for event in history if not isinstance(event, FlashblockSeen | ObservedBlock)]
        self._by_fault = events_by_fault(history)
        times = [event.at for event in self._history] + [event.at for event in self.sightings]
        self.full_window = TimeWindow(min(times, default=0.0), max(times, default=1.0))
        self.leader_spans = _leader_spans(self._by_source, self._conductor_sources, self.full_window.end)
        names = {source.partition("/")[0] for source in self._conductor_sources}
        names |= {event.group for event in self._history if isinstance(event, FaultInjected) and event.group}
        self.groups = sorted(names)
        self._proxy_sources = sorted(source for source in self._by_source if source not in self._conductor_sources)

    def overview(self) -> str:
        """Return a chart of the entire drill."""
        lanes = [
            *self._group_lanes(self.full_window),
            *self._subscriber_lanes(self.full_window),
            self._load_lane(self.full_window),
        ]
        return self._svg(
            self.full_window, lanes, "drill timeline: leaders, faults, and flashblocks at every subscriber"
        )

    def subscribers(self, label: str) -> str:
        """Return a chart of the flashblocks that each subscriber received, labelled with their indices."""
        return self._svg(self.full_window, self._subscriber_lanes(self.full_window, indices=True), label)

    def close_up(self, run: FaultRun) -> str:
        """Return a chart of the seconds around one fault."""
        injected_at = min(event.at for event in self._by_fault[run.run] if isinstance(event, FaultInjected))
        window = TimeWindow(
            injected_at - CLOSE_UP_BEFORE_S, injected_at + max(CLOSE_UP_AFTER_S, run.silence_ms / 1000 + 1.2)
        )
        lanes = [*self._group_lanes(window), *self._subscriber_lanes(window, indices=True)]
        return self._svg(window, lanes, f"around fault {run.run}", zero=injected_at)

    def _svg(self, window: TimeWindow, lanes: Sequence[tuple[str, str]], label: str, zero: float | None = None) -> str:
        height = AXIS_PX + len(lanes) * (LANE_PX + LANE_GAP_PX) + 4
        parts = [f'<svg viewBox="0 0 {WIDTH_PX} {height}" role="img" aria-label="{escape(label)}">']
        parts += _axis(window, height, self.full_window.begin if zero is None else zero)
        for position, (name, content) in enumerate(lanes):
            y = AXIS_PX + position * (LANE_PX + LANE_GAP_PX)
            parts.append(f'<g transform="translate(0 {y})"><rect class="lane" x="{LABEL_PX}" y="0" ')
            parts.append(f'width="{WIDTH_PX - LABEL_PX - RIGHT_PX}" height="{LANE_PX}" rx="3"/>')
            parts.append(f'<text class="name" x="{LABEL_PX - 8}" y="13">{escape(name)}</text>{content}</g>')
        parts += self._event_markers(window, height)
        return "".join(parts) + "</svg>"

    def _group_lanes(self, window: TimeWindow) -> list[tuple[str, str]]:
        """Return one lane per group, showing its leader epochs, its faults, and the flashblocks its conductor
        published.
        """
        lanes = []
        for number, group in enumerate(self.groups):
            colour = f"g{number % GROUP_COLOURS}"
            content = [
                _band(window, begin, end, f"leader {colour}", f"{group} leads, epoch {epoch}", f"{epoch}")
                for name, epoch, begin, end in self.leader_spans
                if name == group
            ]
            content += [
                _band(window, begin, end, "faulty", f"{text}, {(end - begin) * 1000:.0f} ms")
                for begin, end, text in self._fault_spans(group)
            ]
            published = [
                event.at for event in self._by_source.get(f"{group}/conductor", ()) if window.contains(event.at)
            ]
            content.append(_ticks(window, published, "published", LANE_PX - 4, LANE_PX))
            lanes.append((group, "".join(content)))
        return lanes

    def _fault_spans(self, group: str) -> list[tuple[float, float, str]]:
        """Return (start, end, label) for each fault on a group.

        A span ends at recovery, or when the fault was lifted.
        """
        spans = []
        for events in self._by_fault.values():
            if injected := [event for event in events if isinstance(event, FaultInjected) and event.group == group]:
                ends = [event.at for event in events if isinstance(event, ActorRestored | FaultLifted)]
                spans.append((injected[0].at, max(ends, default=self.full_window.end), describe_fault(injected)))
        return spans

    def _subscriber_lanes(self, window: TimeWindow, indices: bool = False) -> list[tuple[str, str]]:
        """Return one lane per subscriber: a tick per flashblock (taller for index 0), pauses, gaps and disconnects."""
        return [(source, self._subscriber_lane(window, source, indices)) for source in self._proxy_sources]

    def _subscriber_lane(self, window: TimeWindow, source: str, indices: bool) -> str:
        events = self._by_source[source]
        content = []
        for earlier, later in itertools.pairwise(events):
            if later.at - earlier.at > INTERRUPTION_S and window.contains(later.at):
                text = f"no flashblock for {(later.at - earlier.at) * 1000:.0f} ms"
                content.append(_band(window, earlier.at, later.at, "silence", text))
        down: float | None = None
        for event in self._history:
            if isinstance(event, ConnectionChanged) and event.source == source:
                if event.up and down is not None:
                    content.append(_band(window, down, event.at, "cut", "not connected"))
                down = None if event.up else event.at
            elif isinstance(event, GapAnnounced) and event.source == source:
                text = f"gap announced: {event.number}/{event.index_from}–{event.index_to}"
                content.append(_band(window, event.at, event.at + 0.05, "gap", text))
        inside = [event for event in events if window.contains(event.at)]
        content.append(_ticks(window, [event.at for event in inside if event.index == 0], "first", 2, LANE_PX - 2))
        content.append(_ticks(window, [event.at for event in inside if event.index], "flashblock", 6, LANE_PX - 4))
        if indices:
            content += [f'<text class="index" x="{window.x(event.at)}" y="5">{event.index}</text>' for event in inside]
        return "".join(content)

    def _load_lane(self, window: TimeWindow) -> tuple[str, str]:
        """Return a lane that plots acknowledged, preconfirmed and sealed transactions over time."""
        kinds = {
            TransactionAcknowledged: "acknowledged",
            TransactionPreconfirmed: "preconfirmed",
            TransactionIncluded: "sealed",
        }
        width = (window.end - window.begin) / THROUGHPUT_BINS or 1.0
        bins: dict[str, list[int]] = {name: [0] * THROUGHPUT_BINS for name in kinds.values()}
        for event in self._history:
            name = kinds.get(type(event))  # type: ignore[call-overload]
            if name is not None:
                bins[name][min(THROUGHPUT_BINS - 1, int((event.at - window.begin) / width))] += 1
        maximum = max((count for one in bins.values() for count in one), default=0) or 1
        lines = []
        for name, counts in bins.items():
            points = " ".join(
                f"{window.x(window.begin + (position + 0.5) * width)},"
                f"{LANE_PX - 1 - count / maximum * (LANE_PX - 3):.1f}"
                for position, count in enumerate(counts)
            )
            lines.append(f'<polyline class="load {name}" points="{points}"><title>{name}</title></polyline>')
        return "transactions", "".join(lines)

    def _event_markers(self, window: TimeWindow, height: int) -> list[str]:
        """Return vertical lines that mark fault injections, fault lifts and upgrade activations."""
        drawn: dict[tuple[str, float], str] = {}
        for event in self._history:
            if isinstance(event, FaultInjected) and window.contains(event.at):
                drawn.setdefault(("fault", event.at), describe_fault([event]))
            elif isinstance(event, FaultLifted) and window.contains(event.at):
                drawn.setdefault(("lifted", event.at), "undone")
            elif isinstance(event, UpgradeActivated) and window.contains(event.at):
                drawn.setdefault(("upgraded", event.at), f"{event.rules} activates at block {event.number}")
        return [
            f'<line class="{kind}" x1="{window.x(at)}" x2="{window.x(at)}" y1="{AXIS_PX - 8}" y2="{height}">'
            f"<title>{escape(text)}</title></line>"
            for (kind, at), text in drawn.items()
        ]


def gap_bars(runs: Sequence[FaultRun], bound: tuple[float, float] | None) -> str:
    """Return a bar chart of each fault's time to the next flashblock, with lines for the (p50, p99) bound."""
    if not runs:
        return ""
    height = 150
    base = 126
    maximum = max([run.gap_ms for run in runs] + ([bound[1]] if bound else [])) * 1.08 or 1.0
    width = (WIDTH_PX - LABEL_PX - RIGHT_PX) / len(runs)
    parts = [f'<svg viewBox="0 0 {WIDTH_PX} {height}" role="img" aria-label="time to the next flashblock">']
    for position, run in enumerate(runs):
        bar_height = run.gap_ms / maximum * (base - 14)
        x = LABEL_PX + (position + 0.15) * width
        bar_width = min(width * 0.7, 46)
        over = " over" if bound and run.gap_ms > bound[1] else ""
        parts.append(
            f'<rect class="bar{over}" x="{x:.1f}" y="{base - bar_height:.1f}" width="{bar_width:.1f}" '
            f'height="{bar_height:.1f}" rx="2"><title>fault {run.run}: {run.gap_ms:.0f} ms</title></rect>'
        )
        if len(runs) <= 25:
            middle = x + bar_width / 2
            parts.append(
                f'<text class="value" x="{middle:.1f}" y="{base - bar_height - 4:.1f}">{run.gap_ms:.0f}</text>'
            )
            parts.append(f'<text class="value" x="{middle:.1f}" y="{base + 14}">{run.run}</text>')
    for name, value in zip(("p50 bound", "tail bound"), bound or (), strict=False):
        y = base - value / maximum * (base - 14)
        parts.append(f'<line class="bound" x1="{LABEL_PX}" x2="{WIDTH_PX - RIGHT_PX}" y1="{y:.1f}" y2="{y:.1f}"/>')
        parts.append(f'<text class="name" x="{LABEL_PX - 8}" y="{y + 4:.1f}">{name} {value:.0f} ms</text>')
    parts.append(f'<text class="name" x="{LABEL_PX - 8}" y="{base + 14}">fault</text>')
    return "".join(parts) + "</svg>"


def stats_row(stats: Iterable[tuple[str, str]]) -> str:
    """Return an HTML row of (value, label) statistics."""
    return (
        f'<div class="stats">{"".join(f"<div><b>{value}</b><span>{name}</span></div>" for value, name in stats)}</div>'
    )


def _leader_spans(
    by_source: dict[str, list[FlashblockSeen]], conductor_sources: Iterable[str], end: float
) -> list[tuple[str, int, float, float]]:
    """Return (group, epoch, start, end) for each leader epoch, derived from the conductors' streams."""
    first: dict[int, tuple[float, str]] = {}
    for source in conductor_sources:
        for event in by_source[source]:
            known = first.get(event.epoch)
            if event.epoch and (known is None or event.at < known[0]):
                first[event.epoch] = (event.at, source.partition("/")[0])
    ordered = sorted((epoch, *value) for epoch, value in first.items())
    ends = [at for _, at, _ in ordered[1:]] + [end]
    return [(group, epoch, at, until) for (epoch, at, group), until in zip(ordered, ends, strict=False)]


def _axis(window: TimeWindow, height: int, zero: float) -> list[str]:
    step = window.step_s()
    count = int((window.begin - zero) / step)
    parts = []
    while (at := zero + count * step) <= window.end:
        if at >= window.begin:
            x = window.x(at)
            parts.append(f'<line class="grid" x1="{x}" x2="{x}" y1="{AXIS_PX - 6}" y2="{height}"/>')
            parts.append(f'<text class="tick" x="{x}" y="12">{round(count * step, 1):g} s</text>')
        count += 1
    return parts


def _band(window: TimeWindow, begin: float, end: float, kind: str, text: str, label: str = "") -> str:
    if end < window.begin or begin > window.end:
        return ""
    x = window.x(begin)
    width = max(1.5, window.x(end) - window.x(begin))
    shown = f'<text class="label" x="{x + 4}" y="12">{escape(label)}</text>' if label and width > 16 else ""
    rect = f'<rect class="{kind}" x="{x}" y="1" width="{width:.1f}" height="{LANE_PX - 2}" rx="2">'
    return f"{rect}<title>{escape(text)}</title></rect>{shown}"


def _ticks(window: TimeWindow, times: Sequence[float], kind: str, top: float, bottom: float) -> str:
    """Return all ticks of a lane as one SVG path."""
    if not times:
        return ""
    return f'<path class="{kind}" d="{"".join(f"M{window.x(at)} {top}V{bottom}" for at in times)}"/>'
