"""Run pytest once per argument, then print one summary of all runs: `python -m tests.summary "ARGS" "ARGS"`.

`make test` needs two runs, because cluster tests must not share the machine with the other tests.
"""

import argparse
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

import pytest

OUTCOME_BY_TAG = {"failure": "failed", "error": "error", "skipped": "skipped"}
SUMMARY_ORDER = ("failed", "passed", "skipped", "xfailed", "error")
LINE_WIDTH = 120
NOT_IN_CI = re.compile(
    r"no (op-[a-z]+|rollup-boost|anvil|jaeger)\b.* on the PATH|ETHEREUM_TESTS|rust-toolchain\.toml|ray\[default\]"
    r"|has no IPv6|gateway on the internet|EELS pins a coincurve"
)
"""The reasons to skip a test that `--fail-on-skip` accepts: Debian or this Python lacks what it needs."""


class Summary:
    """The outcomes of all runs, with one line for each test that did not pass."""

    def __init__(self, fail_on_skip: bool) -> None:
        self._fail_on_skip = fail_on_skip
        self.counts = Counter[str]()
        self.lines: list[str] = []

    def run(self, arguments: str) -> None:
        """Run pytest without its own summary, and record its outcomes."""
        with tempfile.TemporaryDirectory() as directory:
            report = Path(directory) / "report.xml"
            options = ["-qq", "-rN", f"--junitxml={report}", "-o", "junit_family=xunit1"]
            # The console script, because `python -m pytest` would put the working directory on the import path.
            command = [Path(sys.executable).with_name("pytest"), *options, *shlex.split(arguments)]
            print("pytest", arguments, flush=True)
            status = subprocess.run(command, check=False).returncode
            problems_before = self.problems
            for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
                self._record(case)
        is_explained = status == pytest.ExitCode.TESTS_FAILED and self.problems > problems_before
        if status != pytest.ExitCode.OK and not is_explained:
            self.counts["error"] += 1
            self.lines.append(f"ERROR pytest {arguments} - exit status {status}")

    @property
    def problems(self) -> int:
        return self.counts["failed"] + self.counts["error"]

    def _record(self, case: ElementTree.Element) -> None:
        results = [child for child in case if child.tag in OUTCOME_BY_TAG]
        if not results:
            self.counts["passed"] += 1
        for result in results:
            outcome = "xfailed" if result.get("type") == "pytest.xfail" else OUTCOME_BY_TAG[result.tag]
            reason = result.get("message", "").partition("\n")[0][:LINE_WIDTH]
            if outcome == "skipped" and self._fail_on_skip and not NOT_IN_CI.search(f"{reason} {result.text}"):
                outcome, reason = "failed", f"skipped: {reason}"
            self.counts[outcome] += 1
            self.lines.append(f"{outcome.upper()} {case.get('file', '')}::{case.get('name', '')} - {reason}")


def main(words: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fail-on-skip", action="store_true", help="count a skipped test as failed, as CI does")
    parser.add_argument("runs", nargs="+", metavar="ARGS", help="the arguments of one pytest run")
    options = parser.parse_args(words)
    started = time.monotonic()
    summary = Summary(options.fail_on_skip)
    for arguments in options.runs:
        summary.run(arguments)
    for line in sorted(summary.lines, reverse=True):  # puts failures and errors next to the total
        print(line)
    totals = ", ".join(f"{summary.counts[outcome]} {outcome}" for outcome in SUMMARY_ORDER if summary.counts[outcome])
    print(f" {totals} in {time.monotonic() - started:.2f}s ".center(LINE_WIDTH, "="))
    return 1 if summary.problems else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
