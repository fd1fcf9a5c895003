"""``flashblocks trace summary``: choose the time window, and format its summary as a table."""

from __future__ import annotations

import shlex
import textwrap
import time

import msgspec

from flashblocks.cli.output import CommandError
from flashblocks.cli.trace_source import Source, TraceFiles
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.summary import Row, Section, Summary, summarize
from flashblocks.tracing.window import last_span_time

WIDTH = 80
HOP_CELLS = 22
BAR_CELLS = 26
EMPTY_HINT = "Try a longer --last, or check that tracing is on."


def read_summary(source: Source, last_s: float, *, is_running: bool) -> Summary:
    """Summarize the last seconds: before now, or before the newest span in a stopped cluster's files.

    Raises:
        CommandError: If a stopped cluster has no trace files, or Jaeger fails.
    """
    until: float | None = time.time()
    if is_running:
        time.sleep(EXPORT_S)
    elif isinstance(source, TraceFiles):
        until = last_span_time(source.directory)
    if until is None:
        raise CommandError(f"no traces {source.location}")
    summary = summarize(source.read_window(max(0.0, until - last_s), until))
    if summary.transactions.count or summary.blocks.count or summary.failovers.count:
        return summary
    empty = f"This window has no finished traces {source.location}. {EMPTY_HINT}"
    return msgspec.structs.replace(summary, notes=[empty, *summary.notes])


def format_summary(summary: Summary, **source_options: object) -> list[str]:
    """Return the lines of the table. The commands for the examples repeat the *source_options* that are not None."""
    trace_options = "".join(
        f" --{name.replace('_', '-')} {shlex.quote(str(value)) if value else ''}".rstrip()
        for name, value in source_options.items()
        if value is not None
    )
    until = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(summary.until))
    lines = [f"Traces of the {round(summary.until - summary.since, 1):g} s before {until}"]
    sections = {"transactions": summary.transactions, "blocks": summary.blocks, "failovers": summary.failovers}
    for kind, section in sections.items():
        lines += ["", *_format_section(kind, section, trace_options)]
    if summary.notes:
        lines.append("")
    for note in summary.notes:
        lines += textwrap.wrap(note, WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return lines


def _format_section(kind: str, section: Section, trace_options: str) -> list[str]:
    if section.total is None:
        return [f"{kind}: none traced"]
    lines = [f"{kind:<{HOP_CELLS}}{'count':>8}{'p50 ms':>10}{'p99 ms':>10}"]
    lines += [_format_row(row, row.p50_ms / (section.total.p50_ms or 1)) for row in section.hops]
    lines.append(_format_row(section.total, 0))
    if (slowest := section.slowest) is not None:
        lines += [
            f"  The slowest 1 % ({slowest.count:,}) spend most extra time in {slowest.hop}: "
            f"+{slowest.extra_ms:.1f} ms.",
            f"  Example ({slowest.trace_ms:.0f} ms): flashblocks trace {slowest.trace_id}{trace_options}",
        ]
    return lines


def _format_row(row: Row, share: float) -> str:
    bar = "█" * round(min(1.0, share) * BAR_CELLS)
    return f"  {row.hop:<{HOP_CELLS - 2}}{row.count:>8,}{row.p50_ms:>10.1f}{row.p99_ms:>10.1f}  {bar}".rstrip()
