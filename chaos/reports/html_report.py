"""Render drill results as a self-contained HTML page with verdicts, timings and timeline charts."""

import time
from collections.abc import Mapping, Sequence
from html import escape
from importlib.resources import files
from pathlib import Path

from flashblocks.chaos.checking.checker import check
from flashblocks.chaos.checking.evaluation import DrillResult, FaultRun, guarantees_held
from flashblocks.chaos.checking.evidence import unobserved_guarantees
from flashblocks.chaos.drills.definition import DrillEntry
from flashblocks.chaos.history import DrillStarted, HistoryEvent
from flashblocks.chaos.reports.saved_traces import trace_command, traces_in
from flashblocks.chaos.reports.summary import (
    format_bound,
    format_cluster,
    format_experience,
    format_ms,
    format_pause_figures,
    format_pauses,
    longest_gap_ms,
    named_traces,
)
from flashblocks.chaos.reports.timeline_svg import TimelineChart, gap_bars, stats_row
from flashblocks.tracing.pause import PAUSE, format_silence

CLOSE_UPS_MAX = 12
VIOLATIONS_MAX = 50
GUARANTEE_LABELS = {
    1: "no equivocation",
    2: "no preconfirmation lost",
    3: "one block per height",
    4: "no stale leader publishes",
    5: "every index once, in order",
    6: "pending never null or stale",
}
LEGEND = (
    ("var(--g0)", "leader (epoch)"),
    ("var(--faulty)", "faulty until back in sync"),
    ("var(--first)", "index 0"),
    ("var(--tick)", "flashblock"),
    ("var(--silence)", "no flashblock"),
    ("var(--fault)", "fault"),
    ("var(--lifted)", "undone"),
    ("var(--upgraded)", "network upgrade"),
)

DrillOutcome = tuple[str, Sequence[HistoryEvent], DrillResult]


def render_report(
    outcomes: Sequence[DrillOutcome], catalogue: Mapping[str, DrillEntry], directory: Path | None = None
) -> str:
    """Return the HTML report. `catalogue` has the bounds of built-in drills, and `directory` the saved traces."""
    named = {each.trace_id for _, _, result in outcomes for _, each in named_traces(result)}
    saved = {} if directory is None else dict.fromkeys(traces_in(directory, named), directory)
    style = files("flashblocks.chaos.reports").joinpath("report.css").read_text()
    failed = sum(result.verdict == "fail" for _, _, result in outcomes)
    inconclusive = sum(result.verdict == "inconclusive" for _, _, result in outcomes)
    counts = [
        f"{count} of {len(outcomes)} {word}"
        for count, word in ((failed, "failed"), (inconclusive, "inconclusive"))
        if count
    ]
    title = f"Drills: {', '.join(counts) or ('all guarantees held' if outcomes else 'none was run')}"
    started_at = min(
        (event.at for _, history, _ in outcomes for event in history[:1] if isinstance(event, DrillStarted)), default=0
    )
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(started_at)) if started_at else "at an unknown time"
    drills = "1 drill" if len(outcomes) == 1 else f"{len(outcomes)} drills"
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{escape(title)}</title><style>{style}</style></head><body>",
        f"<h1>{escape(title)}</h1>",
        f'<p class="sub">{drills}, started {when}. Evaluated from the recorded histories alone: '
        "the observations of stream subscribers and of RPC clients.</p>",
        _overview_table(outcomes, catalogue),
        *(_drill_section(*outcome, catalogue.get(outcome[2].drill), saved) for outcome in outcomes),
        "</body></html>",
    ]
    return "\n".join(parts)


