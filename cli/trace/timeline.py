"""``flashblocks trace events``: what happened in a period, one line for each event."""

import argparse
import json
import math
import time
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from flashblocks.cli.output import CommandError, print_json, print_line
from flashblocks.cli.times import AROUND_S, Period, format_time, parse_period, parse_time, period_between
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.cli.trace.source import Source, TraceFiles
from flashblocks.cli.trace.summary import format_options
from flashblocks.cli.trace.timeline_options import LAST_S
from flashblocks.tracing import names
from flashblocks.tracing.context import run_name
from flashblocks.tracing.reader import Span
from flashblocks.tracing.window import last_span_time

TARGETS_SHOWN_MAX = 2
SEARCH_RESULTS_MAX = 200


def show_timeline(source: Source, options: argparse.Namespace, *, is_running: bool) -> None:
    """Print the events of the period that *options* select.

    Raises:
        CommandError: If the period is invalid, or there are no trace files.
    """
    stopped_at = None
    if isinstance(source, TraceFiles) and not is_running and (stopped_at := last_span_time(source.directory)) is None:
        raise CommandError(f"no traces {source.location}")
    period = _select_period(options, stopped_at)
    window = source.read_events(*period)
    notes = window.notes
    if stopped_at is not None and stopped_at < period.since:
        notes.append(f"The last span {source.location} is from {format_time(stopped_at)}.")
    if not window.spans and is_running and not source.read_events(0, time.time()).spans:  # not even its start
        notes.append(f"There are no events of any time {source.location}; check that tracing is on.")
    jaeger = source.url if is_running or isinstance(source, Jaeger) else None
    events = [describe_event(span, jaeger) for span in window.spans]
    search = jaeger and _search_link(jaeger, period, window.spans)
    if options.json:
        print_json({"since": period.since, "until": period.until, "events": events, "jaeger": search, "notes": notes})
        return
    count = f"{len(events) or 'no'} event{'' if len(events) == 1 else 's'}"
    lines = [f"{count} from {format_time(period.since)} to {format_time(period.until)}", *_format_rows(events), *notes]
    if events and search:
        lines.append(f"in Jaeger: {search}")
    elif events:
        source_options = format_options(name=options.name, data_dir=options.data_dir)
        lines.append(f"to see one, by the id in the last column: flashblocks trace ID{source_options} [--open]")
    print_line("\n".join(lines))


def describe_event(span: Span, jaeger: str | None) -> dict[str, Any]:
    """Return the JSON form of an event, for the command and the live page."""
    return {
        "kind": span.attributes[names.EVENT_KIND],
        "target": span.attributes[names.EVENT_TARGET],
        "detail": span.attributes.get(names.EVENT_DETAIL, ""),
        "started_at": span.start,
        "duration_ms": round(1000 * span.seconds, 3),
        "trace_id": span.trace_id,
        "jaeger": jaeger and f"{jaeger}/trace/{span.trace_id}",
    }


def _select_period(options: argparse.Namespace, stopped_at: float | None) -> Period:
    given = vars(options)
    if sum(("at" in given, "last" in given, "since" in given or "until" in given)) > 1:
        raise CommandError("name one period: with a time or --at, with --last, or with --since and --until", status=2)
    if "around" in given and "at" not in given:
        raise CommandError("--around needs a time, as in: flashblocks trace 14:03 --around 10m", status=2)
    now = time.time()
    try:
        if "at" in given:
            return parse_period(options.at, now, given.get("around", AROUND_S))
        if "since" in given:
            return period_between(options.since, given.get("until", "now"), now)
        until = parse_time(options.until, now) if "until" in given else stopped_at or now
    except ValueError as error:
        raise CommandError(str(error), status=2) from None
    return Period(max(0.0, until - given.get("last", LAST_S)), until)


def _search_link(jaeger: str, period: Period, spans: list[Span]) -> str:
    """Return the address of the same search in Jaeger's UI, which finds a span only by its start."""
    start = min([period.since, *(span.start for span in spans)])
    query = {
        "service": names.EVENTS,
        "lookback": "custom",
        "start": math.floor(start) * 10**6,
        "end": math.ceil(period.until) * 10**6,
        "limit": SEARCH_RESULTS_MAX,
        **({"tags": json.dumps({names.RUN: run_name().hex()})} if run_name() else {}),
    }
    return f"{jaeger}/search?{urlencode(query)}"


def _format_rows(events: list[dict[str, Any]]) -> list[str]:
    days = {time.localtime(each["started_at"])[:3] for each in events}
    clock = "%Y-%m-%d %H:%M:%S" if len(days) > 1 else "%H:%M:%S"
    rows = [
        (
            datetime.fromtimestamp(each["started_at"]).strftime(f"{clock}.%f")[:-3],
            f"{each['duration_ms'] / 1000:.1f} s" if each["duration_ms"] >= 50 else "",
            each["kind"],
            _shorten(each["target"]),
            each["detail"],
            each["jaeger"] or each["trace_id"],
        )
        for each in events
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    aligns = (str.ljust, str.rjust, *[str.ljust] * 4)
    return [
        "  ".join(align(text, cells) for align, text, cells in zip(aligns, row, widths, strict=True)) for row in rows
    ]


def _shorten(targets: str) -> str:
    first, *others = targets.split(", ")
    return targets if len(others) < TARGETS_SHOWN_MAX else f"{first} and others"
