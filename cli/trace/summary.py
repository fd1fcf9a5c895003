"""``flashblocks trace summary``: choose the time window, and format its summary as a table."""

import shlex
import time
from collections.abc import Collection, Iterable, Iterator

import msgspec

from flashblocks.actors.component.terminal import wrap
from flashblocks.chaos.checking.service_levels import P99_SAMPLES_MIN
from flashblocks.cli.output import CommandError
from flashblocks.cli.times import Period, format_time
from flashblocks.cli.trace.source import HostFiles, Source, TraceFiles
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.hops import STAGES
from flashblocks.tracing.pause import PAUSE, format_pause
from flashblocks.tracing.summary import Row, Section, Summary, summarize
from flashblocks.tracing.window import last_span_time
from flashblocks.wire.urls import redact_secrets

WIDTH = 80
HOP_CELLS = 22
BAR_CELLS = 18
FAILOVERS_SHOWN_MAX = 5
EMPTY_HINT = "Try a longer period, or check that tracing is on."


def last_period(source: Source, last_s: float, *, is_running: bool) -> Period:
    """Return the last seconds: before now, or before the newest span in a stopped cluster's files.

    Raises:
        CommandError: If a stopped cluster has no trace files.
    """
    until = last_span_time(source.directory) if isinstance(source, TraceFiles) and not is_running else time.time()
    if until is None:
        raise CommandError(f"no traces {source.location}")
    return Period(max(0.0, until - last_s), until)


def read_summary(
    source: Source, period: Period, *, is_running: bool, kinds: Collection[str] = tuple(STAGES)
) -> Summary:
    """Summarize a period, after a running cluster has exported its spans. Raises CommandError if Jaeger fails."""
    since, until = period
    if is_running:
        until = max(since, min(until, time.time()))
        time.sleep(min(EXPORT_S, max(0.0, until + EXPORT_S - time.time())))
    summary = summarize(source.read_window(since, until), kinds)
    if isinstance(source, TraceFiles) and not isinstance(source, HostFiles):
        summary = msgspec.structs.replace(summary, data_dir=str(source.directory.resolve()))
    if summary.transactions.count or summary.transactions.waiting or summary.blocks.count or summary.failovers.count:
        return summary
    empty = f"This window has no finished traces {source.location}. {EMPTY_HINT}"
    return msgspec.structs.replace(summary, notes=[empty, *summary.notes])


def format_summary(summary: Summary, **source_options: object) -> list[str]:
    """Return the lines of the table. The commands for the examples repeat the *source_options* that are not None."""
    trace_options = format_options(**source_options)
    length = f"{round(summary.until - summary.since, 1):g} s"
    lines = [f"Traces of the {length} before {format_time(summary.until)}{describe_releases(summary)}"]
    sections = {"transactions": summary.transactions, "blocks": summary.blocks, "failovers": summary.failovers}
    for kind, section in sections.items():
        lines += ["", *_format_section(kind, section, trace_options)]
    notes = _format_notes(summary)
    return [*lines, *[""] * bool(notes), *notes]


def format_transactions(summary: Summary, **source_options: object) -> list[str]:
    """Return only the table of transactions, and the notes."""
    section = _format_section("transactions", summary.transactions, format_options(**source_options))
    return [*section, *_format_notes(summary)]


def format_options(**options: object) -> str:
    """Return the options that are not None as they are typed, each preceded by a space."""
    return "".join(
        f" --{name.replace('_', '-')} {shlex.quote(redact_secrets(str(value))) if value else ''}".rstrip()
        for name, value in options.items()
        if value is not None
    )


def describe_releases(summary: Summary) -> str:
    """Return the releases that recorded the traces as the end of a line, or nothing if they are unknown."""
    return f", release {' and '.join(summary.releases)}" if summary.releases else ""


def printable_p99_ms(row: Row) -> float | None:
    """Return a row's p99, or None if it has too few traces for one."""
    return row.p99_ms if row.count >= P99_SAMPLES_MIN else None


def format_p99(row: Row) -> str:
    """Return a row's p99 for a table, or a dash."""
    return "–" if printable_p99_ms(row) is None else f"{row.p99_ms:.1f}"


def explain_missing_p99(sections: Iterable[Section]) -> list[str]:
    """Return a note if a table of these sections has a dash in place of a p99."""
    is_missing = any(printable_p99_ms(row) is None for section in sections for row in section.hops)
    return [f"A p99 needs {P99_SAMPLES_MIN} traces."] if is_missing else []


def _format_notes(summary: Summary) -> list[str]:
    notes = [*summary.notes, *explain_missing_p99((summary.transactions, summary.blocks, summary.failovers))]
    return [line for note in notes for line in wrap(note, WIDTH).splitlines()]


def _format_section(kind: str, section: Section, trace_options: str) -> list[str]:
    longest_s = section.longest_wait_ms / 1000
    waiting = [f"  Still waiting: {section.waiting:,}, the oldest for {longest_s:.1f} s."] if section.waiting else []
    if section.total is None:
        return [f"{kind}: none {'ended' if waiting else 'traced'}", *waiting]
    lines = [f"{kind:<{HOP_CELLS}}{'count':>8}{'p50 ms':>10}{'p99 ms':>10}{'max ms':>10}"]
    hops = [_format_row(row, row.p50_ms / (section.total.p50_ms or 1)) for row in section.hops]
    if kind == "failovers":
        lines += [_format_row(msgspec.structs.replace(section.total, hop=PAUSE), 0), *hops]
    else:
        lines += [*hops, _format_row(section.total, 0), *waiting, *_format_waits(section)]
    if (slowest := section.slowest) is not None:
        who = "slowest one spends" if slowest.count == 1 else f"slowest 1 % ({slowest.count:,}) spend"
        lines += [
            f"  The {who} most extra time in {slowest.hop}: +{slowest.extra_ms:.1f} ms.",
            f"  Example ({slowest.trace_ms:.0f} ms): flashblocks trace {slowest.trace_id}{trace_options}",
        ]
    return lines


def _format_waits(section: Section) -> Iterator[str]:
    about = "About " if section.estimated_count > section.count else ""
    if earlier := section.failover_waits[:-FAILOVERS_SHOWN_MAX]:
        yield f"  {about}{sum(wait.count for wait in earlier):,} waited for failovers up to epoch {earlier[-1].epoch}."
    for wait in section.failover_waits[-FAILOVERS_SHOWN_MAX:]:
        pause = "" if wait.failover_pause_ms is None else f" ({format_pause(wait.failover_pause_ms)})"
        yield f"  {about}{wait.count:,} waited for the failover to epoch {wait.epoch}{pause}."


def _format_row(row: Row, share: float) -> str:
    bar = "█" * round(min(1.0, share) * BAR_CELLS)
    figures = f"{row.count:>8,}{row.p50_ms:>10.1f}{format_p99(row):>10}{row.max_ms:>10.1f}"
    return f"  {row.hop:<{HOP_CELLS - 2}}{figures}  {bar}".rstrip()
