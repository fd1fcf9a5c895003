"""``flashblocks trace``: show the trace of a transaction, block or failover as a waterfall, or a summary of many."""

from __future__ import annotations

import argparse
import asyncio
import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.jaeger import JAEGER, STANDARD_JAEGER
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.hosts.start import find_clusters
from flashblocks.cli.discovery import add_name_option, find_cluster, is_url
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.cli.times import PERIOD_EXAMPLES, duration_argument, parse_period
from flashblocks.cli.trace.last_failover import wait_for_last_failover
from flashblocks.cli.trace.timeline_options import (
    COMPARE,
    EVENTS,
    SUMMARY,
    add_timeline_options,
    is_period,
    selects_timeline,
)
from flashblocks.tracing.cluster_variables import EXPORT_S
from flashblocks.tracing.pause import PAUSE_MEANING, format_pause
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.pasted import HASH_BYTES, parse_block_number, parse_hex

if TYPE_CHECKING:
    from flashblocks.cli.trace.source import Source

LAST_FAILOVER = "last-failover"
KINDS = ("transactions", "blocks", "failovers")
TRACE_ID_BYTES = 16
SUBJECTS = (
    f"a transaction hash, a block number or hash, a trace id, a time, {EVENTS}, {LAST_FAILOVER}, {SUMMARY} or {COMPARE}"
)
LAST_S = 60.0
POLL_S = 0.2
EXPORT_S_MAX = 5.0
BAR_CELLS_MIN = 18
BAR_CELLS_MAX = 72
NAME_CELLS = 30
LINK_LABEL = "in Jaeger: "
WAIT_LABEL = "waited "
SERVICE_CELLS_MIN = 10
TIME_HEADINGS = ("at ms", "took ms")
INCOMPLETE_HINT = "it may be unfinished, or not sampled, like most transactions under load and most empty 200 ms blocks"
NO_FAILOVER_HINT = "there has been no failover yet; to trigger one, run: flashblocks leader kill"
ONE_GROUP_HINT = "a single group only restarts; for a failover, first run: flashblocks scale --groups 3"
NOT_EXPORTED_HINT = "it ended in epoch {epoch}, but tracing is disabled or its spans were lost"
MULTI_HOST_HINT = "each host keeps only its own spans; without --data-dir, all hosts are read"
OTHER_MACHINE_HINT = "run the command where it was printed, such as on the head after: ray attach cluster.yaml -p 16686"


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks trace`` to *parser*."""
    parser.description = (
        f"Show where the time of a transaction, block or failover was spent. '{SUMMARY}' prints each hop's count, p50 "
        "and p99 in recent traces, the hop in which the slowest 1 % spend their extra time, and an example. "
        f"'{COMPARE}' exits with 1 if a hop got worse, and with 2 if it has too few samples or cannot read them."
    )
    parser.add_argument(
        "what",
        nargs="?",  # `--open` or `--jaeger` may have taken it
        metavar=f"TXHASH|BLOCK|TIME|{EVENTS}|{LAST_FAILOVER}|{SUMMARY}|{COMPARE}",
        help=f"what to show: {SUBJECTS}",
    )
    parser.add_argument(
        "runs",
        nargs="*",
        metavar="RUN|PERIOD",
        help=f"for {SUMMARY} and {EVENTS}, a period such as {PERIOD_EXAMPLES}; for {COMPARE}, BEFORE and AFTER, each "
        "a period, a saved summary or a directory with trace files (default: the last seconds; see --last)",
    )
    parser.set_defaults(trailing_arguments="runs")
    parser.add_argument(
        "--of",
        choices=KINDS,
        default=argparse.SUPPRESS,
        help=f"the traces to {COMPARE} (default: {KINDS[0]})",
    )
    parser.add_argument(
        "--last",
        type=duration_argument,
        default=argparse.SUPPRESS,
        metavar="DURATION",
        help=f"summarize the traces of this period, such as 10s or 5m, before now or before the cluster stopped "
        f"(default: {LAST_S:g}s, 1h of {EVENTS}, or all of a directory to {COMPARE})",
    )
    add_timeline_options(parser)
    add_name_option(parser)
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="read the trace files under this directory (default: those of the running cluster, on all hosts)",
    )
    parser.add_argument(
        "--jaeger",
        nargs="?",
        const="",
        type=lambda text: text if _is_subject(text) else _parse_jaeger_url(text),
        metavar="URL",
        help=f"query Jaeger at this URL; without one, the cluster's own Jaeger or else {STANDARD_JAEGER} "
        "(default: read the trace files)",
    )
    parser.add_argument(
        "--open",
        nargs="?",
        const=JAEGER,
        metavar="PATH",
        help="show the trace in Jaeger, also after its cluster has stopped: unless a Jaeger has it, run the installed "
        "one, or the one at PATH, until Ctrl-C (default: only print the trace)",
    )
    parser.add_argument(
        "--save",
        metavar="FILE",
        type=Path,
        help="also write the trace to this file as OTLP JSON, which Jaeger's UI can open; the extra key 'data' "
        f"is for Jaeger 1.x. A {SUMMARY} is written with its examples, for {COMPARE} (default: do not save)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the full trace, the summary or the comparison as JSON"
    )


def _parse_jaeger_url(text: str) -> str:
    url = url_argument(text)
    if url and not is_url(url, ("http", "https")):
        raise argparse.ArgumentTypeError(f"expected a URL such as {STANDARD_JAEGER}")
    return url


def run(options: argparse.Namespace) -> int:
    """Print the summary, or find the trace and print it. Exit with 1 if it is not found."""
    from flashblocks.cli.trace.source import open_cached_trace, open_source

    if options.what is None:
        _take_subject_from_option(options)
    if selects_timeline(options):
        from flashblocks.cli.trace.timeline import show_timeline

        with open_source(options.name, options.data_dir, options.jaeger) as source:
            show_timeline(source, options, is_running=_running_cluster(options.name, options.data_dir) is not None)
        return 0
    _check_options(options)
    if options.what == COMPARE:
        return _compare(options)
    names_no_source = options.name is None and options.data_dir is None and options.jaeger is None
    trace_id = parse_hex(options.what, [TRACE_ID_BYTES])
    if names_no_source and trace_id and (cached := open_cached_trace(trace_id.hex())):
        _show_trace(cached, None, options)
        return 0
    with open_source(options.name, options.data_dir, options.jaeger) as source:
        show = _show_summary if options.what == SUMMARY else _show_trace
        show(source, _running_cluster(options.name, options.data_dir), options)
    return 0


def _check_options(options: argparse.Namespace) -> None:
    """Raise CommandError for an argument that does not apply to the subject."""
    if options.what in (SUMMARY, COMPARE) and options.open is not None:
        raise CommandError(f"--open shows one trace, so it does not apply to {options.what}", status=2)
    if options.what == COMPARE and not options.runs:
        raise CommandError(f"name what to {COMPARE}: a saved summary, a directory or a period", status=2)
    if options.what == COMPARE and options.save is not None:
        raise CommandError(f"--save does not apply to {COMPARE}; use --json", status=2)
    if options.what not in (SUMMARY, COMPARE) and "last" in options:
        raise CommandError(f"--last applies only to {SUMMARY} and {COMPARE}", status=2)
    if options.what != COMPARE and "of" in options:
        raise CommandError(f"--of applies only to {COMPARE}", status=2)
    if surplus := options.runs[{SUMMARY: int("last" not in options), COMPARE: 2}.get(options.what, 0) :]:
        raise CommandError(f"unexpected arguments: {' '.join(surplus)}; put a period with spaces in quotes", status=2)


def _compare(options: argparse.Namespace) -> int:
    from flashblocks.cli.trace.compare import SideReader, show_comparison

    kind = getattr(options, "of", KINDS[0])
    sides = SideReader(options, kind, lambda data_dir: _running_cluster(options.name, data_dir) is not None)
    try:
        before, *others = map(sides.read, options.runs)
        after = others[0] if others else sides.read_latest(getattr(options, "last", LAST_S), before.summary)
        return show_comparison(before, after, kind, as_json=options.json)
    except CommandError as error:
        raise CommandError(str(error), status=2) from None  # 1 means that a hop got worse


def _is_subject(text: str) -> bool:
    is_id = parse_hex(text, [HASH_BYTES, TRACE_ID_BYTES]) is not None
    return is_id or parse_block_number(text) is not None or text in (LAST_FAILOVER, SUMMARY, EVENTS) or is_period(text)


def _take_subject_from_option(options: argparse.Namespace) -> None:
    """Undo that an option whose value may be left out took the subject for that, as in ``--open last-failover``."""
    for name, without_value in (("open", JAEGER), ("jaeger", "")):
        if _is_subject(value := getattr(options, name) or ""):
            options.what = value
            setattr(options, name, without_value)
            return
    if "at" in options or "since" in options:
        options.what = EVENTS
        return
    raise CommandError(f"name what to show: {SUBJECTS}", status=2)


def _show_summary(source: Source, cluster: RunDirectory | None, options: argparse.Namespace) -> None:
    from flashblocks.cli.trace.saved_summary import save_summary
    from flashblocks.cli.trace.summary import format_summary, last_period, read_summary

    is_running = cluster is not None
    if options.runs:
        try:
            period = parse_period(options.runs[0], time.time())
        except ValueError as error:
            raise CommandError(str(error), status=2) from None
    else:
        period = last_period(source, getattr(options, "last", LAST_S), is_running=is_running)
    summary = read_summary(source, period, is_running=is_running)
    if options.save is not None:
        save_summary(options.save, summary, source)
    if options.json:
        print_json(msgspec.to_builtins(summary))
    else:
        print_line(
            "\n".join(format_summary(summary, name=options.name, data_dir=options.data_dir, jaeger=options.jaeger))
        )


def _show_trace(source: Source, cluster: RunDirectory | None, options: argparse.Namespace) -> None:
    from flashblocks.cli.trace.source import HostFiles
    from flashblocks.cli.trace.summary import format_options

    if options.what == LAST_FAILOVER:
        spans, hint = _find_last_failover(source, cluster)
    else:
        if cluster is not None and (tx_hash := parse_hex(options.what, [HASH_BYTES])):
            _refuse_if_waiting(cluster, data(tx_hash))
        spans = _find_finished_trace(source, options.what, cluster)
        hint = INCOMPLETE_HINT
    if not spans:
        if options.jaeger is None and options.data_dir and cluster is not None and cluster.is_multi_host():
            hint = MULTI_HOST_HINT
        elif options.jaeger is None and options.data_dir and not options.data_dir.exists():
            hint = OTHER_MACHINE_HINT
        raise CommandError(f"no trace of {options.what} {source.location}; {hint}")
    if options.save is not None:
        _save(options.save, spans)

    def show(link: str | None) -> None:
        if options.json:
            print_json(as_json(spans, link))
        else:
            source_options = format_options(name=options.name, data_dir=options.data_dir, jaeger=options.jaeger)
            _print_trace(spans, link, source_options)

    link = _link(source, spans)
    if options.open is not None and (link is None or isinstance(source, HostFiles)):
        from flashblocks.cli.trace.viewer import serve_trace

        serve_trace(options.open, source, spans, show)
    else:
        show(link)


def _refuse_if_waiting(cluster: RunDirectory, tx_hash: str) -> None:
    """Raise CommandError with the reason if a transaction is queued, and stays so for the time of a trace's export."""
    from flashblocks.cli.trace.waiting_transaction import explain_wait

    deadline = time.monotonic() + EXPORT_S_MAX
    while read_endpoints(cluster.endpoints) and (reason := asyncio.run(explain_wait(cluster, tx_hash))):
        if time.monotonic() > deadline:
            raise CommandError(f"no trace of {tx_hash} yet: the transaction {reason}")
        time.sleep(POLL_S)


