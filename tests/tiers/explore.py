"""Search for faults with new seeds within a time budget, and print how to repeat each failure.

The exit status is 0 without a failure, 3 if only liveness was violated, and otherwise 1.
"""

import argparse
import itertools
import math
import multiprocessing
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from flashblocks.chaos.simulation.cli import SeedOutcome, Selection, run_seed
from flashblocks.chaos.simulation.cluster import LIVENESS_RULES
from flashblocks.chaos.soak import COUNT_DEFAULT
from tests.support.seeds import SEEDS_PER_RUN
from tests.tiers.results import RUNNING, Result, read_results
from tests.tiers.suite_run import RESULTS, SEED_MAX, is_explained, pytest_command, seed_variables
from tests.tiers.suites import BY_NAME, CLUSTER, IN_PROCESS, Suite
from tests.tiers.summary import EXIT_INTERRUPTED, LINE_WIDTH

DIRECTORY = RESULTS / "explore"
MINUTES_DEFAULT = 60
PROGRESS_S = 30
SEED_S_MAX = 600  # a seed takes seconds
SOAK_START_S = 120
SOAK_FAULT_S = 10
EXIT_LIVENESS = 3

SAFETY = "safety"
LIVENESS = "liveness"
UNCLASSIFIED = "unclassified"
ADVICE = {
    SAFETY: "A safety violation blocks a release.",
    LIVENESS: "A liveness violation needs a fix, or a documented limit and a scenario with a strict xfail.",
    UNCLASSIFIED: f"An unclassified failure may be either, or a wrong test. Its output is in {DIRECTORY}.",
}
LABELLED_ASSERTION = re.compile(rf"AssertionError: ({SAFETY}|{LIVENESS}):")

RANDOM_PROGRAMS = "execution/test_differential.py execution/test_stock_py_evm.py execution/evm/test_precompiles_eels.py"
SEEDED_SCENARIOS = (
    "raft/test_simulation.py chaos/simulation/test_fault_pairs.py admission/test_properties.py fuzz/test_listeners.py"
)


class Search(NamedTuple):
    name: str
    weight: int
    """Its share of the budget."""
    seconds_min: float
    suite: Suite | None = None
    """The tests that it runs with new seeds. Without any, it simulates random fault schedules."""
    assertions: str = UNCLASSIFIED
    """What a failed assertion violates, unless its message begins with `safety:` or `liveness:`."""


SEARCHES = (
    Search("soak", 1, SOAK_START_S + 5 * SOAK_FAULT_S, Suite("", "release", CLUSTER, "soak/test_soak.py")),
    Search("stalls", 1, 60, BY_NAME["stalls"]),
    Search("programs", 1, 30, Suite("", "release", IN_PROCESS, RANDOM_PROGRAMS), assertions=SAFETY),
    Search("scenarios", 1, 30, Suite("", "release", IN_PROCESS, SEEDED_SCENARIOS)),
    Search("schedules", 3, 0),  # last, because it can use whatever time is left
)


class Finding(NamedTuple):
    kind: str
    text: str
    command: str

    def __str__(self) -> str:
        return f"{self.kind.upper()} {self.text}\n  to repeat it: {self.command}"


@dataclass
class Report:
    """What a search has done so far."""

    finished: int = 0
    seconds: float = 0.0
    note: str = ""
    findings: list[Finding] = field(default_factory=list)

    def add(self, finding: Finding) -> None:
        self.findings.append(finding)
        print(f"\n{finding}", flush=True)


def kind_of_outcome(outcome: SeedOutcome) -> str:
    return LIVENESS if outcome.rules and set(outcome.rules) <= set(LIVENESS_RULES) else SAFETY


def kind_of_result(result: Result, search: Search) -> str:
    if label := LABELLED_ASSERTION.match(result.reason):
        return label[1]
    return search.assertions if result.reason.startswith(("assert ", "AssertionError")) else UNCLASSIFIED


def simulate(seeds: range, selection: Selection, deadline: float, report: Report) -> None:
    """Do what `flashblocks drill simulate` does, until the deadline."""
    ignore_interrupts = signal.signal, (signal.SIGINT, signal.SIG_IGN)
    reported_at = time.monotonic()
    with multiprocessing.get_context("spawn").Pool(len(os.sched_getaffinity(0)), *ignore_interrupts) as pool:
        outcomes = pool.imap(partial(run_seed, selection=selection), seeds)
        for seed in seeds:
            command = f".venv/bin/flashblocks drill simulate --seed {seed}{selection.as_arguments()}"
            try:
                outcome = outcomes.next(max(0, min(SEED_S_MAX, deadline - time.monotonic())))
            except multiprocessing.TimeoutError:
                if time.monotonic() < deadline:
                    report.add(Finding(UNCLASSIFIED, f"seed {seed} has not ended after {SEED_S_MAX} s", command))
                return
            report.finished += 1
            report.note = f"seeds {seeds[0]} to {seed}"
            if not outcome.passed:
                report.add(Finding(kind_of_outcome(outcome), f"seed {seed}: {', '.join(outcome.rules)}", command))
            if time.monotonic() - reported_at > PROGRESS_S:
                reported_at = time.monotonic()
                print(f"{report.finished} seeds, {len(report.findings)} failed", flush=True)


