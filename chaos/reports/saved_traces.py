"""Copies of a cluster's traces that outlive it, and the commands that show them.

A report names each failover's trace, but a temporary cluster has gone by the time it is read. Those traces, about 8 KB
each, are therefore kept in the user's cache, where ``flashblocks trace ID`` finds them.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import orjson

from flashblocks.actors.execution.evm.engine_cache import cache_directory
from flashblocks.tracing import names
from flashblocks.tracing.otlp_json import FAILOVERS_SUFFIX, FAULTS_SUFFIX
from flashblocks.tracing.reader import AROUND_S, Span, faults_between, read_files, select_trace, spans_to_otlp
from flashblocks.tracing.window import read_batches

TRACE_DIRECTORY = "traces"
FAILOVER_FILES = f"**/{TRACE_DIRECTORY}/*{FAILOVERS_SUFFIX}*"
FAULT_FILES = f"**/{TRACE_DIRECTORY}/*{FAULTS_SUFFIX}*"
CACHED_FAILOVERS_MAX = 1000


def trace_command(trace_id: str, directory: Path | None = None, program: str = "flashblocks") -> str:
    """Return the command that shows a trace, from the files under `directory` if there is one."""
    source = [] if directory is None else ["--data-dir", str(directory.absolute())]
    return f"{program} {shlex.join(['trace', trace_id, *source])}"


def copy_traces(data_dir: Path, directory: Path, since: float) -> None:
    """Copy the spans that ended after the Unix time `since` into `directory`. Raises OSError if it cannot write."""
    for path, batches in read_batches(data_dir, since):
        # The time keeps the traces of an earlier drill that was saved in the same directory.
        name = "-".join([f"{since:.0f}", *path.relative_to(data_dir).parent.parent.parts, path.name])
        (directory / TRACE_DIRECTORY).mkdir(parents=True, exist_ok=True)
        (directory / TRACE_DIRECTORY / name).write_bytes(b"".join(batches))


def save_failovers(spans: Iterable[Span], directory: Path) -> None:
    """Write the spans of failovers to a trace file in `directory`. Raises OSError if it cannot."""
    (directory / TRACE_DIRECTORY).mkdir(parents=True, exist_ok=True)
    (directory / TRACE_DIRECTORY / f"saved{FAILOVERS_SUFFIX}").write_bytes(orjson.dumps(spans_to_otlp(spans)) + b"\n")


def saved_failovers(directory: Path) -> list[Span]:
    """Return the root span of each failover in the trace files under `directory`, oldest first."""
    spans = read_files(directory, pattern=FAILOVER_FILES)
    return sorted((span for span in spans if span.name == names.FAILOVER), key=lambda span: span.start)


def cache_failovers(data_dir: Path, trace_ids: Collection[str]) -> None:
    """Copy these failovers and the faults around them into the cache, if it is writable, and evict the oldest."""
    if not trace_ids:
        return
    with suppress(OSError, RuntimeError):
        spans = read_files(data_dir, pattern=FAILOVER_FILES)
        faults = read_files(data_dir, pattern=FAULT_FILES)
        for trace_id in trace_ids:
            if own := select_trace(spans, trace_id):
                cache_directory().mkdir(mode=0o700, parents=True, exist_ok=True)
                around = faults_between(faults, own[0].start - AROUND_S, own[0].end + AROUND_S)
                save_failovers([*own, *around], _cache() / trace_id)
        for old in sorted(_cache().iterdir(), key=lambda path: path.stat().st_mtime_ns)[:-CACHED_FAILOVERS_MAX]:
            shutil.rmtree(old, ignore_errors=True)


def cached_failover(trace_id: str) -> Path | None:
    """Return the directory in the cache that has this failover's trace, or None."""
    with suppress(OSError, RuntimeError):
        if saved_failovers(directory := _cache() / trace_id):
            return directory
    return None


def _cache() -> Path:
    return cache_directory() / "failovers"
