"""Print the suites that GitHub runs with `.ci/run SUITE`: all, or those whose code has changed since a commit.

It uses only the standard library, because the job that runs it installs nothing.
"""

import argparse
import json
import subprocess
from pathlib import Path

from tests.tiers.suites import IN_PROCESS, SUITES, Suite

WITHOUT_A_JOB = (
    "upstream",  # every test would be skipped, for lack of upstream's programs
    "stalls",  # explore.yml does the work of these two
    "soak-simulator",
)
WEEKLY = [each for each in SUITES if each.tier == "release" and each.name not in WITHOUT_A_JOB]


def is_concerned(suite: Suite, path: Path) -> bool:
    """Return whether a file is the suite's code, or may have tests of it."""
    if any(map(path.is_relative_to, suite.code.split())):
        return True
    if suite.repeats:
        return False
    if suite.paths:
        return any(path.is_relative_to(f"tests/{each}") for each in suite.paths.split())
    if not (path.is_relative_to("tests") and path.match("test_*.py") and path.exists()):
        return False
    text = path.read_text()
    has_tests = "mark.release" in text and (suite.needs == IN_PROCESS or f"mark.{suite.needs}" in text)
    return has_tests and not any(path.is_relative_to(f"tests/{each}") for each in suite.paths_of_peers())


def select_suites(since: str | None) -> list[Suite]:
    if not since:
        return WEEKLY
    command = ["git", "diff", "-z", "--name-only", "--no-renames", since, "HEAD", "--"]
    difference = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if difference.returncode:  # a new branch has no earlier commit, and a forced push may have removed it
        return WEEKLY
    paths = [Path(each) for each in difference.stdout.split("\0") if each]
    return [suite for suite in WEEKLY if any(is_concerned(suite, path) for path in paths)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.workflow", description=__doc__)
    parser.add_argument("since", nargs="?", metavar="COMMIT")
    print(json.dumps([each.name for each in select_suites(parser.parse_args().since)]))