def _running_cluster(name: str | None, data_dir: Path | None) -> RunDirectory | None:
    """Return the selected cluster if it is running, and so may still be recording the trace."""
    running = find_clusters()
    if data_dir is not None:
        states = ((cluster, cluster.read_state()) for cluster in running.values())
        wanted = data_dir.resolve()
        return next((cluster for cluster, state in states if state and Path(state.data_dir).resolve() == wanted), None)
    if name is not None:
        return running.get(name)
    return find_cluster(None) if running else None


def _find_last_failover(source: Source, cluster: RunDirectory | None) -> tuple[list[Any], str]:
    """Return the spans of the last failover, and the likely reason if there are none.

    Spans are exported in batches, so a running cluster's leader knows of a failover before *source* does.
    """
    from flashblocks.tracing import names, reader

    if cluster is None:
        return find_trace(source, LAST_FAILOVER), NO_FAILOVER_HINT
    failover = asyncio.run(wait_for_last_failover(cluster))
    if failover is not None and failover.cause != names.CAUSE_START:
        trace_id = failover.trace_id
        spans = _poll(lambda: reader.select_trace(source.by_id(trace_id), trace_id), _has_root, EXPORT_S_MAX)
        return spans, NOT_EXPORTED_HINT.format(epoch=failover.epoch)
    spans = find_trace(source, LAST_FAILOVER)
    if spans and failover is not None:
        print_notice(f"this failover precedes the start in epoch {failover.epoch}, which had no earlier leader")
    endpoints = read_endpoints(cluster.endpoints)
    has_one_group = endpoints is not None and len(endpoints.groups) == 1
    return spans, ONE_GROUP_HINT if has_one_group else NO_FAILOVER_HINT


