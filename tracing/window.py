"""Read the spans of a time window from trace files, at a cost that depends on the window and not on the files' size."""

import math
import mmap
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.hops import STAGES
from flashblocks.tracing.otlp_json import FILES_KEPT_MAX
from flashblocks.tracing.reader import TRACE_FILES, Span, parse_line

LATE_S = 10.0
OLD_BATCHES_MAX = 3
"""A file is read backwards until this many batches in a row ended LATE_S before the window.

One such batch proves nothing, because some spans, such as a block's root, are recorded well after their end.
"""
LEAD_S = 3.0
"""How long before a window its traces usually begin. The spans of that time are read at once."""
END_TIME = re.compile(rb'"endTimeUnixNano": ?"?(\d{1,20})')
START_TIME = re.compile(rb'"startTimeUnixNano": ?"?(\d{1,20})')
HOP_STAGES = frozenset(stage for stages in STAGES.values() for stage in stages)
KEPT_ATTRIBUTES = (names.CLOCK_OFFSET_MS, names.CLOCK_SPREAD_MS)


class Window(msgspec.Struct):
    """The spans that were read for the time from `since` to `until`, and sentences on what could not be read."""

    since: float
    until: float
    spans: list[Span] = []
    notes: list[str] = []

    @property
    def earliest_start(self) -> float:
        """When the first of the traces that ended in the window began."""
        roots = (span for span in self.spans if not span.parent_id and span.name in STAGES)
        return min((span.start for span in roots if span.end >= self.since), default=self.since)


def read_window(directory: Path, since: float, until: float) -> Window:
    """Read the root and hop spans of the traces that ended from `since` on, from the files under `directory`."""
    window = _read_from(since - LEAD_S, directory, since, until)
    earliest = window.earliest_start
    return window if earliest >= since - LEAD_S else _read_from(earliest, directory, since, until)


def _read_from(earliest: float, directory: Path, since: float, until: float) -> Window:
    window = Window(since, until)
    whole_since = since
    for paths in _files_by_component(directory):
        old_batches = 0
        ended = since
        for ended, line in _batches_newest_first(paths):
            old_batches = old_batches + 1 if ended < earliest - LATE_S else 0
            if old_batches == OLD_BATCHES_MAX:
                break
            if ended >= earliest and not (ended > until + LATE_S and _began_after(line, until + LATE_S)):
                window.spans += roots_and_hops(parse_line(line))
        if _has_lost_files(paths):
            whole_since = max(whole_since, ended)
    if whole_since > since:
        window.notes.append(f"Only the last {max(0, until - whole_since):.0f} s are whole; older files were deleted.")
    return window


def _began_after(line: bytes, at: float) -> bool:
    return min(map(int, START_TIME.findall(line)), default=0) / 1e9 > at


def read_batches(directory: Path, since: float, until: float = math.inf) -> Iterator[tuple[Path, list[bytes]]]:
    """Yield each component's current file, and its whole lines whose last span ended in the window, oldest first."""
    for paths in _files_by_component(directory):
        lines = []
        old_batches = 0
        for ended, line in _batches_newest_first(paths):
            old_batches = old_batches + 1 if ended < since - LATE_S else 0
            if old_batches == OLD_BATCHES_MAX:
                break
            if since <= ended <= until and line.endswith(b"\n"):
                lines.append(line)
        if lines:
            yield paths[0], lines[::-1]


def read_named_batches(directory: Path, since: float, until: float = math.inf) -> Iterator[tuple[str, bytes]]:
    """Yield the lines of `read_batches` for each file, with a file name that is unique in the cluster."""
    for path, lines in read_batches(directory, since, until):
        yield "-".join([*path.relative_to(directory).parent.parent.parts, path.name]), b"".join(lines)


def last_span_time(directory: Path) -> float | None:
    """Return the time at which the newest span under `directory` ended, or None if there is none."""
    newest = (next(_batches_newest_first(paths), None) for paths in _files_by_component(directory))
    return max((batch[0] for batch in newest if batch is not None), default=None)


def roots_and_hops(spans: Iterable[Span]) -> Iterator[Span]:
    """Yield the spans that a summary needs. The hops lose their attributes, which take most of a span's memory."""
    for span in spans:
        if not span.parent_id:
            yield span
        elif span.stage in HOP_STAGES:
            kept = {name: span.attributes[name] for name in KEPT_ATTRIBUTES if name in span.attributes}
            yield msgspec.structs.replace(span, attributes={names.STAGE: span.stage, **kept}, links=())


def _files_by_component(directory: Path) -> Iterable[list[Path]]:
    """Return each current file together with its rotated files, newest first."""
    found: dict[str, list[Path]] = {}
    for path in sorted(directory.glob(TRACE_FILES)):
        found.setdefault(str(path).rpartition(".jsonl")[0], []).append(path)
    return found.values()


def _has_lost_files(paths: list[Path]) -> bool:
    """Return whether rotation has deleted a component's oldest file, or the disk budget has left it empty."""
    with suppress(OSError):
        return len(paths) >= FILES_KEPT_MAX or (len(paths) > 1 and not paths[-1].stat().st_size)
    return False


def _batches_newest_first(paths: Iterable[Path]) -> Iterator[tuple[float, bytes]]:
    """Yield each line that has spans, with the time at which the last of them ended."""
    inodes = set[int]()
    for path in paths:
        try:
            with path.open("rb") as file:
                if (inode := os.fstat(file.fileno()).st_ino) in inodes:
                    continue  # it was rotated after it was read
                inodes.add(inode)
                content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except OSError, ValueError:
            continue  # the file has just been rotated, or is empty
        with content:
            end = len(content)
            while end > 0:
                start = content.rfind(b"\n", 0, end - 1) + 1
                line = content[start:end]
                end = start
                if ends := END_TIME.findall(line):
                    yield max(map(int, ends)) / 1e9, line
