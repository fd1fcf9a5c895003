"""Run a tier's suites, and end with what passed, failed and was skipped.

The release tier draws a new seed, and resumes an unfinished run of the same files. A test that has failed in that run
stays failed. The other tiers always start from the beginning, with the seed 0.
"""

import argparse
import hashlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

import msgspec
from pytest import ExitCode

from flashblocks.wire.durable import write_file
from tests.seeds import SEED_VARIABLE
from tests.tiers.results import RUNNING, Result, append_results, read_results
from tests.tiers.suites import SUITES, TIERS, Suite

RESULTS = Path("build/test-results")
OUTCOMES = ("failed", "passed", "skipped", "xfailed")
SEED_MAX = 1_000_000
LINE_WIDTH = 120
EXIT_INTERRUPTED = 130
NOT_IN_CI = re.compile(
    r"no (op-[a-z]+|rollup-boost|anvil|jaeger|python3)\b.* on the PATH|ETHEREUM_TESTS|rust-toolchain\.toml"
    r"|ray\[default\]|has no IPv6|gateway on the internet|EELS needs coincurve"
)
"""The reasons to skip a test that `--fail-on-skip` accepts: Debian or this Python lacks what it needs."""


class Progress(msgspec.Struct):
    tree: str = ""
    seed: int = 0
    seconds: float = 0.0
    is_finished: bool = False


class SuiteRun:
    """A suite's run, which may have begun in an earlier process."""

    def __init__(self, suite: Suite) -> None:
        self.suite = suite
        self._results = RESULTS / f"{suite.name}.jsonl"
        self._path = RESULTS / f"{suite.name}.json"
        self.progress = Progress()
        if self._path.exists():
            self.progress = msgspec.json.decode(self._path.read_bytes(), type=Progress)

    def results(self) -> list[Result]:
        return list(read_results(self._results).values())

    def reset(self, tree: str, seed: int) -> None:
        self._results.unlink(missing_ok=True)
        self.progress = Progress(tree, seed)
        self._save()

    def finish(self) -> None:
        """Run the tests that have no result yet."""
        finished = [each for each in self.results() if each.outcome != RUNNING]
        self._results.unlink(missing_ok=True)
        append_results(self._results, *finished)
        resumed = f", resuming after {len(finished)} tests" if finished else ""
        print(f"\nsuite {self.suite.name}, seed {self.progress.seed}{resumed}", flush=True)
        started = time.monotonic()
        try:
            if problem := self._create_environment() or self._run_tests():
                append_results(self._results, problem)
            self.progress.is_finished = True
        finally:
            self.progress.seconds += time.monotonic() - started
            self._save()

    def _save(self) -> None:
        write_file(self._path, msgspec.json.encode(self.progress))

    def _create_environment(self) -> Result | None:
        name = self.suite.name
        path = os.pathsep.join([*map(str, Path.home().glob(".pyenv/versions/3.*/bin")), os.environ["PATH"]])
        if name.startswith("python") and not shutil.which(name, path=path):
            return Result(name, "skipped", f"no {name} on the PATH")
        if self.suite.environment and call(["make", "--no-print-directory", self.suite.environment], PATH=path):
            return Result(name, "failed", f"make {self.suite.environment} failed")
        return None

    def _run_tests(self) -> Result | None:
        """Run pytest, and continue after a test that ends its process. Return a failure that no test explains."""
        # The console script, because `python -m pytest` would put the working directory on the import path.
        command = [f"{self.suite.environment or sys.prefix}/bin/pytest", "-qq", "-rN", f"--results={self._results}"]
        command += [*self.suite.selection(), *self.suite.scheduling(), *self.suite.options]
        while True:
            status = call(command, **dict.fromkeys((SEED_VARIABLE, "PYTHONHASHSEED"), str(self.progress.seed)))
            results = self.results()
            reason = f"pytest exited with status {status}"
            if not (lost := [Result(each.test, "failed", reason) for each in results if each.outcome == RUNNING]):
                break
            append_results(self._results, *lost)
        explained = {
            ExitCode.OK: True,
            ExitCode.TESTS_FAILED: any(each.outcome == "failed" for each in results),
            ExitCode.NO_TESTS_COLLECTED: bool(results),
        }
        return None if explained.get(status) else Result(self.suite.name, "failed", reason)