def _find_finished_trace(source: Source, subject: str, cluster: RunDirectory | None) -> list[Any]:
    """Return the spans of a block or transaction. Give a running cluster the time to finish and export them."""
    endpoints = None if cluster is None else read_endpoints(cluster.endpoints)
    # The root span of a block is recorded when the next block is sealed.
    wait_s_max = 0.0 if endpoints is None else 2 * endpoints.block_time_s + EXPORT_S_MAX
    return _poll(lambda: find_trace(source, subject), _is_exported, wait_s_max)


def _poll(read: Callable[[], list[Any]], is_whole: Callable[[list[Any], float], bool], wait_s_max: float) -> list[Any]:
    """Read a trace until it is whole or *wait_s_max* has passed. *is_whole* also gets the Unix time of the read."""
    started = time.monotonic()
    is_announced = False
    while True:
        read_at = time.time()
        spans = read()
        waited_s = time.monotonic() - started
        if is_whole(spans, read_at) or waited_s >= wait_s_max:
            return spans
        if waited_s > EXPORT_S and not is_announced:
            print_notice(f"waiting up to {wait_s_max:.0f} s for the trace …")
            is_announced = True
        time.sleep(POLL_S)


def _has_root(spans: list[Any], _: float) -> bool:
    return bool(spans) and not spans[0].parent_id


