"""Storage of drill output: histories, results, the cluster's logs and traces, and the combined report."""

import contextlib
import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.run_directory import find_deployed_cluster
from flashblocks.chaos import history as histories
from flashblocks.chaos.checking.evaluation import DrillResult, evaluate
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.reports.host_files import fetch_host_files, save_host_files
from flashblocks.chaos.reports.saved_traces import copy_traces
from flashblocks.chaos.target import DrillError

HISTORY_SUFFIX = ".history.jsonl"
RESULT_SUFFIX = ".result.json"
REPORT_FILE = "report.html"
SUMMARY_FILE = "report.json"
LOG_DIRECTORY = "logs"
HISTORY_HINT = "name a file or directory that a drill saved with --history or --report"


class ResultStore:
    """A directory of drill output, created when the first result is saved."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def save(self, name: str, history: Sequence[HistoryEvent], result: DrillResult) -> Path:
        """Save one drill's history and result, and return the path of the history file."""
        self.directory.mkdir(parents=True, exist_ok=True)
        path = self.directory / f"{name}{HISTORY_SUFFIX}"
        histories.write(path, history)
        path.with_name(f"{name}{RESULT_SUFFIX}").write_bytes(pretty_json(result))
        return path

    def save_logs(self, log_directory: Path) -> Path | None:
        """Copy the cluster's logs and return their new directory, or None if they are no longer available."""
        destination = self.directory / LOG_DIRECTORY
        with contextlib.suppress(OSError, shutil.Error):
            shutil.copytree(log_directory, destination, dirs_exist_ok=True)
            return destination
        return None

    def save_cluster_files(self, data_dir: Path, since: float) -> list[str]:
        """Copy the logs, and the traces from the Unix time `since` on, as far as they are available.

        Returns:
            A sentence for each host of a multi-host cluster whose files are missing or incomplete.
        """
        gaps: list[str] = []
        with contextlib.suppress(OSError):
            if (deployed := find_deployed_cluster(data_dir)) is not None:
                periods, gaps = fetch_host_files(deployed, since)
                save_host_files(periods, gaps, self.directory / LOG_DIRECTORY, since)
                if periods:
                    return gaps
            self.save_logs(data_dir / LOG_DIRECTORY)
            copy_traces(data_dir, self.directory, since)
        return gaps


def load_results(path: Path) -> list[tuple[str, list[HistoryEvent], DrillResult]]:
    """Load one history file, or all histories in a directory, and evaluate them again.

    Returns:
        A (name, history, result) tuple for each history.

    Raises:
        DrillError: If there is no history or one cannot be read.
    """
    files = sorted(path.glob(f"*{HISTORY_SUFFIX}")) if path.is_dir() else [path]
    if not files:
        raise DrillError(f"no history (*{HISTORY_SUFFIX}) in {path}")
    found = []
    for file in files:
        try:
            history = list(histories.read(file))
        except OSError as error:
            raise DrillError(f"{file}: {error.strerror}; {HISTORY_HINT}") from None
        except ValueError as error:
            raise DrillError(f"{file}: {str(error).removeprefix(f'{file}: ')}; {HISTORY_HINT}") from None
        name = file.name.removesuffix(HISTORY_SUFFIX)
        found.append((name, history, evaluate(history)))
    return found


def pretty_json(value: object) -> bytes:
    """Encode a value as indented JSON with a trailing newline."""
    return msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n"
