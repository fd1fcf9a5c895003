"""Where the outcome of a drill is kept: its history, its result, the cluster's logs, and one report over all."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec

from flashblocks.chaos import history as histories
from flashblocks.chaos.evaluation import DrillResult, evaluate
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError

HISTORY_SUFFIX = ".history.jsonl"
RESULT_SUFFIX = ".result.json"
REPORT_FILE = "report.html"
SUMMARY_FILE = "report.json"
LOG_DIRECTORY = "logs"


class ResultStore:
    """One directory of outcomes; made when the first one is kept."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def save(self, name: str, history: Sequence[HistoryEvent], result: DrillResult) -> Path:
        """Keep one drill's outcome; returns the path of its history."""
        self.directory.mkdir(parents=True, exist_ok=True)
        path = self.directory / f"{name}{HISTORY_SUFFIX}"
        histories.write(path, history)
        path.with_name(f"{name}{RESULT_SUFFIX}").write_bytes(pretty_json(result))
        return path

    def save_logs(self, log_directory: Path) -> Path | None:
        """Copy the cluster's logs; None when there are none to be had any more."""
        destination = self.directory / LOG_DIRECTORY
        with contextlib.suppress(OSError, shutil.Error):
            shutil.copytree(log_directory, destination, dirs_exist_ok=True)
            return destination
        return None


def load_results(path: Path) -> list[tuple[str, list[HistoryEvent], DrillResult]]:
    """The histories of a directory, or the one history a path names, judged anew: (name, history, result).

    Raises DrillError when there is none, or one cannot be read.
    """
    files = sorted(path.glob(f"*{HISTORY_SUFFIX}")) if path.is_dir() else [path]
    if not files:
        raise DrillError(f"no history (*{HISTORY_SUFFIX}) in {path}")
    found = []
    for file in files:
        try:
            history = list(histories.read(file))
        except (OSError, ValueError) as error:
            raise DrillError(f"{file}: {error}") from None
        name = file.name.removesuffix(HISTORY_SUFFIX)
        found.append((name, history, evaluate(history)))
    return found


def pretty_json(value: object) -> bytes:
    """Indented JSON with a line end."""
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"