def _is_exported(spans: list[Any], read_at: float) -> bool:
    return _has_root(spans, read_at) and read_at >= spans[0].end + EXPORT_S


def _link(source: Source, spans: Sequence[Any]) -> str | None:
    """Return the trace's address in Jaeger, unless Jaeger has evicted it. A new one may be on its way there."""
    from flashblocks.cli.trace.jaeger import Jaeger

    if source.url is None:
        return None
    trace_id = spans[0].trace_id
    is_new = time.time() - spans[0].end < EXPORT_S_MAX
    with suppress(CommandError):  # the cluster's Jaeger has stopped, and it keeps nothing on disk
        if is_new or isinstance(source, Jaeger) or Jaeger(source.url).by_id(trace_id):
            return f"{source.url}/trace/{trace_id}"
    return None


def _save(path: Path, spans: Sequence[Any]) -> None:
    from flashblocks.tracing.reader import spans_to_jaeger, spans_to_otlp

    try:
        path.write_text(json.dumps(spans_to_otlp(spans) | spans_to_jaeger(spans)))  # each UI ignores the other form
    except OSError as error:
        raise CommandError(f"--save {path}: {error}") from None


def find_trace(source: Source, subject: str) -> list[Any]:
    """Return the spans of the trace for *subject*, root first, or an empty list if there is none.

    Raises:
        CommandError: If *subject* is not a hash, a block number or ``last-failover``.
    """
    from flashblocks.tracing import names, reader
    from flashblocks.tracing.context import transaction_root

    if subject == LAST_FAILOVER:
        candidates = [
            span
            for span in source.find_root_candidates(names.FAILOVER, "", names.FAILOVER)
            if span.attributes.get(names.CAUSE) != names.CAUSE_START
        ]
        found = reader.newest_root(candidates, names.FAILOVER)
    elif raw := parse_hex(subject, [HASH_BYTES]):
        trace_id = f"{transaction_root(raw).trace_id:032x}"
        spans = reader.select_trace(source.by_id(trace_id), trace_id)
        if spans:
            return spans
        found = source.find_send_span(data(raw)) or _find_block_span(source, names.BLOCK_HASH, data(raw))
    elif raw := parse_hex(subject, [TRACE_ID_BYTES]):
        spans = reader.select_trace(source.by_id(raw.hex()), raw.hex())
        if (sent := reader.newest_send_of_app(spans)) is None:
            return spans
        return reader.select_trace(source.by_id(sent), sent)
    elif (number := parse_block_number(subject)) is not None:
        found = _find_block_span(source, names.BLOCK_NUMBER, str(number))
    else:
        raise CommandError(f"{subject!r} is not {SUBJECTS}", status=2)
    return [] if found is None else reader.select_trace(source.by_id(found.trace_id), found.trace_id)


