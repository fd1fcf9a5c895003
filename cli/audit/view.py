"""Terminal rendering for ``flashblocks audit``."""

import time

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.audit.stats import AuditStats

VIOLATIONS_SHOWN_MAX = 8


def live_panel(audit: Audit, now: float, width: int) -> RenderableType:
    """Render the audit's current position, statistics and latest violations."""
    figures = audit.stats(now)
    last = audit.last
    where = "waiting for a flashblock" if last is None else f"block {last.number}, index {last.index}"
    if last is not None and now - last.at > 1:
        where += f", {now - last.at:.0f} s ago"
    lines = [
        Text(
            f"{time.strftime('%H:%M:%S', time.localtime(each.at))}  {each.rule}: {each.text}",
            "red",
            overflow="ellipsis",
        )
        for each in list(audit.findings)[-VIOLATIONS_SHOWN_MAX:]
    ]
    for line in lines:
        line.no_wrap = True
    s = int(now - audit.started_at)
    footer = f"{s // 3600:d}:{s // 60 % 60:02d}:{s % 60:02d} · Ctrl-C stops the audit"
    return Panel(
        Group(Text(where), "", statistics_table(figures), "", *lines),
        title=audit.source,
        subtitle=footer,
        border_style="blue",
        width=width,
    )


def statistics_table(figures: AuditStats) -> Table:
    """Render the audit statistics, one per row."""
    interval = figures.interval
    sealed = figures.until_sealed
    rows = [
        ("checked", f"{figures.blocks} blocks, {figures.flashblocks} flashblocks"),
        ("preconfirmed", f"{figures.preconfirmations} transactions"),
        ("  honoured", f"{figures.honoured}"),
        ("  not honoured", f"{figures.broken} ({figures.broken_percent:.4f} %)"),
        ("    not in their block", f"{figures.not_in_block}, of which {figures.came_later} in a later block"),
        ("    reordered", f"{figures.moved}"),
        ("    with another result", f"{figures.changed}"),
        ("  unchecked", f"{figures.unchecked}"),
        (
            "flashblock interval",
            f"{interval.p50:.0f} ± {interval.deviation:.0f} ms, {interval.format_tail()}",
        ),
        ("longest silence", f"{figures.longest_silence_ms:.0f} ms"),
        ("time to seal", f"p50 {sealed.p50:.0f} ms, {sealed.format_tail()}"),
        ("violations", ", ".join(f"{count} × {rule}" for rule, count in figures.found.items()) or "none"),
        ("connections", f"{figures.connections}, disconnected for {figures.disconnected_s:.1f} s"),
    ]
    grid = Table.grid(padding=(0, 3))
    for name, value in rows:
        grid.add_row(name, Text(value, "red" if name == "violations" and figures.found else ""))
    if figures.stream_error:
        grid.add_row("stream", Text(f"last error: {figures.stream_error}"))
    if figures.unanswered:
        grid.add_row("RPC", Text(f"{figures.unanswered} calls failed: {figures.rpc_error}"))
    return grid
