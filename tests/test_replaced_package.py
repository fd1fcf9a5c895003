"""Between `ray up` and `rollout`, the running processes import what they have deferred from this tree.

A module that is imported late must therefore not need a new name from one that is loaded at the start. If a test fails,
move that name into a new module. This release needs a stop, so the running one is another build of this tree. After a
release that this tree can replace, `release` must check that one out.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.wire.protocol import PROTOCOL
from tests.support import replaced_package
from tests.support.installations import create_installation, site_packages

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
PICKLE_ACTOR_CLASS = """
import pkgutil, sys, ray
actor = pkgutil.resolve_name(sys.argv[1])
actor = actor if isinstance(actor, type) else actor("op-node")
sys.stdout.buffer.write(ray.cloudpickle.dumps(ray.remote(actor).__ray_metadata__.modified_class))
"""
UNPICKLE = "import pickle, sys; pickle.load(sys.stdin.buffer); print(sys.modules['flashblocks'].__file__)"


def failed_imports(old: Path, new: Path, modules: list[str]) -> list[str]:
    command = [sys.executable, "-P", replaced_package.__file__, old, new, *modules]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return site_packages(create_installation(tmp_path_factory.mktemp("release"), "0.0.1", PROTOCOL))


@pytest.mark.release
@pytest.mark.parametrize("process", PROCESSES)
def test_running_process_finishes_its_imports_from_this_tree(process: str, release: Path) -> None:
    assert failed_imports(release, ROOT, PROCESSES[process]) == []


@pytest.mark.extended
@pytest.mark.parametrize("actor", ["hosts.agent:HostAgent", "hosts.jaeger:HeadJaeger", "cluster.ray_actor:actor_class"])
def test_each_release_loads_the_actor_class_that_the_other_has_pickled(actor: str, release: Path) -> None:
    """Ray's subclass of an actor refers to its methods, and to the types in their annotations, by name."""

    def run(tree: Path, *arguments: str, given: bytes = b"") -> bytes:
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        return subprocess.check_output([sys.executable, "-P", "-c", *arguments], env=environment, input=given)

    for writer, reader in ((ROOT, release), (release, ROOT)):
        pickled = run(writer, PICKLE_ACTOR_CLASS, f"flashblocks.actors.{actor}")
        assert Path(run(reader, UNPICKLE, given=pickled).decode()).is_relative_to(reader)


def test_new_name_in_a_loaded_module_is_reported(tmp_path: Path) -> None:
    for tree, name in (("old", "FIRST"), ("new", "SECOND")):
        package = tmp_path / tree / "flashblocks"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(f"{name} = 1\ndef use():\n    from flashblocks.late import VALUE\n")
        (package / "late.py").write_text(f"from flashblocks import {name} as VALUE\n")
    assert failed_imports(tmp_path / "old", tmp_path / "old", ["flashblocks"]) == []
    (failure,) = failed_imports(tmp_path / "old", tmp_path / "new", ["flashblocks"])
    assert "cannot import name 'SECOND'" in failure
