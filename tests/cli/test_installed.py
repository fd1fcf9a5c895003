"""The wheel works in a fresh environment, next to a project whose packages are named like our subpackages."""

import os
import shutil
import site
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
SUBPACKAGES = ("actors", "chaos", "cli", "raft", "tracing")
RUN_S_MAX = 150.0
SUITE = """
import importlib

import pytest
from flashblocks.client import preconfirmed, stream


@pytest.mark.parametrize("name", ["actors", "chaos", "cli", "raft", "tracing"])
def test_the_project_has_its_own(name):
    assert importlib.import_module(name).WHOSE == "the project's"


def test_a_chain_runs(flashblocks, flashblocks_clean):
    import asyncio

    async def first():
        async for flashblock in stream(flashblocks.stream_urls[0]):
            return flashblock

    assert asyncio.run(first())
    assert flashblocks.call("eth_chainId") == hex(flashblocks.chain_id)
"""


class Project(NamedTuple):
    """A user's project and its virtual environment."""

    path: Path
    bin: Path

    def run(self, *command: str, **environment: str) -> str:
        return run([str(self.bin / command[0]), *command[1:]], self.path, environment)


def run(command: Sequence[str], directory: Path, environment: Mapping[str, str] | None = None) -> str:
    # Do not pass on this run's PYTEST_ variables: options for plugins that the project lacks would abort its run.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        command,
        cwd=directory,
        env={**inherited, **(environment or {})},
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def build_wheel(directory: Path, *, symlinks: bool = True) -> Path:
    sources = directory / "sources"
    leave_out = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "tests", "docs", "node_modules")
    shutil.copytree(ROOT, sources, symlinks=True, ignore=leave_out)
    for name in () if symlinks else SUBPACKAGES:
        (sources / "flashblocks" / name).unlink()
        (sources / "flashblocks" / name).write_text(f"../{name}")  # as git does with core.symlinks=false
    wheel = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "--no-index"]
    run([*wheel, "--wheel-dir", str(directory), str(sources)], directory)
    return next(directory.glob("*.whl"))


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def create_user_project(path: Path) -> Path:
    for name in SUBPACKAGES:
        (path / name).mkdir()
        (path / name / "__init__.py").write_text('WHOSE = "the project\'s"\n')
    (path / "test_app.py").write_text(SUITE)
    return path


@pytest.fixture(scope="module")
def project(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Project:
    path = create_user_project(tmp_path_factory.mktemp("project"))
    environment = tmp_path_factory.mktemp("environment")
    run([sys.executable, "-m", "venv", "--without-pip", str(environment)], environment)
    (packages,) = environment.glob("lib/python*/site-packages")
    install = [sys.executable, "-m", "pip", "--python", str(environment / "bin/python"), "install", "--quiet"]
    run([*install, "--no-deps", "--no-index", "--ignore-installed", str(wheel)], environment)
    # Reuse the installed dependencies. This repository stays invisible, because nested .pth files are not read.
    (packages / "locked.pth").write_text("\n".join(site.getsitepackages()))
    return Project(path, environment / "bin")


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("lowest-direct", marks=pytest.mark.extended),
        pytest.param("highest", marks=pytest.mark.release),
    ],
)
def resolved_project(request: pytest.FixtureRequest, wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Project:
    """A user's project with the lowest or newest versions that pyproject.toml allows, from the package index."""
    environment = tmp_path_factory.mktemp("resolved")
    uv = str(Path(sys.executable).with_name("uv"))
    run([uv, "venv", "--quiet", "--python", sys.executable, str(environment)], environment)
    install = [uv, "pip", "install", "--quiet", "--system-certs", "--python", str(environment / "bin/python")]
    # pysyncobj has no wheel. For other packages, users would not choose a version that must be compiled.
    resolution = ["--resolution", request.param, "--only-binary", ":all:", "--no-binary", "pysyncobj"]
    # The dependencies are named again, because uv lowers only those that it is given directly.
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    run([*install, *resolution, str(wheel), *dependencies, "pytest>=8.4"], environment)
    return Project(create_user_project(tmp_path_factory.mktemp("project")), environment / "bin")


@pytest.mark.extended
def test_wheel_has_single_top_level_package(wheel: Path) -> None:
    names = {name.split("/")[0] for name in zipfile.ZipFile(wheel).namelist()}
    assert {name for name in names if not name.endswith(".dist-info")} == {"flashblocks"}
    files = set(zipfile.ZipFile(wheel).namelist())
    for folder in SUBPACKAGES:
        sources = {f"flashblocks/{path.relative_to(ROOT)}" for path in (ROOT / folder).rglob("*.py")}
        assert sources and sources <= files


@pytest.mark.release
def test_checkout_without_symlinks_builds_the_same_wheel(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as whole, zipfile.ZipFile(build_wheel(tmp_path, symlinks=False)) as built:
        assert sorted(built.namelist()) == sorted(whole.namelist())


@pytest.mark.extended
def test_command_runs_despite_same_named_user_packages(project: Project) -> None:
    assert "start a cluster" in project.run("flashblocks", "--help", PYTHONPATH=str(project.path))


@pytest.mark.extended
def test_user_suite_imports_its_own_packages(project: Project) -> None:
    output = project.run("python", "-P", "-m", "pytest", "-q", "-k", "has_its_own")  # -P matches the `pytest` command
    assert "5 passed" in output


@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_plugin_client_and_cluster_run_at_both_ends_of_the_ranges(resolved_project: Project) -> None:
    ini = "--override-ini=flashblocks_up=--groups 1"
    assert "6 passed" in resolved_project.run(
        "python", "-m", "pytest", "-q", ini, PYTHONPATH=str(resolved_project.path)
    )
