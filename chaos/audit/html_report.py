"""Render an audit as a self-contained HTML page, in the style of the drill report."""

import time
from html import escape
from importlib.resources import files

from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.audit.stats import AuditStats, Timeline
from flashblocks.chaos.checking.checker import (
    CAME_LATER,
    CHANGED_RESULT,
    DUPLICATE,
    EQUIVOCATION,
    FORK,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    REORDERED,
    UNREADABLE,
)
from flashblocks.chaos.checking.evidence import INCONCLUSIVE, PASS
from flashblocks.chaos.checking.preconfirmations import format_unread_receipts
from flashblocks.chaos.reports.timeline_svg import LABEL_PX, RIGHT_PX, WIDTH_PX, TimelineChart, stats_row

RULE_DESCRIPTIONS = {
    GAP: "a flashblock index was missing or out of order",
    DUPLICATE: "a flashblock index was received twice",
    EQUIVOCATION: "two different flashblocks had the same block number and index",
    LOST_TRANSACTION: "a preconfirmed transaction is missing from its sealed block",
    LOST_FLASHBLOCK: "a flashblock has transactions that are missing from its sealed block",
    CAME_LATER: "a transaction was preconfirmed in one block and sealed in a later one",
    REORDERED: "transactions were sealed in a different order than they were streamed, or behind another one",
    CHANGED_RESULT: "a transaction was sealed with a different status, gas or logs than were streamed",
    FORK: "a sealed block was replaced by a different one",
    UNREADABLE: "a stream message could not be decoded as a flashblock",
}
BARS_HEIGHT_PX = 130
BARS_BASE_PX = 106


def render_audit_report(audit: Audit, rpc: str, now: float, *, final: bool = True) -> str:
    """Return the audit's HTML report. `rpc` names the node that served the sealed blocks."""
    stats = audit.stats(now)
    found = sum(stats.found.values())
    state = "still running" if not final else INCONCLUSIVE if stats.verdict == INCONCLUSIVE else ""
    title = f"{audit.source}: {_count_violations(found) if found or not state else state}"
    style = files("flashblocks.chaos.reports").joinpath("report.css").read_text()
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{escape(title)}</title><style>{style}</style></head><body>",
        f"<h1>{escape(title)}</h1>",
        f'<p class="sub">{_format_time(audit.started_at)} to {_format_time(now)}, sealed blocks from {escape(rpc)}. '
        f"The stream {'carries' if stats.tells_hashes else 'omits'} block hashes.</p>",
        *(f'<p class="sub">Not checked: {escape(text)}.</p>' for text in stats.doubts if final),
        '<p class="sub">No preconfirmation was checked.</p>' if final and not stats.preconfirmations else "",
        f'<p class="sub">{format_unread_receipts(stats.unread_receipts)}.</p>' if stats.unread_receipts else "",
        f"<section>{_stats_section(stats)}</section>",
        _rules_table(stats, PASS if not state else INCONCLUSIVE),
        f"<section><h3>Longest wait for a flashblock, milliseconds; red bars have violations</h3>"
        f'<div class="picture">{_interval_chart(audit.timeline)}</div></section>',
        _findings_section(audit),
        "</body></html>",
    ]
    return "\n".join(parts)


def _stats_section(stats: AuditStats) -> str:
    interval = stats.interval
    sealed = stats.until_sealed
    entries = (
        (f"{stats.preconfirmations}", "preconfirmed transactions"),
        (f"{stats.honoured}", "honoured"),
        (f"{stats.unchecked}", "unchecked"),
        (f"{stats.not_in_block}", "not in their block"),
        (f"{stats.came_later}", "of these, in a later block"),
        (f"{stats.moved}", "reordered"),
        (f"{stats.changed}", "with another result"),
        (f"{stats.broken_percent:.4f} %", "not honoured"),
        (f"{stats.flashblocks}", "flashblocks"),
        (f"{stats.blocks}", "blocks"),
        (f"{interval.p50:.0f} ± {interval.deviation:.0f} ms", f"flashblock interval; {interval.format_tail()}"),
        (f"{sealed.p50:.0f} ms", f"median time to seal; {sealed.format_tail()}"),
        (f"{stats.longest_silence_ms:.0f} ms", "longest silence"),
        (f"{stats.connections}", "connections"),
        (f"{stats.disconnected_s:.0f} s", "disconnected"),
    )
    return stats_row(entries)


def _rules_table(stats: AuditStats, unviolated: str) -> str:
    rows = "".join(
        f'<tr><td><span class="badge {"fail" if rule in stats.found else unviolated}">{escape(rule)}</span></td>'
        f'<td class="number">{stats.found.get(rule, 0)}</td><td class="wide">{escape(text)}</td></tr>'
        for rule, text in RULE_DESCRIPTIONS.items()
    )
    return f'<div class="table"><table><tr><th>rule</th><th class="number">count</th><th></th></tr>{rows}</table></div>'


def _interval_chart(timeline: Timeline) -> str:
    """Return an SVG bar chart of the longest wait for a flashblock in each timeline bin."""
    longest_ms = max(each.longest_ms for each in timeline.bins) or 1.0
    width = (WIDTH_PX - LABEL_PX - RIGHT_PX) / len(timeline.bins)
    parts = [f'<svg viewBox="0 0 {WIDTH_PX} {BARS_HEIGHT_PX}" role="img" aria-label="longest wait over time">']
    for position, each in enumerate(timeline.bins):
        bar_height = max(1.0, each.longest_ms / longest_ms * (BARS_BASE_PX - 14))
        x = LABEL_PX + position * width
        over = " over" if each.findings else ""
        text = f"{_format_time(timeline.started_at + position * timeline.width_s)}: {each.flashblocks} flashblocks, "
        text += f"longest wait {each.longest_ms:.0f} ms"
        text += f", {_count_violations(each.findings)}" if each.findings else ""
        parts.append(
            f'<rect class="bar{over}" x="{x:.1f}" y="{BARS_BASE_PX - bar_height:.1f}" '
            f'width="{max(1.0, width * 0.85):.1f}" height="{bar_height:.1f}"><title>{text}</title></rect>'
        )
    parts.append(f'<text class="name" x="{LABEL_PX - 8}" y="18">{longest_ms:.0f} ms</text>')
    parts.append(f'<text x="{LABEL_PX}" y="{BARS_BASE_PX + 15}">{_format_time(timeline.started_at)}</text>')
    parts.append(f'<text class="name" x="{WIDTH_PX - RIGHT_PX}" y="{BARS_BASE_PX + 15}">')
    return "".join(parts) + f"{_format_time(timeline.started_at + len(timeline.bins) * timeline.width_s)}</text></svg>"


def _findings_section(audit: Audit) -> str:
    if not audit.findings:
        return ""
    pictures = [
        f"<details open><summary>{escape(rule)}: stream around the latest violation</summary>"
        f'<div class="picture">{TimelineChart(events).subscribers(rule)}</div></details>'
        for rule, events in audit.context_by_rule.items()
        if events
    ]
    items = "".join(
        f"<li>{_format_time(each.at)} <b>{escape(each.rule)}</b>: {escape(each.text)}</li>"
        for each in reversed(audit.findings)
    )
    return f'<section>{"".join(pictures)}<h3>Recent violations</h3><ul class="broken">{items}</ul></section>'


def _count_violations(count: int) -> str:
    return "1 violation" if count == 1 else f"{count or 'no'} violations"


def _format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))
