"""Check the last commit for a release: `.ci/run`, and then the gate's suites, all with the seed 0.

The same command resumes after an interruption, and after another commit it runs what the edits concern. A failed test
stays failed until then. What failed or was skipped because of this machine, such as an installation, is tried again.
"""

import argparse
import sys

from tests.tiers.edits import edited_files, hash_files, run_git
from tests.tiers.results import Result
from tests.tiers.runner import finish_all
from tests.tiers.suite_run import RESULTS, SuiteRun
from tests.tiers.suites import GATE, SUITES, Suite
from tests.tiers.summary import (
    EXIT_INTERRUPTED,
    format_summary,
    has_failure,
    is_all_skipped,
    reject_skip,
    strict_results,
)

DIRECTORY = RESULTS / "gate"
REPORT = DIRECTORY / "report.txt"
CI = Suite("ci", tier="", needs="")
IN_CI = [each for each in SUITES if each.tier != "release"]


class CiRun(SuiteRun):
    """`.ci/run`. Its Debian shares the gate's directory, in which the first two tiers resume like any other suite."""

    def _run_tests(self) -> Result:
        status = self._call(["bash", ".ci/run"], GATE_RESULTS=str(DIRECTORY.absolute()))
        if status:
            return Result(".ci/run", "failed", f"exited with status {status}")
        return Result(".ci/run", "passed")


def is_tried_again(result: Result) -> bool:
    if result.outcome == "skipped":
        return reject_skip(result) != result or not result.test.startswith("tests/")
    return result.outcome == "failed" and "::" not in result.test


def load_runs(suites: list[Suite]) -> list[SuiteRun]:
    return [(CiRun if each == CI else SuiteRun)(each, DIRECTORY) for each in suites]


def format_verdict(commit: str, by_run: dict[SuiteRun, list[Result]]) -> str:
    untested = [run.suite.name for run, results in by_run.items() if is_all_skipped(results)]
    if {CI, *GATE} <= {run.suite for run in by_run}:
        return f"{commit} has passed the gate" + (f", without {', '.join(untested)}" if untested else "")
    return f"{commit} has passed these suites, which are only a part of the gate"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.gate", description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="run only these suites of the gate")
    names = parser.parse_args().suites
    by_name = {each.name: each for each in (CI, *GATE)}
    if unknown := [name for name in names if name not in by_name]:
        parser.error(f"no suite named {', '.join(unknown)}; choose from: {', '.join(by_name)}")
    if changes := run_git("status", "--porcelain", "--untracked-files=normal"):
        parser.error(f"the gate checks a commit; commit or remove these changes first:\n{changes}")

    commit = run_git("rev-parse", "--short", "HEAD").strip()
    files = hash_files()
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    REPORT.unlink(missing_ok=True)
    suites = [each for each in by_name.values() if each.name in names or not names]
    in_ci = IN_CI if CI in suites else []
    runs, runs_in_ci = load_runs(suites), load_runs(in_ci)
    for run in (*runs, *runs_in_ci):
        run.follow_edits(files, new_seed=0)
        run.discard(is_tried_again)
    if not all(run.progress.is_finished for run in runs_in_ci):
        runs[0].reopen()
    unfinished = [run for run in runs if not run.progress.is_finished]
    is_finished = finish_all(unfinished)
    files_now = hash_files()
    for run in unfinished:  # now, because the edit may be undone before the next run
        run.follow_edits({name: files_now.get(name, "") for name in files}, new_seed=0)

    by_run = strict_results([*load_runs(in_ci), *runs])
    summary = format_summary(by_run, DIRECTORY, sum(run.progress.seconds for run in runs))
    if in_ci:
        summary += f"\nThe time of ci includes that of the {len(in_ci)} suites above it."
    status = 1
    if edited := edited_files(files, files_now):
        verdict = f"changed during the run: {', '.join(edited)}; commit or undo that, and run the same command"
    elif not is_finished:
        status, verdict = EXIT_INTERRUPTED, "interrupted; run the same command to resume"
    elif has_failure(by_run) or not all(run.progress.is_finished for run in by_run):
        verdict = f"{commit} has failed the gate; commit a correction, and run the same command"
    else:
        status, verdict = 0, format_verdict(commit, by_run)
    REPORT.write_text(f"{summary}\n{verdict}\n".lstrip())
    print(f"{summary}\n{verdict}")
    return status


if __name__ == "__main__":
    sys.exit(main())
