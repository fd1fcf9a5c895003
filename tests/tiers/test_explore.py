"""The search ends in time, classifies its failures, and prints commands that repeat them."""

import re
import subprocess
import sys

import pytest

from flashblocks.chaos.simulation.cli import SeedOutcome
from tests.tiers.explore import RANDOM_PROGRAMS, SEEDED_SCENARIOS, kind_of_outcome
from tests.tiers.sample_project import IMPORTS, ROOT, create_project, run_module, write_files

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

LIVENESS = 'def test_outage(): assert os.environ["TEST_SEED"] != "8", "liveness: too long"'
PLANTED_DEFECT = """
from tests.tiers.explore import Report, Selection, simulate
simulate(range(5), Selection(mutant="no-fence"), float("inf"), Report())
"""


def create_searched_project(directory, paths, tests):
    create_project(directory)
    (directory / ".venv").symlink_to(sys.prefix)
    first, *others = (f"tests/{each}" for each in paths.split())
    write_files(directory, {first: f"{IMPORTS}pytestmark = pytest.mark.release\n{tests}"} | dict.fromkeys(others, ""))


def repeat(directory, command):
    return subprocess.run(command, shell=True, cwd=directory, capture_output=True, text=True, check=False)


def test_new_seeds_are_tried_until_one_fails_and_its_command_repeats_that(tmp_path):
    create_searched_project(tmp_path, SEEDED_SCENARIOS, LIVENESS)
    status, output = run_module(tmp_path, "explore", "scenarios", "--seed", "7")
    assert status == 3
    assert "2 finished, 1 failed" in output
    assert "= failures: 0 safety, 1 liveness, 0 unclassified =" in output
    repeated = repeat(tmp_path, re.findall(r"to repeat it: (.*)", output)[-1])
    assert "AssertionError: liveness: too long" in repeated.stdout


def test_wrong_result_of_a_program_violates_safety_and_a_crash_is_unclassified(tmp_path):
    create_searched_project(tmp_path, RANDOM_PROGRAMS, "def test_differs(): assert 1 == 2\ndef test_raises(): 1 / 0")
    status, output = run_module(tmp_path, "explore", "programs")
    assert status == 1
    assert "SAFETY tests/execution/test_differential.py::test_differs" in output
    assert "UNCLASSIFIED tests/execution/test_differential.py::test_raises" in output


def test_budget_ends_a_long_test_and_a_search_that_tested_nothing_fails(tmp_path):
    create_searched_project(tmp_path, RANDOM_PROGRAMS, "def test_long():\n    while True: time.sleep(0.01)")
    status, output = run_module(tmp_path, "explore", "programs", "soak", "--minutes", "0.6")
    assert status == 1
    assert "not run: it needs" in output
    assert "= failures: 0 safety, 0 liveness, 0 unclassified =" in output
    assert "nothing was tested by soak, programs" in output


def test_planted_defect_is_a_safety_violation_that_its_command_repeats():
    output = subprocess.check_output([sys.executable, "-c", PLANTED_DEFECT], cwd=ROOT, text=True)
    command, *_ = re.findall(r"SAFETY seed \d: .*stale epoch.*\n  to repeat it: .venv/(.*)", output)
    repeated = repeat(sys.prefix, command)
    assert (repeated.returncode, "stale epoch" in repeated.stdout) == (1, True)


@pytest.mark.parametrize(
    ("rules", "kind"), [(("stalled", "not served"), "liveness"), (("stalled", "gap"), "safety"), (("crash",), "safety")]
)
def test_seed_violates_only_liveness_if_all_its_rules_do(rules, kind):
    assert kind_of_outcome(SeedOutcome(1, False, rules, 0, 0, 0.0, 0.0)) == kind
