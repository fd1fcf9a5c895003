"""``flashblocks trace``: show the trace of a transaction, block or failover as a waterfall with stage totals."""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.jaeger import UI_PORT
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, RunDirectory, running_clusters
from flashblocks.cli.discovery import add_name_option, find_cluster
from flashblocks.cli.last_failover import wait_for_last_failover
from flashblocks.cli.output import CommandError, print_json, print_notice

if TYPE_CHECKING:
    from flashblocks.cli.jaeger import Jaeger

LAST_FAILOVER = "last-failover"
STANDARD_JAEGER = f"http://127.0.0.1:{UI_PORT}"
POLL_S = 0.2
EXPORT_S = 2.0
"""Time after the end of a trace by which every component has exported its spans."""
EXPORT_S_MAX = 5.0
BAR_CELLS_MIN = 18
BAR_CELLS_MAX = 72
NAME_CELLS = 30
LINK_LABEL = "in Jaeger: "
SERVICE_CELLS_MIN = 10
TIME_HEADINGS = ("at ms", "took ms")
INCOMPLETE_HINT = "it may be unfinished, or not sampled, like most transactions under load and most empty 200 ms blocks"
NO_FAILOVER_HINT = "there has been no failover yet; to trigger one, run: flashblocks leader kill"
ONE_GROUP_HINT = "a single group only restarts; for a failover, first run: flashblocks scale --groups 3"
NOT_EXPORTED_HINT = "it ended in epoch {epoch}, but tracing is disabled or its spans were lost"
MULTI_HOST_HINT = "each host keeps only its own spans; collect them with up --otlp, and use --jaeger URL"


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks trace`` to *parser*."""
    parser.add_argument(
        "what",
        metavar=f"TXHASH|BLOCK|{LAST_FAILOVER}",
        help=f"the trace to show: a transaction hash, a block number or hash, or {LAST_FAILOVER}",
    )
    add_name_option(parser)
    parser.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="read the trace files under this directory (default: the running cluster's data directory)",
    )
    parser.add_argument(
        "--jaeger",
        nargs="?",
        const="",
        metavar="URL",
        help=f"query Jaeger at this URL; without one, the cluster's own Jaeger or else {STANDARD_JAEGER} "
        "(default: read the trace files)",
    )
    parser.add_argument(
        "--save",
        metavar="FILE",
        type=Path,
        help="also write the trace to this file as OTLP JSON, which Jaeger's UI can open (default: do not save)",
    )
    parser.add_argument("--json", action="store_true", help="print the full trace as JSON")


def run(options: argparse.Namespace) -> int:
    """Find the trace and print it. Exit with 1 if it is not found."""
    source = (
        _jaeger_source(options)
        if options.jaeger is not None
        else _TraceFiles(options.data_dir or _data_directory(find_cluster(options.name)))
    )
    cluster = _running_cluster(options)
    if options.what == LAST_FAILOVER:
        spans, hint = _find_last_failover(source, cluster)
    else:
        spans = _find_finished_trace(source, options.what, cluster)
        hint = INCOMPLETE_HINT
    if not spans:
        if options.jaeger is None and cluster is not None and cluster.is_multi_host():
            hint = MULTI_HOST_HINT
        raise CommandError(f"no trace of {options.what} {source.location}; {hint}")
    if options.save is not None:
        _save(options.save, spans)
    link = _link(source, spans)
    if options.json:
        print_json(as_json(spans, link))
    else:
        _print_trace(spans, link)
    return 0


def _running_cluster(options: argparse.Namespace) -> RunDirectory | None:
    """Return the selected cluster if it is running, and so may still be recording the trace."""
    running = running_clusters()
    if options.data_dir is not None:
        states = ((cluster, cluster.read_state()) for cluster in running.values())
        wanted = options.data_dir.resolve()
        return next((cluster for cluster, state in states if state and Path(state.data_dir).resolve() == wanted), None)
    if options.name is not None:
        return running.get(options.name)
    return find_cluster(None) if running else None


def _find_last_failover(source: _TraceFiles | Jaeger, cluster: RunDirectory | None) -> tuple[list[Any], str]:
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


def _find_finished_trace(source: _TraceFiles | Jaeger, subject: str, cluster: RunDirectory | None) -> list[Any]:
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


def _link(source: _TraceFiles | Jaeger, spans: Sequence[Any]) -> str | None:
    return None if source.url is None else f"{source.url}/trace/{spans[0].trace_id}"


def _jaeger_source(options: argparse.Namespace) -> Jaeger:
    """Return a Jaeger client limited to the selected cluster: by its run if that is known, otherwise by its name.

    Raises:
        CommandError: If several clusters are running and none is selected.
    """
    from flashblocks.cli.jaeger import Jaeger
    from flashblocks.tracing.context import run_name, set_run_name

    name = options.name
    directory = options.data_dir
    running = running_clusters()
    if directory is None and name is None:
        if len(running) > 1:
            raise CommandError(f"several clusters are running; choose one with --name: {', '.join(running)}")
        name = next(iter(running), None)
    if directory is None and name in running:
        directory = _data_directory(running[name])
    set_run_name(b"")
    if directory is not None:
        _select_run(directory)
    url = options.jaeger or (directory and _own_jaeger(directory)) or STANDARD_JAEGER
    return Jaeger(url, None if run_name() else name)


def _own_jaeger(directory: Path) -> str | None:
    """Return the URL of the Jaeger that runs with the cluster of this data directory, or None."""
    endpoints = read_endpoints(directory / ENDPOINTS_FILE)
    return None if endpoints is None else endpoints.jaeger


def _select_run(directory: Path) -> None:
    from flashblocks.actors.component.chain_files import read_cluster_run_id
    from flashblocks.tracing.context import set_run_name

    set_run_name(read_cluster_run_id(directory))


def _data_directory(cluster: RunDirectory) -> Path:
    state = cluster.read_state()
    if state is None:
        raise CommandError("the cluster is still starting; try again in a moment")
    return Path(state.data_dir)


def _save(path: Path, spans: Sequence[Any]) -> None:
    from flashblocks.tracing.reader import spans_to_otlp

    try:
        path.write_text(json.dumps(spans_to_otlp(spans)))
    except OSError as error:
        raise CommandError(f"--save {path}: {error}") from None


class _TraceFiles:
    """Looks up traces in a cluster's OTLP JSON files."""

    def __init__(self, directory: Path) -> None:
        from flashblocks.tracing.reader import TRACE_FILES

        _select_run(directory)
        self._directory = directory
        self.url = _own_jaeger(directory)
        collector = ", where there are none (if the spans went to a collector only, use --jaeger URL)"
        self.location = f"in the files under {directory}" + ("" if any(directory.glob(TRACE_FILES)) else collector)

    def by_id(self, trace_id: str) -> Sequence[Any]:
        """Return all spans of a trace."""
        from flashblocks.tracing.reader import read_files

        return read_files(self._directory, trace_id)

    def find_send_span(self, tx_hash: str) -> Any:
        """Return the root span of a transaction's newest trace, or None, searching by its hash attribute.

        This finds traces whose ids are derived differently: early releases did not include the run in them.
        """
        from flashblocks.tracing import names, reader

        spans = reader.read_files(self._directory, tx_hash)
        return reader.newest_root([span for span in spans if span.attributes.get(names.TX_HASH) == tx_hash], names.SEND)

    def find_root_candidates(self, operation: str, tag: str, value: str) -> Sequence[Any]:
        """Return candidate root spans: those in the trace files that mention *value*."""
        from flashblocks.tracing.reader import read_files

        return read_files(self._directory, value)


