"""One suite's run: its results, seed and time, which survive an interruption."""

import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from pytest import ExitCode

from flashblocks.wire.durable import write_file
from tests.support.seeds import SEED_VARIABLE
from tests.tiers.edits import concerns, concerns_every_test, edited_files
from tests.tiers.results import RUNNING, Result, append_results, format_results, read_results
from tests.tiers.suites import Suite

RESULTS = Path("build/test-results")
SEED_MAX = 1_000_000
SAVE_INTERVAL_S = 60  # a killed run loses at most this much of its recorded time


class Progress(msgspec.Struct):
    seed: int = 0
    seconds: float = 0.0
    is_finished: bool = False
    files: dict[str, str] = {}
    """The hashes of the files for which the results hold."""


class SuiteRun:
    """A suite's run, which may have begun in an earlier process."""

    def __init__(self, suite: Suite, directory: Path = RESULTS) -> None:
        self.suite = suite
        self._results = directory / f"{suite.name}.jsonl"
        self._path = directory / f"{suite.name}.json"
        self._counted_until = 0.0
        self.progress = Progress()
        if self._path.exists() and self._results.exists():
            self.progress = msgspec.json.decode(self._path.read_bytes(), type=Progress)

    def results(self) -> list[Result]:
        return list(read_results(self._results).values())

    def reset(self, files: dict[str, str], seed: int) -> None:
        self._results.unlink(missing_ok=True)
        self.progress = Progress(seed, files=files)
        self._save_before_results([])

    def follow_edits(self, files: dict[str, str], new_seed: int) -> None:
        """Discard the results that may not hold for these files. If that is all of them, take the new seed."""
        edited = edited_files(self.progress.files, files)
        if cause := next(filter(concerns_every_test, edited), None):
            if self.progress.files:
                print(f"{self.suite.name} starts anew, because {cause} has changed")
            self.reset(files, new_seed)
        elif edited:
            self.discard(lambda result: any(concerns(each, result.test) for each in edited))
            self.progress.files = files
            self.reopen()  # an edit may have added tests

    def discard(self, is_outdated: Callable[[Result], bool]) -> None:
        results = self.results()
        kept = [each for each in results if not is_outdated(each)]
        if len(kept) < len(results):
            self.progress.is_finished = False
            self._save_before_results(kept)

    def reopen(self) -> None:
        self.progress.is_finished = False
        self._save()

    def finish(self) -> None:
        """Run the tests that have no result yet."""
        # A result that is not a test's, such as a failed import, is reported again if it still holds.
        finished = [each for each in self.results() if each.outcome != RUNNING and "::" in each.test]
        self._save_before_results(finished)
        resumed = f", resuming after {len(finished)} tests" if finished else ""
        print(f"\nsuite {self.suite.name}, seed {self.progress.seed}{resumed}", flush=True)
        self._counted_until = time.monotonic()
        try:
            if result := self._create_environment() or self._run_tests():
                append_results(self._results, result)
            self.progress.is_finished = True
        finally:
            self._save_time()

    def _save(self) -> None:
        write_file(self._path, msgspec.json.encode(self.progress))

    def _save_before_results(self, results: list[Result]) -> None:
        """Replace the results. In this order, no interruption leaves a finished run that lacks some."""
        self._save()
        write_file(self._results, format_results(results).encode())

    def _save_time(self) -> None:
        now = time.monotonic()
        self.progress.seconds += now - self._counted_until
        self._counted_until = now
        self._save()

    def _create_environment(self) -> Result | None:
        if self.suite.environment and self._call(["make", "--no-print-directory", self.suite.environment]):
            return Result(self.suite.name, "failed", f"make {self.suite.environment} failed")
        return None

    def _run_tests(self) -> Result | None:
        """Run pytest, and continue after a test that ends its process. Return a failure that no test explains."""
        while True:
            status = self._call(pytest_command(self.suite, self._results), **seed_variables(self.progress.seed))
            results = self.results()
            reason = f"pytest exited with status {status}"
            if not (lost := [Result(each.test, "failed", reason) for each in results if each.outcome == RUNNING]):
                break
            append_results(self._results, *lost)
        return None if is_explained(status, results) else Result(self.suite.name, "failed", reason)

    def _call(self, command: list[str], **variables: str) -> int:
        """Run a command. After Ctrl-C, which it receives too, wait until it has stopped its clusters."""
        with subprocess.Popen(command, env=os.environ | variables) as process:
            try:
                while True:
                    with suppress(subprocess.TimeoutExpired):
                        return process.wait(SAVE_INTERVAL_S)
                    self._save_time()
            except KeyboardInterrupt:
                process.wait()
                raise


def pytest_command(suite: Suite, results: Path) -> list[str]:
    # The console script, because `python -m pytest` would put the working directory on the import path.
    command = [f"{suite.environment or sys.prefix}/bin/pytest", "-qq", "-rN", f"--results={results}"]
    return [*command, *suite.selection(), *suite.scheduling(), *suite.options]


def seed_variables(seed: int) -> dict[str, str]:
    return dict.fromkeys((SEED_VARIABLE, "PYTHONHASHSEED"), str(seed))


def is_explained(status: int, results: list[Result]) -> bool:
    """Return whether the results account for pytest's exit status."""
    explained = {
        ExitCode.OK: True,
        ExitCode.TESTS_FAILED: any(each.outcome == "failed" for each in results),
        ExitCode.NO_TESTS_COLLECTED: bool(results),
    }
    return explained.get(status, False)