def _overview_table(outcomes: Sequence[DrillOutcome], catalogue: Mapping[str, DrillEntry]) -> str:
    rows = []
    for name, _, result in outcomes:
        drill = catalogue.get(result.drill)
        rows.append(
            f'<tr><td><a href="#{escape(name)}">{escape(name)}</a></td><td>{_badge(result.verdict)}</td>'
            f'<td class="number">{result.fault_count}</td>'
            f'<td class="number">{result.at_stake}</td>'
            f'<td class="number">{format_ms(result.longest_silence_ms)}</td>'
            f'<td class="number">{format_ms(result.wait_ms_max)}</td>'
            f'<td class="number">{format_pause_figures(result)[0]}</td>'
            f'<td class="number">{result.gap_ms_p50:.0f}</td>'
            f'<td class="number">{longest_gap_ms(result):.0f}</td>'
            f"<td>{escape(format_bound(drill.bound if drill else None))}{_bound_mark(result.within_bound)}</td>"
            f'<td class="number">{result.lost}</td><td class="number">{result.duplicates}</td>'
            f'<td class="number">{result.gaps}</td><td class="number">{result.flashblocks}</td></tr>'
        )
    heads = (
        "faults",
        "at stake",
        "longest silence, ms",
        "longest wait, ms",
        f"{PAUSE}, p50 ms",
        "next flashblock, p50 ms",
        "max ms",
    )
    more = ("lost", "duplicates", "gaps", "flashblocks")
    header = "".join(f'<th class="number">{head}</th>' for head in heads) + "<th>bound p50 / tail</th>"
    header += "".join(f'<th class="number">{head}</th>' for head in more)
    return f'<div class="table"><table><tr><th>drill</th><th>verdict</th>{header}</tr>{"".join(rows)}</table></div>'


def _drill_section(
    name: str, history: Sequence[HistoryEvent], result: DrillResult, drill: DrillEntry | None, saved: Mapping[str, Path]
) -> str:
    chart = TimelineChart(history)
    runs = sorted(result.runs, key=lambda run: -run.gap_ms)[:CLOSE_UPS_MAX]
    limits = (drill.bound.p50_ms, drill.bound.p99_ms) if drill is not None and drill.bound is not None else None
    parts = [f'<section id="{escape(name)}"><div class="head"><h2>{escape(name)}</h2>{_badge(result.verdict)}</div>']
    header = next((event for event in history if isinstance(event, DrillStarted)), None)
    if header is not None and (title := header.title or (drill.title if drill is not None else "")):
        parts.append(f'<p class="sub">Fault: {escape(title)}. Expected stream behaviour: {header.expect}.</p>')
    if result.cluster:
        parts.append(f'<p class="sub">Cluster: {escape(format_cluster(result.cluster, result.hosts))}.</p>')
    parts.append(_violation_list(result))
    if result.verdict == "fail":
        parts.append(_broken_preconfirmations(history))
    parts += [f'<p class="warning">Not checked: {escape(text)}.</p>' for text in result.doubts]
    parts += [_paragraph(format_experience(result)), _guarantee_badges(result, history), _stats_row(result)]
    parts += [_paragraph(format_pauses(result), "sub"), _trace_table(result, saved)]
    if result.runs or chart.sightings:
        parts += ["<h3>Timeline</h3>", f'<div class="picture">{chart.overview()}</div>', _legend()]
    if len(result.runs) > 1:
        parts.append("<h3>Time to the next flashblock, milliseconds</h3>")
        parts.append(f'<div class="picture">{gap_bars(result.runs, limits)}</div>')
    if result.runs:
        parts.append(_close_ups(chart, runs, result.interval_ms))
        parts.append(_runs_table(result.runs, {each.run: each.held_ms for each in result.faults}))
    return "".join(parts) + "</section>"


def _paragraph(lines: Sequence[str], style: str = "experience") -> str:
    return f'<p class="{style}">{"<br>".join(map(escape, lines))}</p>' if lines else ""


def _stats_row(result: DrillResult) -> str:
    """Return the counts. The load's own counts are left out, because it is stopped with transactions under way."""
    entries = (
        (f"{result.fault_count}", "faults"),
        (f"{result.flashblocks}", "flashblocks"),
        (f"{result.blocks}", "blocks"),
        (f"{result.preconfirmations}", "preconfirmations"),
        (f"{result.honoured} / {result.broken} / {result.unchecked}", "honoured / broken / unchecked"),
        (f"{result.seed}", "seed"),
    )
    return stats_row(entries)


def _guarantee_badges(result: DrillResult, history: Sequence[HistoryEvent]) -> str:
    """Return a badge for each guarantee, except those that an audit of another chain cannot observe."""
    unobserved = unobserved_guarantees(history)
    style, mark = ("inconclusive", "?") if result.doubts else ("pass", "✓")
    chips = [
        f'<span class="badge {style if held else "fail"}">'
        f"{mark if held else '✗'} {number} {GUARANTEE_LABELS[number]}</span>"
        for number, held in guarantees_held(result).items()
        if not held or number not in unobserved
    ]
    return f'<div class="guarantees">{"".join(chips)}</div>'