def _find_block_span(source: Source, attribute: str, value: str) -> Any:
    from flashblocks.tracing import names, reader

    found = source.find_root_candidates(names.BLOCK, attribute, value)
    return reader.newest_root([span for span in found if str(span.attributes.get(attribute)) == value], names.BLOCK)


def read_trace(directory: Path, subject: str) -> dict[str, Any] | None:
    """Return the ``--json`` form of a trace in the files under *directory*, or None if there is none.

    Raises:
        CommandError: If *subject* is not a hash, a block number or ``last-failover``.
    """
    from flashblocks.cli.trace.source import TraceFiles

    source = TraceFiles(directory)
    spans = find_trace(source, subject)
    return as_json(spans, _link(source, spans)) if spans else None


def as_json(spans: Sequence[Any], link: str | None) -> dict[str, Any]:
    """Return the ``--json`` form of a trace. Times are in milliseconds from the start of the root span."""
    from flashblocks.tracing import names, reader
    from flashblocks.tracing.causes import find_waits, main_cause, wait_cause

    cause = main_cause(spans)
    waits = find_waits(spans)
    spans = reader.outline(spans)
    zero = spans[0].start
    return {
        "trace_id": spans[0].trace_id,
        "name": spans[0].name,
        "cluster": spans[0].cluster or None,
        "started_at": zero,
        "duration_ms": _ms(spans[0].seconds),
        "complete": reader.root_span(spans) is not None and not reader.orphan_spans(spans),
        "services": sorted({span.service for span in spans}),
        "stages": [
            {
                "stage": share.stage,
                "total_ms": _ms(share.seconds),
                "count": share.count,
                "max_ms": _ms(share.seconds_max),
            }
            for share in reader.summarize_stages(spans)
        ],
        "phases_ms": {name: _ms(seconds) for name, seconds in reader.phase_durations(spans).items()},
        "hops_ms": _hops_ms(spans),
        "between_ms": _ms(reader.uncovered_s(spans)),
        "cause": cause,
        "waits": [
            {
                "cause": wait_cause(wait),
                "name": wait.name,
                "start_ms": _ms(wait.start - zero),
                "duration_ms": _ms(wait.seconds),
                "outcome": wait.attributes.get(names.OUTCOME),
                "trace_id": wait.links[0][0].zfill(32) if wait.links else None,
            }
            for wait in waits
        ],
        "jaeger": link,
        "spans": [
            {
                "span_id": span.span_id,
                "parent_id": span.parent_id or None,
                "name": span.stage,
                "service": span.service,
                "instance": span.instance,
                "release": span.release or None,
                "start_ms": _ms(span.start - zero),
                "duration_ms": _ms(span.seconds),
                "error": span.error,
                "attributes": span.attributes,
                "links": [{"trace_id": trace_id, "span_id": span_id} for trace_id, span_id in span.links],
            }
            for span in spans
        ],
    }


def _hops_ms(spans: Sequence[Any]) -> dict[str, float]:
    """Return the milliseconds of each hop, or no hops if the root span is missing."""
    from flashblocks.tracing.clock_skew import align
    from flashblocks.tracing.hops import hop_durations

    hops = {} if spans[0].parent_id else hop_durations(spans[0], align(spans[0], spans).spans)
    return {hop: _ms(seconds) for hop, seconds in hops.items()}


