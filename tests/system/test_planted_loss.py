"""The README's chaos test and `drill kill-leader` fail if a new leader builds the open block anew.

The bug is planted in a copy of the source. On a slow machine, a fault can come after the seal, so a run is repeated
until its report says that something was at stake.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import CODE_BLOCK, ROOT
from tests.support.planted_loss import VIOLATION, faulty_files

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

RUNS_MAX = 5
PACKAGES = ("actors", "chaos", "cli", "flashblocks", "raft", "tracing")


@pytest.fixture(scope="module")
def faulty_source(tmp_path_factory):
    copy = tmp_path_factory.mktemp("faulty")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, copy / package, symlinks=True)
    for name, text in faulty_files().items():
        (copy / name).write_text(text)
    return copy


def run(source: Path, directory: Path, program: str, *arguments: str) -> subprocess.CompletedProcess:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    own = {"PYTHONPATH": str(source), "XDG_CACHE_HOME": str(directory / "cache")}
    command = [Path(sys.executable).with_name(program), *arguments]
    done = subprocess.run(command, cwd=directory, env=inherited | own, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    return done


@pytest.mark.extended
def test_the_readme_test_fails(faulty_source, tmp_path):
    blocks = (block for _, block in CODE_BLOCK.findall((ROOT / "README.md").read_text()))
    (tmp_path / "test_readme.py").write_text(next(block for block in blocks if "def test_" in block))
    (tmp_path / "conftest.py").write_text(
        "from flashblocks.chaos.observers import OBSERVERS, ChainObserver\n"
        "class Printer(ChainObserver):\n"
        "    def on_report(self, chain, report): print(report)\n"
        "OBSERVERS.append(Printer())\n"
    )
    runs = (run(faulty_source, tmp_path, "pytest", "-qs", f"--basetemp={tmp_path}/kept") for _ in range(RUNS_MAX))
    done = next(each for each in runs if "\nat stake: " in each.stdout)
    assert done.returncode == 1
    assert re.search(rf"(?m)^FAIL: 1 fault.*\n{VIOLATION}", done.stdout)


@pytest.mark.release
def test_the_drill_fails(faulty_source, tmp_path):
    arguments = ("drill", "kill-leader", "--count", "1", "--json")
    runs = (run(faulty_source, tmp_path, "flashblocks", *arguments) for _ in range(RUNS_MAX))
    done = next(each for each in runs if any(stake["unsealed"] for stake in json.loads(each.stdout)["stakes"]))
    assert done.returncode == 1
    assert {1, 2} & set(json.loads(done.stdout)["broken_promises"])
