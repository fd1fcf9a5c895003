"""Progress of long work before a component serves, such as a migration: in its log, and in a file for the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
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
    """A context manager that is called with (task, done, total) as often as convenient."""

    def __init__(self, directory: Path, log: Logger | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._path = directory / PROGRESS_FILE
        self._log = log
        self._clock = clock
        self._reported_at_s = clock()
        self._sequence = 0

    def __enter__(self) -> ProgressReporter:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._path.unlink()

    def __call__(self, task: str, done: int, total: int) -> None:
        """Report the progress, unless the last report is recent."""
        if self._clock() - self._reported_at_s < REPORT_INTERVAL_S:
            return
        self._reported_at_s = self._clock()
        self._sequence += 1
        progress = StartupProgress(task, min(100, 100 * done // max(1, total)), self._sequence)
        if self._log is not None:
            self._log.info("preparing the chain", task=task, percent=progress.percent)
        with suppress(OSError):  # the work itself reports a failing disk
            self._path.write_bytes(msgspec.json.encode(progress))


def read_progress(directory: Path) -> StartupProgress | None:
    """Return the progress that a process reports in `directory`, or None."""
    try:
        return msgspec.json.decode((directory / PROGRESS_FILE).read_bytes(), type=StartupProgress)
    except (OSError, msgspec.DecodeError):
        return None
