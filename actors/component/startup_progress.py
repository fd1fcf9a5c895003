"""Progress of long work before a component serves, such as a migration: in its log, and in a file for the cluster."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from flashblocks.tracing.logs import Logger

PROGRESS_FILE = "startup-progress.json"
REPORT_INTERVAL_S = 2.0  # shorter work is not reported


class StartupProgress(msgspec.Struct, frozen=True):
    """The content of a progress file. `sequence` changes with every report."""

    task: str
    percent: int
    sequence: int


class ProgressReporter:
    """Is called with (task, done, total) as often as convenient, and calls `report` every few seconds."""

    def __init__(self, report: Callable[[StartupProgress], None]) -> None:
        self._report = report
        self._reported_at_s = time.monotonic()
        self._sequence = 0

    def __call__(self, task: str, done: int, total: int) -> None:
        """Report the progress, unless the last report is recent."""
        if time.monotonic() - self._reported_at_s >= REPORT_INTERVAL_S:
            self._reported_at_s = time.monotonic()
            self._sequence += 1
            self._report(StartupProgress(task, min(100, 100 * done // max(1, total)), self._sequence))


@contextmanager
def component_progress(data_dir: Path | None, log: Logger) -> Iterator[ProgressReporter]:
    """Report progress to a component's log and, if it has a data directory, to its progress file."""

    def report(progress: StartupProgress) -> None:
        log.info("preparing the chain", task=progress.task, percent=progress.percent)
        if data_dir is not None:
            with suppress(OSError):  # the work itself reports a failing disk
                data_dir.mkdir(parents=True, exist_ok=True)
                (data_dir / PROGRESS_FILE).write_bytes(msgspec.json.encode(progress))

    try:
        yield ProgressReporter(report)
    finally:
        if data_dir is not None:
            with suppress(OSError):
                (data_dir / PROGRESS_FILE).unlink()


def read_progress(directory: Path) -> StartupProgress | None:
    """Return the progress that a process reports in `directory`, or None."""
    try:
        return msgspec.json.decode((directory / PROGRESS_FILE).read_bytes(), type=StartupProgress)
    except OSError, msgspec.DecodeError:
        return None
