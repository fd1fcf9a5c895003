"""The parts of `make test-part` cover every test once."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.rotation import LONGEST_FILES, PARTS, SPLIT_FILES, select_part

ROOT = Path(__file__).parents[1]


def test_parts_are_disjoint_complete_and_even_and_keep_files_whole():
    whole = [f"tests/test_{file}.py::test_{name}" for file in range(23) for name in "ab"]
    split = [f"{SPLIT_FILES[0]}::test[{number}]" for number in range(PARTS)]
    parts = [select_part(whole + split, part) for part in range(1, PARTS + 1)]
    assert sorted(test for part in parts for test in part) == sorted(whole + split)
    assert {(len(part.intersection(whole)), len(part.intersection(split))) for part in parts} == {(4, 1), (6, 1)}


def test_longest_files_have_a_part_each():
    longest = [f"{path}::test" for path in LONGEST_FILES]
    others = [f"tests/hosts/test_{file}.py::test" for file in range(15)]
    parts = [select_part(others + longest, part) for part in range(1, PARTS + 1)]
    assert all({each} in parts for each in longest)
    assert sorted(test for part in parts for test in part) == sorted(others + longest)


def test_workflow_lists_every_part():
    (workflow,) = (ROOT / ".github" / "workflows").iterdir()
    assert f"part: {list(range(1, PARTS + 1))}" in workflow.read_text()


def test_listed_files_exist():
    assert all((ROOT / path).exists() for path in (*SPLIT_FILES, *LONGEST_FILES))


@pytest.mark.extended
def test_option_divides_the_selected_tests():
    def collect(*options):
        files = ("tests/system/test_drill_catalogue.py", "tests/system/test_drills.py")
        command = [Path(sys.executable).with_name("pytest"), "--collect-only", "-q", "-m", "long", *files]
        printed = subprocess.run([*command, *options], cwd=ROOT, capture_output=True, text=True, check=True).stdout
        return [line for line in printed.splitlines() if "::" in line]

    assert set(collect("--part", "3")) == select_part(collect(), 3) != set()
