"""``flashblocks trace compare``: read two runs or periods, and print which hops got worse."""

import argparse
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from flashblocks.actors.component.terminal import wrap
from flashblocks.chaos.checking.evidence import FAIL, INCONCLUSIVE, PASS
from flashblocks.cli.output import CommandError, print_json, print_line
from flashblocks.cli.remote_load import exit_status
from flashblocks.cli.times import PERIOD_EXAMPLES, Period, format_time, parse_period
from flashblocks.cli.trace.saved_summary import load_summary
from flashblocks.cli.trace.source import TraceFiles, open_source
from flashblocks.cli.trace.summary import (
    HOP_CELLS,
    WIDTH,
    describe_releases,
    explain_missing_p99,
    format_options,
    format_p99,
    last_period,
    printable_p99_ms,
    read_summary,
)
from flashblocks.tracing import names
from flashblocks.tracing.comparison import (
    SAMPLES_MIN,
    TOO_FEW,
    WORSE,
    HopChange,
    compare_hops,
    count_samples,
    overall_verdict,
)
from flashblocks.tracing.summary import Row, Section, Summary

ROOTS = {"transactions": names.SEND, "blocks": names.BLOCK, "failovers": names.FAILOVER}
NEEDED = {"transactions": "transactions in {} flashblocks", "blocks": "{} blocks", "failovers": "{} failovers"}
LABELS = ("before", "after")
SIDE_CELLS = 25


class Side(NamedTuple):
    """One run or period. `locate` returns the options with which ``trace`` finds one of its traces, or None."""

    name: str
    summary: Summary
    section: Section
    locate: Callable[[str], str | None]


class SideReader:
    """Reads the sides that a user has named. The options select the cluster of a period."""

    def __init__(self, options: argparse.Namespace, kind: str, is_running: Callable[[Path | None], bool]) -> None:
        self._selection = {"name": options.name, "data_dir": options.data_dir, "jaeger": options.jaeger}
        self._directory_s = getattr(options, "last", math.inf)
        self._kind = kind
        self._is_running = is_running
        self._now = time.time()

    def read(self, text: str) -> Side:
        """Read a saved summary, a directory with trace files, or a period."""
        path = Path(text)
        if text and path.is_dir():
            return self._read_directory(path)
        if text and path.exists():
            return self._read_file(path)
        try:
            period = parse_period(text, self._now)
        except ValueError as error:
            raise CommandError(
                f"{text!r} is no file or directory, and no period such as {PERIOD_EXAMPLES}: {error}"
            ) from None
        return self._read_cluster(text, period)

    def read_latest(self, last_s: float, before: Summary) -> Side:
        """Read the cluster's last seconds, except those that the other side has."""
        return self._read_cluster("latest", None, last_s, before.until)

    def _read_cluster(self, name: str, period: Period | None, last_s: float = 0.0, not_before: float = 0.0) -> Side:
        with open_source(**self._selection) as source:
            is_running = self._is_running(self._selection["data_dir"])
            if period is None:
                since, until = last_period(source, last_s, is_running=is_running)
                period = Period(not_before if since < not_before < until else since, until)
            summary = read_summary(source, period, is_running=is_running, kinds=(ROOTS[self._kind],))
        return self._side(name, summary, lambda _: format_options(**self._selection))

    def _read_directory(self, path: Path) -> Side:
        source = TraceFiles(path)
        is_running = self._is_running(path)
        period = last_period(source, self._directory_s, is_running=is_running)
        summary = read_summary(source, period, is_running=is_running, kinds=(ROOTS[self._kind],))
        return self._side(str(path), summary, lambda _: format_options(data_dir=path))

    def _read_file(self, path: Path) -> Side:
        summary = load_summary(path)

        def locate(trace_id: str) -> str | None:
            places = (path, *([Path(summary.data_dir)] if summary.data_dir else []))
            if found := next((place for place in places if TraceFiles(place).by_id(trace_id)), None):
                return format_options(data_dir=found)
            with suppress(CommandError), open_source(**self._selection) as source:
                if source.by_id(trace_id):
                    return format_options(**self._selection)
            return None

        return self._side(str(path), summary, locate)

    def _side(self, name: str, summary: Summary, locate: Callable[[str], str | None]) -> Side:
        return Side(name, summary, getattr(summary, self._kind), locate)


