"""Which suites GitHub runs, and with which seeds."""

import json
from pathlib import Path

import pytest
import yaml

from tests.tiers.explore import SEARCHES
from tests.tiers.sample_project import ROOT, commit, create_project, run_module
from tests.tiers.workflow import WEEKLY, is_concerned


def jobs(name):
    return yaml.safe_load((ROOT / ".github/workflows" / name).read_text())["jobs"]


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("CHANGELOG.md", ""),
        ("chaos/drills/catalogue.py", "drills"),
        ("Dockerfile", "deployment"),
        ("tests/raft/test_simulation.py", "simulator"),
        ("tests/fork/test_history.py", "components"),
        ("tests/wire/test_deleted.py", ""),
    ],
)
def test_change_selects_the_suites_of_its_code(path, expected, monkeypatch):
    monkeypatch.chdir(ROOT)
    assert [each.name for each in WEEKLY if is_concerned(each, Path(path))] == expected.split()


@pytest.mark.release
def test_all_suites_run_unless_the_earlier_commit_is_known(tmp_path):
    create_project(tmp_path)
    commit(tmp_path, {})
    commit(tmp_path, {"Dockerfile": ""})

    def selected(*since):
        return json.loads(run_module(tmp_path, "workflow", *since)[1].splitlines()[-1])

    assert (selected("HEAD"), selected("HEAD~")) == ([], ["deployment"])
    assert selected() == selected("0" * 40) == [each.name for each in WEEKLY]


def test_ci_has_fixed_seeds():
    commands = [step.get("run", "") for job in jobs("ci.yml").values() for step in job["steps"]]
    with_a_seed = [each for each in commands if "test-all" in each or ".ci/run " in each]
    assert with_a_seed and all("SEED=0" in each for each in with_a_seed)


def test_every_search_has_a_job():
    assert jobs("explore.yml")["explore"]["strategy"]["matrix"]["search"] == [each.name for each in SEARCHES]
