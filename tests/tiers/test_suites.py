"""Every test belongs to exactly one suite, and so to exactly one tier."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.tiers.edits import READ_EVERY_TEST_FILE
from tests.tiers.explore import SEARCHES
from tests.tiers.sample_project import create_project
from tests.tiers.suites import GATE, SUITES

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


def collect(root, selection):
    command = [Path(sys.executable).with_name("pytest"), "--collect-only", "-q", "-rN", *selection]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout + done.stderr
    return [line for line in done.stdout.splitlines() if line.startswith("tests/")]


def misplaced_tests(root, suites):
    """Return the number of suites of each test that does not have exactly one."""
    everything = collect(root, ["-m", ""])
    assert everything
    counts = Counter(test for suite in suites for test in collect(root, suite.selection()))
    return {test: counts[test] for test in everything if counts[test] != 1}


def test_every_test_is_in_exactly_one_suite():
    assert misplaced_tests(ROOT, [each for each in SUITES if not each.repeats]) == {}


def test_tests_in_no_suite_and_in_two_are_found(tmp_path):
    create_project(
        tmp_path,
        test_sample="""
        @pytest.mark.extended
        @pytest.mark.hosts
        def test_once(): pass
        @pytest.mark.hosts
        def test_never(): pass
        @pytest.mark.extended
        @pytest.mark.hosts
        @pytest.mark.cluster
        def test_twice(): pass
        """,
    )
    found = misplaced_tests(tmp_path, [each for each in SUITES if each.tier != "release"])
    assert found == {"tests/test_sample.py::test_never": 0, "tests/test_sample.py::test_twice": 2}


def test_every_path_of_a_suite_exists():
    suites = [*SUITES, *GATE, *(each.suite for each in SEARCHES if each.suite)]
    paths = [f"tests/{path}" for suite in suites for path in suite.paths.split()]
    paths += [*READ_EVERY_TEST_FILE, *(path for suite in suites for path in suite.code.split())]
    assert [path for path in paths if not (ROOT / path).exists()] == []
