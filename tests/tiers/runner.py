"""Run a tier's suites, and end with what passed, failed and was skipped.

The release tier draws a new seed, and resumes an unfinished run. A test that has failed in that run stays failed,
unless an edit concerns it. The other tiers start from the beginning, with the seed 0.
"""

import argparse
import random
import signal
import sys

from tests.tiers.edits import hash_files
from tests.tiers.suite_run import RESULTS, SEED_MAX, SuiteRun
from tests.tiers.suites import SUITES, TIERS
from tests.tiers.summary import EXIT_INTERRUPTED, format_summary, has_failure, strict_results


def start_or_resume(runs: list[SuiteRun], seed: int | None) -> None:
    """Keep the results that hold for these files and this seed, unless that would leave nothing to run."""
    files = hash_files()
    new_seed = random.randrange(1, SEED_MAX) if seed is None else seed
    for run in runs:
        if seed in (None, run.progress.seed):
            run.follow_edits(files, new_seed)
        else:
            run.reset(files, new_seed)
    if all(run.progress.is_finished for run in runs):
        for run in runs:
            run.reset(files, new_seed)


def finish_all(runs: list[SuiteRun]) -> bool:
    """Finish each run, and return whether that went without an interruption."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it, but pytest does not
    try:
        for run in runs:
            if not run.progress.is_finished:
                run.finish()
    except KeyboardInterrupt:
        return False
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.runner", description=__doc__)
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="run only these suites of the tier")
    parser.add_argument("--seed", type=int, help="use this seed, to repeat a run")
    parser.add_argument("--fail-on-skip", action="store_true", help="count a skipped test as failed, as CI does")
    parser.add_argument("--resume", action="store_true", help="keep all results; the gate has checked that they hold")
    options = parser.parse_args()
    suites = {each.name: each for each in SUITES if each.tier == options.tier}
    if unknown := [name for name in options.suites if name not in suites]:
        parser.error(f"no suite named {', '.join(unknown)}; choose from: {', '.join(suites)}")
    if not 0 <= (options.seed or 0) < SEED_MAX:
        parser.error(f"the seed must be from 0 to {SEED_MAX - 1}")

    RESULTS.mkdir(parents=True, exist_ok=True)
    runs = [SuiteRun(suites[name]) for name in dict.fromkeys(options.suites or suites)]
    if options.tier == "release" and not options.resume:
        start_or_resume(runs, options.seed)
    elif not options.resume:
        for run in runs:
            run.reset({}, options.seed or 0)
    if not (is_finished := finish_all(runs)):
        print("\ninterrupted" + ("; run the same command to resume" if options.tier == "release" else ""))
    by_run = strict_results(runs) if options.fail_on_skip else {run: run.results() for run in runs}
    print(format_summary(by_run, RESULTS, sum(run.progress.seconds for run in runs)))
    return int(has_failure(by_run)) if is_finished else EXIT_INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