def _ms(seconds: float) -> float:
    return round(1000 * seconds, 3)


# Rendering


def _print_trace(spans: Sequence[Any], link: str | None, source_options: str) -> None:
    from rich.console import Console

    console = Console(highlight=False)
    for each in render_trace(spans, link, console.width, source_options):
        if isinstance(each, str) and each.startswith((LINK_LABEL, WAIT_LABEL)):
            print_line(each)  # a link or a command stays whole
        else:
            console.print(each)


def render_trace(spans: Sequence[Any], link: str | None, width: int, source_options: str = "") -> list[Any]:
    """Return the Rich renderables that show a trace on a terminal *width* columns wide."""
    from flashblocks.cli.trace.waits import describe_waits
    from flashblocks.tracing import names, reader
    from flashblocks.tracing.clock_skew import align, describe_offsets

    waits = list(describe_waits(spans, source_options))
    spans = reader.outline(spans)
    aligned = align(spans[0], spans)
    parts: list[Any] = [_title(spans), waterfall(reader.outline(aligned.spans), width)]
    if len(spans) > max(1, 2 * len(reader.summarize_stages(spans))):  # otherwise the totals would repeat the waterfall
        parts.append(stage_table(spans))
    phases = reader.phase_durations(spans)
    if spans[0].name == names.SEND:
        hops = " + ".join(f"[dim]{hop}[/] {ms:.1f}" for hop, ms in _hops_ms(spans).items())
        parts.append(f"{hops} = {_ms(spans[0].seconds):.1f} ms")
    elif phases:
        parts.append("  ".join(f"[dim]{name}[/] {_ms(seconds):.1f} ms" for name, seconds in phases.items()))
    parts += describe_offsets([aligned])
    parts += waits
    stages = {span.stage for span in spans}
    if names.STILL_LEADING in stages:
        parts.append('"still leading" is the time before the fault, when the old leader still worked')
    elif names.DETECT in stages:
        parts.append("no time of a fault is known, so detect may include the old leader's normal work")
    lost = reader.orphan_spans(spans)
    if reader.root_span(spans) is None:
        parts.append("the root span is missing: the trace is unfinished, or its process was killed")
    elif lost:
        parts.append(f"{len(lost)} spans have a missing parent")
    if link is not None:
        parts.append(f"{LINK_LABEL}{link}")
    return parts


def _title(spans: Sequence[Any]) -> str:
    from rich.markup import escape

    from flashblocks.tracing import names

    root = spans[0]
    about = (names.TX_HASH, names.BLOCK_NUMBER, names.FLASHBLOCK_INDEX, names.EPOCH, names.FAULT_TARGET)

    def describe(*keys: str) -> str:
        return "  ".join(escape(f"{key} {root.attributes[key]}") for key in keys if key in root.attributes)

    if root.name == names.FAILOVER and root.attributes.get(names.CAUSE) != names.CAUSE_START:
        lines = [f"[bold]{format_pause(1000 * root.seconds)}[/], {PAUSE_MEANING}", describe(*about, names.OUTCOME)]
    else:
        lines = [f"[bold]{escape(root.name)}[/]  {_ms(root.seconds):.1f} ms  {describe(*about, names.OUTCOME)}"]
    if names.TX_SENDER in root.attributes:
        lines.append(describe(names.TX_SENDER))
    if names.EVENT_DETAIL in root.attributes:
        lines.append(describe(names.EVENT_TARGET, names.EVENT_DETAIL))
    if names.CAUSE in root.attributes:
        lines.append(describe(names.CAUSE, names.PREVIOUS_LEADER, names.NEW_LEADER))
    reason = escape(root.attributes.get(names.REASON, ""))
    if names.FAILED_COMPONENT in root.attributes:
        failed = f"{root.attributes.get(names.PREVIOUS_LEADER)}/{root.attributes[names.FAILED_COMPONENT]}"
        lines.append(f"[red]{failed} failed: {reason}[/]")
    elif reason:
        lines.append(f"reason: {reason}")
    lines.append(f"trace {root.trace_id}" + (f" of cluster {root.cluster}" if root.cluster else ""))
    return "\n".join(lines)