def _violation_list(result: DrillResult) -> str:
    if not result.violations:
        return ""
    items = "".join(f"<li>{escape(text)}</li>" for text in result.violations[:VIOLATIONS_MAX])
    more = len(result.violations) - VIOLATIONS_MAX
    return f'<ul class="broken">{items}</ul>' + (f'<p class="broken">… and {more} more</p>' if more > 0 else "")


def _broken_preconfirmations(history: Sequence[HistoryEvent]) -> str:
    report = check(history)
    streamed, broken = report.tally.seen, report.broken
    items = "".join(f"<li>{escape(str(each))}</li>" for each in broken)
    title = f"{len(broken)} of {streamed} preconfirmed transactions were lost, moved, reordered or changed"
    return f'<details><summary>{title}</summary><ul class="broken">{items}</ul></details>' if broken else ""


def _trace_table(result: DrillResult, saved: Mapping[str, Path]) -> str:
    rows = []
    for label, each in named_traces(result):
        command = f"{trace_command(each.trace_id, saved.get(each.trace_id))} --open"
        link = f'<br><a href="{escape(each.jaeger)}">in the cluster’s Jaeger, while it runs</a>' if each.jaeger else ""
        rows.append(f'<tr><td>{escape(label)}</td><td class="wide"><code>{escape(command)}</code>{link}</td></tr>')
    header = "<tr><th>trace of</th><th>open it in Jaeger</th></tr>"
    return f"<h3>Traces</h3><table>{header}{''.join(rows)}</table>" if rows else ""


def _legend() -> str:
    items = "".join(f'<i style="background:{colour}"></i>{text}' for colour, text in LEGEND)
    return f'<p class="legend">{items} – small ticks in a group\'s lane are flashblocks from its conductor</p>'


def _close_ups(chart: TimelineChart, runs: Sequence[FaultRun], interval_ms: float | None) -> str:
    parts = []
    for position, run in enumerate(runs):
        target = "/".join(filter(None, (run.group, run.actor)))
        cost = format_silence(run.silence_ms, interval_ms)
        title = f"fault {run.run}: {run.fault} {target}, {cost}, next flashblock after {run.gap_ms:.0f} ms"
        opened = " open" if position == 0 else ""
        drawn = chart.close_up(run)
        parts.append(f'<details{opened}><summary>{escape(title)}</summary><div class="picture">{drawn}</div></details>')
    return f"<h3>Fault details, slowest recovery first</h3>{''.join(parts)}"


def _runs_table(runs: Sequence[FaultRun], held_ms: Mapping[int, float | None]) -> str:
    rows = "".join(
        f'<tr><td class="number">{run.run}</td><td>{escape(run.fault)}</td><td>{escape(run.group)}</td>'
        f'<td class="wide">{escape(run.actor)}</td><td class="number">{format_ms(held_ms.get(run.run))}</td>'
        f"<td>{escape(run.leader)} → {escape(run.new_leader)}</td>"
        f'<td class="number">{run.epoch}</td><td class="number">{", ".join(map(str, run.failover_pauses_ms))}</td>'
        f'<td class="number">{run.gap_ms:.0f}</td>'
        f'<td class="number">{run.silence_ms:.0f}</td><td class="number">{run.restored_ms / 1000:.1f}</td></tr>'
        for run in runs
    )
    header = (
        '<tr><th class="number">fault</th><th>kind</th><th>group</th><th>actor</th>'
        '<th class="number">in effect, ms</th><th>leader</th>'
        f'<th class="number">epoch</th><th class="number">{PAUSE}, ms</th><th class="number">next flashblock, ms</th>'
        '<th class="number">longest silence, ms</th><th class="number">back in sync, s</th></tr>'
    )
    return f"<details><summary>All faults</summary><table>{header}{rows}</table></details>"


def _badge(verdict: str) -> str:
    return f'<span class="badge {escape(verdict)}">{escape(verdict)}</span>'


def _bound_mark(within: bool | None) -> str:
    return "" if within is None else (" ✓" if within else " ✗")
