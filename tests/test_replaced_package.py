"""Between `ray up` and `rollout`, the previous release's processes import what they have deferred from this tree.

A module that is imported late must therefore not need a new name from one that is loaded at the start. If a test fails,
move that name into a new module.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import replaced_package
from tests.support.installations import PREVIOUS_RELEASE, check_out_release

ROOT = Path(__file__).parents[1]
COMPONENT = "flashblocks.actors.cluster.ray_actor"
INTERPRETER = "flashblocks.execution.evm.frame"
PROCESSES = {
    "agent": ["flashblocks.actors.hosts.ray_cluster"],
    "conductor": [COMPONENT, "flashblocks.actors.conductor.actor"],
    "builder": [COMPONENT, "flashblocks.actors.builder.actor"],
    "rpc-node": [COMPONENT, "flashblocks.actors.rpc_node.actor"],
    "rpc-node that has been idle": [COMPONENT, "flashblocks.actors.rpc_node.actor", INTERPRETER],
}


def failed_imports(old: Path, new: Path, modules: list[str]) -> list[str]:
    command = [sys.executable, "-P", replaced_package.__file__, old, new, *modules]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    packages = ("flashblocks", "actors", "chaos", "cli", "raft", "tracing")
    return check_out_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("release"), *packages)


@pytest.mark.release
@pytest.mark.parametrize("process", PROCESSES)
def test_process_of_the_previous_release_finishes_its_imports_from_this_tree(process: str, release: Path) -> None:
    assert failed_imports(release, ROOT, PROCESSES[process]) == []


def test_new_name_in_a_loaded_module_is_reported(tmp_path: Path) -> None:
    for tree, name in (("old", "FIRST"), ("new", "SECOND")):
        package = tmp_path / tree / "flashblocks"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(f"{name} = 1\ndef use():\n    from flashblocks.late import VALUE\n")
        (package / "late.py").write_text(f"from flashblocks import {name} as VALUE\n")
    assert failed_imports(tmp_path / "old", tmp_path / "old", ["flashblocks"]) == []
    (failure,) = failed_imports(tmp_path / "old", tmp_path / "new", ["flashblocks"])
    assert "cannot import name 'SECOND'" in failure