def find_trace(source: _TraceFiles | Jaeger, subject: str) -> list[Any]:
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
    elif re.fullmatch(r"0x[0-9a-fA-F]{64}", subject):
        trace_id = f"{transaction_root(bytes.fromhex(subject[2:])).trace_id:032x}"
        spans = reader.select_trace(source.by_id(trace_id), trace_id)
        if spans:
            return spans
        found = source.find_send_span(subject.lower()) or _find_block_span(source, names.BLOCK_HASH, subject.lower())
    elif re.fullmatch(r"\d+|0x[0-9a-fA-F]{1,16}", subject):
        found = _find_block_span(source, names.BLOCK_NUMBER, str(int(subject, 0)))
    else:
        raise CommandError(
            f"{subject!r} is not a transaction hash, a block number or hash, or {LAST_FAILOVER}", status=2
        )
    return [] if found is None else reader.select_trace(source.by_id(found.trace_id), found.trace_id)


def _find_block_span(source: _TraceFiles | Jaeger, attribute: str, value: str) -> Any:
    from flashblocks.tracing import names, reader

    found = source.find_root_candidates(names.BLOCK, attribute, value)
    return reader.newest_root([span for span in found if str(span.attributes.get(attribute)) == value], names.BLOCK)


def read_trace(directory: Path, subject: str) -> dict[str, Any] | None:
    """Return the ``--json`` form of a trace in the files under *directory*, or None if there is none.

    Raises:
        CommandError: If *subject* is not a hash, a block number or ``last-failover``.
    """
    source = _TraceFiles(directory)
    spans = find_trace(source, subject)
    return as_json(spans, _link(source, spans)) if spans else None


def as_json(spans: Sequence[Any], link: str | None) -> dict[str, Any]:
    """Return the ``--json`` form of a trace. Times are in milliseconds from the start of the root span."""
    from flashblocks.tracing import reader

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
        "between_ms": _ms(reader.uncovered_s(spans)),
        "jaeger": link,
        "spans": [
            {
                "span_id": span.span_id,
                "parent_id": span.parent_id or None,
                "name": span.stage,
                "service": span.service,
                "instance": span.instance,
                "start_ms": _ms(span.start - zero),
                "duration_ms": _ms(span.seconds),
                "error": span.error,
                "attributes": span.attributes,
                "links": [{"trace_id": trace_id, "span_id": span_id} for trace_id, span_id in span.links],
            }
            for span in spans
        ],
    }


def _ms(seconds: float) -> float:
    return round(1000 * seconds, 3)


# Rendering


def _print_trace(spans: Sequence[Any], link: str | None) -> None:
    from rich.console import Console

    console = Console(highlight=False)
    for each in render_trace(spans, link, console.width):
        console.print(each, soft_wrap=isinstance(each, str) and each.startswith(LINK_LABEL))  # a link stays whole


def render_trace(spans: Sequence[Any], link: str | None, width: int) -> list[Any]:
    """Return the Rich renderables that show a trace on a terminal *width* columns wide."""
    from flashblocks.tracing import reader

    parts: list[Any] = [_title(spans), waterfall(spans, width)]
    if len(spans) > 2 * len(reader.summarize_stages(spans)):  # otherwise the totals would repeat the waterfall
        parts.append(stage_table(spans))
    phases = reader.phase_durations(spans)
    if phases:
        parts.append("  ".join(f"[dim]{name}[/] {_ms(seconds):.1f} ms" for name, seconds in phases.items()))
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
    about = (names.TX_HASH, names.BLOCK_NUMBER, names.FLASHBLOCK_INDEX, names.EPOCH)

    def describe(*keys: str) -> str:
        return "  ".join(f"{key} {root.attributes[key]}" for key in keys if key in root.attributes)

    lines = [f"[bold]{root.name}[/]  {_ms(root.seconds):.1f} ms  {describe(*about, names.OUTCOME)}"]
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
    if span.error:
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
