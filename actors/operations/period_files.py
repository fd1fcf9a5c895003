"""The part of one host's logs and trace files that covers a period, bounded so that it fits into one message."""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.plan import LOG_DIRECTORY
from flashblocks.tracing.reader import AROUND_S
from flashblocks.tracing.window import read_named_batches

TRACE_BYTES_MAX = 48 * 2**20
LOG_BYTES_MAX = 8 * 2**20
LOG_TIME = re.compile(rb'"time": ?"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)')


class PeriodFiles(msgspec.Struct, frozen=True):
    """The contents of a host's files by name, and what they lack, as sentences without their subject."""

    traces: dict[str, bytes] = {}
    logs: dict[str, bytes] = {}
    notes: list[str] = []


def read_period(data_dir: Path, since: float, until: float, with_logs: bool) -> PeriodFiles:
    """Return the spans that ended between two Unix times, and the logs from `AROUND_S` before that period on."""
    traces = dict(read_named_batches(data_dir, since, until))
    logs = dict(_read_logs(data_dir / LOG_DIRECTORY, since - AROUND_S)) if with_logs else {}
    notes = [
        f"sent only the newest {bytes_max >> 20} MiB of its {kind}; the rest is in {data_dir} there"
        for kind, files, bytes_max in (("traces", traces, TRACE_BYTES_MAX), ("logs", logs, LOG_BYTES_MAX))
        if sum(map(len, files.values())) > bytes_max
    ]
    return PeriodFiles(_newest_lines(traces, TRACE_BYTES_MAX), _newest_lines(logs, LOG_BYTES_MAX), notes)


def _read_logs(directory: Path, since: float) -> Iterator[tuple[str, bytes]]:
    """Yield each log from its first line of that time on. An external binary's log has no known times, and is whole."""
    first_second = f"{datetime.fromtimestamp(max(0.0, since), UTC):%Y-%m-%dT%H:%M:%S}".encode()
    for path in sorted(directory.glob("*")):
        with suppress(OSError):  # the file has just been rotated
            if path.stat().st_mtime < since:
                if not path.suffix[1:].isdigit():  # an empty file shows that the component logged nothing
                    yield path.name, b""
                continue
            content = path.read_bytes()
            first = next((each.start() for each in LOG_TIME.finditer(content) if each[1] >= first_second), 0)
            yield path.name, content[content.rfind(b"\n", 0, first) + 1 :]


def _newest_lines(files: dict[str, bytes], bytes_max: int) -> dict[str, bytes]:
    """Cut the start off the largest files, so that all fit into *bytes_max*. Small ones stay whole."""
    kept = {}
    for done, name in enumerate(sorted(files, key=lambda name: len(files[name]))):
        content = files[name]
        if (excess := len(content) - bytes_max // (len(files) - done)) > 0:
            content = content[excess - 1 :].partition(b"\n")[2]
        kept[name] = content
        bytes_max -= len(content)
    return kept