def show_comparison(before: Side, after: Side, kind: str, *, as_json: bool) -> int:
    """Print the comparison, and return the exit status: 1 if a hop got worse, and 2 if that is unknown."""
    if after.section.total and after.section.total.p10_ms is None:
        raise CommandError(f"{after.name} has no p10, so it can only be the first run; name its data directory instead")
    changes = compare_hops(before.section, after.section)
    verdict = overall_verdict(changes)
    sides = dict(zip(LABELS, (before, after), strict=True))
    examples = {label: _find_example(side, changes) for label, side in sides.items()}
    notes = [*_collect_notes(sides), *explain_missing_p99(side.section for side in sides.values())]
    if as_json:
        print_json(
            {
                "verdict": verdict,
                "worse": [change.hop for change in changes if change.verdict == WORSE],
                "kind": kind,
                **{label: _side_json(side) | {"example": examples[label]} for label, side in sides.items()},
                "hops": list(map(_change_json, changes)),
                "notes": notes,
            }
        )
    else:
        lines = [_format_side(label, side) for label, side in sides.items()]
        lines += ["", *_format_table(kind, changes), ""]
        for text in (*notes, *_format_verdict(kind, changes)):
            lines += wrap(text, WIDTH).splitlines()
        lines += [_format_example(label, example) for label, example in examples.items() if example]
        print_line("\n".join(lines))
    return exit_status({WORSE: FAIL, TOO_FEW: INCONCLUSIVE}.get(verdict, PASS))


def _find_example(side: Side, changes: list[HopChange]) -> dict[str, str | None] | None:
    """Return a typical trace, or the slowest if only the slow end has changed, with the command that shows it."""
    section = side.section
    is_slow_end = {change.percentile for change in changes if change.verdict == WORSE} == {"p90"}
    trace_id = section.typical_trace_id
    if section.slowest and (is_slow_end or trace_id is None):
        trace_id = section.slowest.trace_id
    if trace_id is None:
        return None
    selection = side.locate(trace_id)
    return {"trace_id": trace_id, "command": None if selection is None else f"flashblocks trace {trace_id}{selection}"}


def _collect_notes(sides: dict[str, Side]) -> Iterator[str]:
    for label, side in sides.items():
        yield from (f"{label.capitalize()}: {note}" for note in side.summary.notes)
    summaries = [side.summary for side in sides.values()]
    overlap_s = min(summary.until for summary in summaries) - max(summary.since for summary in summaries)
    if overlap_s >= 1 and len({summary.data_dir for summary in summaries}) == 1:
        yield f"The sides overlap by {overlap_s:.0f} s. The traces that they share can hide a change."


def _side_json(side: Side) -> dict[str, Any]:
    summary = side.summary
    return {"source": side.name, "since": summary.since, "until": summary.until, "releases": summary.releases}


def _change_json(change: HopChange) -> dict[str, Any]:
    def figures(row: Row | None) -> dict[str, Any] | None:
        if row is None:
            return None
        found = {name: value for name, value in msgspec.structs.asdict(row).items() if name != "hop"}
        return found | {"p99_ms": printable_p99_ms(row)}

    return msgspec.structs.asdict(change) | {"before": figures(change.before), "after": figures(change.after)}


def _format_side(label: str, side: Side) -> str:
    summary = side.summary
    period = f"{summary.until - summary.since:.0f} s until {format_time(summary.until)}"
    return f"{label + ':':<8}{side.name}, {period}{describe_releases(summary)}"


def _format_table(kind: str, changes: list[HopChange]) -> Iterator[str]:
    def columns(count: str, p50: str, p99: str) -> str:
        return f"{count:>7}{p50:>9}{p99:>9}"

    def figures(row: Row | None) -> str:
        return (
            columns("0", "–", "–") if row is None else columns(f"{row.count:,}", f"{row.p50_ms:.1f}", format_p99(row))
        )

    cells = min(HOP_CELLS, max(len(kind), *(len(change.hop) + 2 for change in changes)))
    yield " " * cells + "".join(f"{label:>7}".ljust(SIDE_CELLS) for label in LABELS).rstrip()
    yield f"{kind:<{cells}}" + 2 * columns("count", "p50 ms", "p99 ms")
    for change in changes:
        remark = change.verdict if change.percentile or change.verdict == TOO_FEW else ""
        yield f"  {change.hop:<{cells - 2}}{figures(change.before)}{figures(change.after)}  {remark}".rstrip()


def _format_verdict(kind: str, changes: list[HopChange]) -> Iterator[str]:
    if few := [change for change in changes if change.verdict == TOO_FEW]:
        before = min(count_samples(change.before) for change in few)
        after = min(count_samples(change.after) for change in few)
        yield (
            f"Too few samples: a hop needs {NEEDED[kind].format(SAMPLES_MIN)} on each side, and has {before} before "
            f"and {after} after. Compare longer runs."
        )
    if worse := [change for change in changes if change.verdict == WORSE]:
        rises = (f"{change.hop} ({change.percentile} {change.change_ms:+.1f} ms)" for change in worse)
        yield f"Worse: {', '.join(rises)}."
    elif not few:
        yield "No hop got worse."


def _format_example(label: str, example: dict[str, str | None]) -> str:
    missing = f"{example['trace_id']} is not in the file; trace summary --save FILE keeps it"
    return f"{f'Example {label}:':<16}{example['command'] or missing}"