def call(command: list[str], **variables: str) -> int:
    """Run a command. After Ctrl-C, which it receives too, wait until it has stopped its clusters."""
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.wait()
            raise


def hash_tree() -> str:
    """Return a hash of the files that git does not ignore, including uncommitted changes."""
    try:
        names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
    except (OSError, subprocess.CalledProcessError):
        sys.exit("the release tier needs git and a clone of the repository")
    digest = hashlib.sha256()
    for name in filter(os.path.isfile, sorted(names.split(b"\0"))):
        digest.update(name + hashlib.sha256(Path(os.fsdecode(name)).read_bytes()).digest())
    return digest.hexdigest()


def start_or_resume(runs: list[SuiteRun], seed: int | None) -> None:
    """Keep the results for these files and this seed, unless that would leave nothing to run."""
    tree = hash_tree()
    outdated = [each for each in runs if each.progress.tree != tree or seed not in (None, each.progress.seed)]
    if not outdated and all(each.progress.is_finished for each in runs):
        outdated = runs
    seed = random.randrange(1, SEED_MAX) if seed is None else seed
    for run in outdated:
        run.reset(tree, seed)


def reject_skip(result: Result) -> Result:
    if result.outcome == "skipped" and not NOT_IN_CI.search(result.reason):
        return result._replace(outcome="failed", reason=f"skipped: {result.reason}")
    return result


def format_counts(results: Iterable[Result]) -> str:
    counts = Counter(each.outcome for each in results)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES if counts[outcome]) or "no results"


def print_summary(by_run: dict[SuiteRun, list[Result]]) -> None:
    results = [each for found in by_run.values() for each in found]
    skipped = defaultdict(list)
    for each in results:
        if each.outcome == "skipped":
            skipped[each.test.partition("::")[0], each.reason].append(each.test)
    print(f"\nEach test's duration, and each failure's output: {RESULTS}/SUITE.jsonl")
    for (file, reason), tests in skipped.items():
        print(f"SKIPPED {tests[0] if len(tests) == 1 else f'{len(tests)} tests of {file}'} - {reason[:LINE_WIDTH]}")
    for run, found in by_run.items():
        state = format_counts(found) + ("" if run.progress.is_finished else ", unfinished")
        print(f"{run.suite.name:<17} seed {run.progress.seed:<6} {run.progress.seconds:5.0f} s  {state}")
        for each in found:
            if each.outcome == "failed":
                print(f"FAILED {each.test} - {each.reason[:LINE_WIDTH]}")
    seconds = sum(run.progress.seconds for run in by_run)
    print(f" {format_counts(results)} in {seconds:.2f}s ".center(LINE_WIDTH, "="))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.runner", description=__doc__)
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="run only these suites of the tier")
    parser.add_argument("--seed", type=int, help="use this seed, to repeat a run")
    parser.add_argument("--fail-on-skip", action="store_true", help="count a skipped test as failed, as CI does")
    options = parser.parse_args()
    suites = {each.name: each for each in SUITES if each.tier == options.tier}
    if unknown := [name for name in options.suites if name not in suites]:
        parser.error(f"no suite named {', '.join(unknown)}; choose from: {', '.join(suites)}")
    if not 0 <= (options.seed or 0) < SEED_MAX:
        parser.error(f"the seed must be from 0 to {SEED_MAX - 1}")

    RESULTS.mkdir(parents=True, exist_ok=True)
    runs = [SuiteRun(suites[name]) for name in dict.fromkeys(options.suites or suites)]
    if options.tier == "release":
        start_or_resume(runs, options.seed)
    else:
        for run in runs:
            run.reset("", options.seed or 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it, but pytest does not
    try:
        for run in runs:
            if not run.progress.is_finished:
                run.finish()
    except KeyboardInterrupt:
        print("\ninterrupted" + ("; run the same command to resume" if options.tier == "release" else ""))
    by_run = {run: [reject_skip(each) if options.fail_on_skip else each for each in run.results()] for run in runs}
    print_summary(by_run)
    if not all(run.progress.is_finished for run in runs):
        return EXIT_INTERRUPTED
    return int(any(each.outcome == "failed" for results in by_run.values() for each in results))


if __name__ == "__main__":
    sys.exit(main())
