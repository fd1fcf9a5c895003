"""Copies of a cluster's traces that outlive it, and the commands that show them.

A report names traces, but a temporary cluster has gone by the time it is read. Those traces, about 8 KB for a failover
and 100 KB for a block, are therefore kept in the user's cache, where ``flashblocks trace ID`` finds them.
"""

import re
import shlex
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import orjson

from flashblocks.actors.execution.evm.engine_cache import cache_directory
from flashblocks.tracing import names
from flashblocks.tracing.otlp_json import FAILOVERS_SUFFIX, FAULTS_SUFFIX
from flashblocks.tracing.reader import (
    AROUND_S,
    Span,
    faults_between,
    parse_line,
    read_files,
    select_trace,
    spans_to_otlp,
)
from flashblocks.tracing.window import read_batches, read_named_batches

TRACE_DIRECTORY = "traces"
FAILOVER_FILES = f"**/{TRACE_DIRECTORY}/*{FAILOVERS_SUFFIX}*"
FAULT_FILES = f"**/{TRACE_DIRECTORY}/*{FAULTS_SUFFIX}*"
CACHED_TRACES_MAX = 1000
TRACE_ID = re.compile(rb'"traceId": ?"([0-9a-f]{32})"')


def trace_command(trace_id: str, directory: Path | None = None, program: str = "flashblocks") -> str:
    """Return the command that shows a trace, from the files under `directory` if there is one."""
    source = [] if directory is None else ["--data-dir", str(directory.absolute())]
    return f"{program} {shlex.join(['trace', trace_id, *source])}"


def copy_traces(data_dir: Path, directory: Path, since: float) -> None:
    """Copy the spans that ended after the Unix time `since` into `directory`. Raises OSError if it cannot write."""
    save_trace_files(read_named_batches(data_dir, since), directory, since)


def save_trace_files(files: Iterable[tuple[str, bytes]], directory: Path, since: float) -> None:
    """Write the (name, content) of trace files that begin at `since` into `directory`. Raises OSError if it cannot."""
    for name, content in files:
        (directory / TRACE_DIRECTORY).mkdir(parents=True, exist_ok=True)
        # The time keeps the traces of an earlier drill that was saved in the same directory.
        (directory / TRACE_DIRECTORY / f"{since:.0f}-{name}").write_bytes(content)


def save_failovers(spans: Iterable[Span], directory: Path) -> None:
    """Write the spans of failovers to a trace file in `directory`. Raises OSError if it cannot."""
    (directory / TRACE_DIRECTORY).mkdir(parents=True, exist_ok=True)
    (directory / TRACE_DIRECTORY / f"saved{FAILOVERS_SUFFIX}").write_bytes(orjson.dumps(spans_to_otlp(spans)) + b"\n")


def saved_failovers(directory: Path) -> list[Span]:
    """Return the root span of each failover in the trace files under `directory`, oldest first."""
    spans = read_files(directory, pattern=FAILOVER_FILES)
    return sorted((span for span in spans if span.name == names.FAILOVER), key=lambda span: span.start)


def cache_traces(data_dir: Path, trace_ids: Collection[str], since: float) -> None:
    """Copy these traces, which ended after `since`, and the faults around them into the cache, if it is writable."""
    if not trace_ids:
        return
    with suppress(OSError, RuntimeError):
        spans = _read_traces(data_dir, trace_ids, since)
        faults = read_files(data_dir, pattern=FAULT_FILES)
        for trace_id in trace_ids:
            if own := select_trace(spans, trace_id):
                cache_directory().mkdir(mode=0o700, parents=True, exist_ok=True)
                around = faults_between(faults, own[0].start - AROUND_S, own[0].end + AROUND_S)
                save_failovers([*own, *around], _cache() / trace_id)
        for old in sorted(_cache().iterdir(), key=lambda path: path.stat().st_mtime_ns)[:-CACHED_TRACES_MAX]:
            shutil.rmtree(old, ignore_errors=True)


def cached_trace(trace_id: str) -> Path | None:
    """Return the directory in the cache that has this trace, or None."""
    with suppress(OSError, RuntimeError):
        if read_files(directory := _cache() / trace_id):
            return directory
    return None


def traces_in(directory: Path, trace_ids: Collection[str]) -> set[str]:
    """Return those of the traces of which the files under `directory` have a span."""
    return {span.trace_id for span in _read_traces(directory, trace_ids, 0.0)} if trace_ids else set()


def _read_traces(directory: Path, trace_ids: Collection[str], since: float) -> list[Span]:
    """Return the distinct spans of these traces. The files are read once, however many traces there are."""
    wanted = {each.encode() for each in trace_ids}
    lines = (line for _, batches in read_batches(directory, since) for line in batches)
    spans = (span for line in lines if not wanted.isdisjoint(TRACE_ID.findall(line)) for span in parse_line(line))
    return list(
        {(each.trace_id, each.span_id, each.instance): each for each in spans if each.trace_id in trace_ids}.values()
    )


def _cache() -> Path:
    return cache_directory() / "failovers"
