"""What a run of suites reports: what passed, failed and was skipped, and each suite's time."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

from tests.tiers.results import Result
from tests.tiers.suite_run import SuiteRun

OUTCOMES = ("failed", "passed", "skipped", "xfailed")
LINE_WIDTH = 120
EXIT_INTERRUPTED = 130
NOT_IN_CI = re.compile(
    r"no (op-[a-z]+|rollup-boost|anvil|jaeger)\b.* on the PATH|ETHEREUM_TESTS|rust-toolchain\.toml"
    r"|ray\[default\]|has no IPv6|gateway on the internet"
)
"""The reasons to skip a test that `--fail-on-skip` accepts: Debian lacks what it needs."""


def reject_skip(result: Result) -> Result:
    if result.outcome == "skipped" and not NOT_IN_CI.search(result.reason):
        return result._replace(outcome="failed", reason=f"skipped: {result.reason}")
    return result


def is_all_skipped(results: list[Result]) -> bool:
    return {each.outcome for each in results} == {"skipped"}


def strict_results(runs: list[SuiteRun]) -> dict[SuiteRun, list[Result]]:
    """Count skips as failures. Whatever the machine lacks, the runs must test something."""
    by_run = {run: [reject_skip(each) for each in run.results()] for run in runs}
    if all(map(is_all_skipped, by_run.values())):
        for run, results in by_run.items():
            results.append(Result(run.suite.name, "failed", "every test was skipped"))
    return by_run


def has_failure(by_run: dict[SuiteRun, list[Result]]) -> bool:
    return any(each.outcome == "failed" for results in by_run.values() for each in results)


def format_counts(results: Iterable[Result]) -> str:
    counts = Counter(each.outcome for each in results)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES if counts[outcome]) or "no results"


def format_summary(by_run: dict[SuiteRun, list[Result]], directory: Path, seconds: float) -> str:
    results = [each for found in by_run.values() for each in found]
    skipped = defaultdict(list)
    for each in results:
        if each.outcome == "skipped":
            skipped[each.test.partition("::")[0], each.reason].append(each.test)
    lines = [f"\nEach test's duration, and each failure's output: {directory}/SUITE.jsonl"]
    for (file, reason), tests in skipped.items():
        subject = tests[0] if len(tests) == 1 else f"{len(tests)} tests of {file}"
        lines.append(f"SKIPPED {subject} - {reason[:LINE_WIDTH]}")
    for run, found in by_run.items():
        state = format_counts(found) + ("" if run.progress.is_finished else ", unfinished")
        lines.append(f"{run.suite.name:<17} seed {run.progress.seed:<6} {run.progress.seconds:5.0f} s  {state}")
        lines += [f"FAILED {each.test} - {each.reason[:LINE_WIDTH]}" for each in found if each.outcome == "failed"]
    return "\n".join([*lines, f" {format_counts(results)} in {seconds:.2f}s ".center(LINE_WIDTH, "=")])