def waterfall(spans: Sequence[Any], width: int) -> Any:
    """Render one row per span: name, service, timeline bar, start time and duration."""
    from rich.table import Table
    from rich.text import Text

    from flashblocks.tracing import reader

    zero = min(span.start for span in spans)
    last = max(span.end for span in spans)
    depths = reader.span_depths(spans)
    labels = [_span_label(span, depths[span.span_id]) for span in spans]
    services = [f"{span.service} {span.instance}".strip() for span in spans]
    times = [(f"{_ms(span.start - zero):.1f}", f"{_ms(span.seconds):.1f}") for span in spans]
    # On a narrow terminal, shrink the labels and bars but never the numbers.
    numbers = [max(map(len, column)) for column in zip(TIME_HEADINGS, *times, strict=True)]
    bar_cells_min = min(BAR_CELLS_MIN, width // 4)
    free = width - sum(numbers) - len(TIME_HEADINGS) - 3 - bar_cells_min
    if max(map(len, labels)) + max(map(len, services)) > free:
        services = [f"{span.service} {span.instance.rpartition('-')[2]}".strip() for span in spans]
    service_cells = min(max(map(len, services)), max(SERVICE_CELLS_MIN, 2 * free // 5))
    name_cells = min(max(map(len, labels)), max(SERVICE_CELLS_MIN, free - service_cells))
    cells = min(BAR_CELLS_MAX, max(bar_cells_min, free + bar_cells_min - service_cells - name_cells))
    table = Table(box=None, padding=(0, 1, 0, 0), header_style="dim")
    for heading, wide in (("span", name_cells), ("service", service_cells), ("", cells)):
        table.add_column(heading, width=wide, no_wrap=True)
    for heading, wide in zip(TIME_HEADINGS, numbers, strict=True):
        table.add_column(heading, justify="right", width=wide, no_wrap=True)
    for span, name, service, (at, took) in zip(spans, labels, services, times, strict=True):
        bar = _bar(span, zero, last, cells, "red" if span.error else "green" if span.parent_id else "blue")
        table.add_row(name, Text(service, style="cyan"), bar, at, took)
    return table


def _span_label(span: Any, depth: int) -> Any:
    """Return a span's label: its stage, flashblock index and error, indented by *depth*."""
    from rich.text import Text

    from flashblocks.tracing import names

    index = span.attributes.get(names.FLASHBLOCK_INDEX)
    place = f" {index}" if index is not None and depth == 1 and span.stage.startswith(names.FLASHBLOCK) else ""
    style = "red" if span.error else "bold" if not span.parent_id else ""
    name = Text("  " * depth + span.stage + place, style=style)
    if span.error and span.stage != names.DETECT:  # the title has that one
        name.append(f"  {span.error}", style="red dim")
    name.truncate(NAME_CELLS + 8, overflow="ellipsis")
    return name


def _bar(span: Any, zero: float, last: float, cells: int, style: str) -> Any:
    from rich.text import Text

    scale = cells / max(last - zero, 1e-9)
    begin = min(cells - 1, int((span.start - zero) * scale))
    length = max(1, min(cells - begin, round((span.end - span.start) * scale)))
    thin = span.seconds * scale < 0.5
    return Text(" " * begin) + Text(("▏" if thin else "█") * length, style=style)


def stage_table(spans: Sequence[Any]) -> Any:
    """Render each stage's total time, count, longest time and share of the trace."""
    from rich.table import Table

    from flashblocks.tracing import reader

    root = reader.root_span(spans)
    table = Table(title="where the time went", title_justify="left", box=None, padding=(0, 1, 0, 0))
    table.add_column("stage", header_style="dim")
    for heading in ("total ms", "count", "longest ms", "share"):
        table.add_column(heading, justify="right", header_style="dim", no_wrap=True)

    def percent(seconds: float) -> str:
        return f"{100 * seconds / root.seconds:.0f} %" if root is not None and root.seconds > 0 else ""

    for share in reader.summarize_stages(spans):
        took = f"{_ms(share.seconds):.1f}"
        longest = f"{_ms(share.seconds_max):.1f}"
        table.add_row(share.stage, took, str(share.count), longest, percent(share.seconds))
    between = reader.uncovered_s(spans)
    table.add_row("between the stages", f"{_ms(between):.1f}", "", "", percent(between))
    return table