def run_tests(search: Search, seed: int, deadline: float, report: Report) -> None:
    """Run the search's tests with one seed, and interrupt them at the deadline as Ctrl-C would."""
    path = DIRECTORY / f"{search.name}-{seed}.jsonl"
    path.unlink(missing_ok=True)
    variables = seed_variables(seed)
    if search.name == "soak":  # it checks its history at the end, so it must end in time
        faults = round((deadline - time.monotonic() - SOAK_START_S) / SOAK_FAULT_S)
        variables["FLASHBLOCKS_SOAK_FAULTS"] = str(min(faults, COUNT_DEFAULT))
    command = [*pytest_command(search.suite, path), "--shuffle"]
    with subprocess.Popen(command, env=os.environ | variables, stdin=subprocess.DEVNULL, process_group=0) as process:
        try:
            with suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic())
        finally:
            status = process.poll()
            results = list(read_results(path).values())  # first, because an interruption can fail a test
            if status is None:
                print("\nstopping the tests", flush=True)
                os.killpg(process.pid, signal.SIGINT)
                process.wait()
            prefix = [*(f"{name}={value}" for name, value in variables.items()), ".venv/bin/pytest"]
            record_results(search, results, status, " ".join([*prefix, *search.suite.options]), report)


def record_results(search: Search, results: list[Result], status: int | None, pytest: str, report: Report) -> None:
    reason = f"pytest exited with status {status}"
    if status is not None:
        results = [Result(each.test, "failed", reason) if each.outcome == RUNNING else each for each in results]
    elif cut := sum(each.outcome == RUNNING for each in results):
        report.note = f"{cut} more were cut short"
    report.finished += sum(each.outcome not in (RUNNING, "skipped") for each in results)
    failures = [each for each in results if each.outcome == "failed"]
    for each in failures:
        text = f"{each.test} - {each.reason[:LINE_WIDTH]}"
        report.add(Finding(kind_of_result(each, search), text, f"{pytest} {shlex.join(['-m', '', each.test])}"))
    if status is not None and not failures and not is_explained(status, results):
        report.add(Finding(UNCLASSIFIED, reason, f"{pytest} {shlex.join(search.suite.selection())}"))


def run_search(search: Search, first_seed: int, seconds: float, report: Report) -> None:
    if seconds < search.seconds_min:
        report.note = f"not run: it needs {search.seconds_min:.0f} s, and its share is {max(0, seconds):.0f} s"
        return
    print(f"\nsearch {search.name}, for {seconds:.0f} s", flush=True)
    started = time.monotonic()
    deadline = started + seconds
    try:
        if search.suite is None:
            first = first_seed * SEEDS_PER_RUN
            simulate(range(first, first + SEEDS_PER_RUN), Selection(), deadline, report)
            return
        for seed in itertools.count(first_seed):
            finished = report.finished
            run_tests(search, seed, deadline, report)
            if report.findings or report.finished == finished or deadline - time.monotonic() < search.seconds_min:
                return
    finally:
        report.seconds = time.monotonic() - started


def print_summary(reports: dict[str, Report], seed: int) -> None:
    print(f"\nSEED={seed}")
    for name, report in reports.items():
        counts = f"{report.finished} finished, {len(report.findings)} failed"
        print(f"{name:<10} {report.seconds:5.0f} s  {counts}{report.note and '; '}{report.note}")
    findings = [each for report in reports.values() for each in report.findings]
    kinds = Counter(each.kind for each in findings)
    for kind in filter(kinds.get, ADVICE):
        print("", *(each for each in findings if each.kind == kind), ADVICE[kind], sep="\n")
    print(f" failures: {', '.join(f'{kinds[kind]} {kind}' for kind in ADVICE)} ".center(LINE_WIDTH, "="))


def main() -> int:
    by_name = {each.name: each for each in SEARCHES}
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.explore", description=__doc__)
    parser.add_argument("searches", nargs="*", metavar="SEARCH", help=f"run only these: {', '.join(by_name)}")
    parser.add_argument("--minutes", type=float, default=MINUTES_DEFAULT, help="the budget (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(1, SEED_MAX), help="the first seed (default: new)")
    options = parser.parse_args()
    if unknown := [name for name in options.searches if name not in by_name]:
        parser.error(f"no search named {', '.join(unknown)}; choose from: {', '.join(by_name)}")
    if not 0 <= options.seed < SEED_MAX:
        parser.error(f"the seed must be from 0 to {SEED_MAX - 1}")
    if not 0 < options.minutes < math.inf:
        parser.error("the budget must be a positive number of minutes")

    DIRECTORY.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # pytest's process group gets none of them
        signal.signal(number, signal.default_int_handler)
    searches = [each for each in SEARCHES if each.name in options.searches or not options.searches]
    reports = {each.name: Report() for each in searches}
    deadline = time.monotonic() + 60 * options.minutes
    try:
        for index, search in enumerate(searches):
            share = search.weight / sum(each.weight for each in searches[index:])
            run_search(search, options.seed, share * (deadline - time.monotonic()), reports[search.name])
    except KeyboardInterrupt:
        print("\ninterrupted")
        return EXIT_INTERRUPTED
    finally:
        print_summary(reports, options.seed)
    kinds = {each.kind for report in reports.values() for each in report.findings}
    idle = [name for name, report in reports.items() if not report.finished and not report.findings]
    if idle and (options.searches or len(idle) == len(reports)):
        print(f"nothing was tested by {', '.join(idle)}; raise MINUTES")
        return 1
    return EXIT_LIVENESS if kinds == {LIVENESS} else int(bool(kinds))


if __name__ == "__main__":
    sys.exit(main())
