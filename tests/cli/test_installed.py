"""The wheel works in a fresh environment, next to a project whose packages are named like our subpackages."""

import shutil
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from tests.support.wheels import ROOT, SUBPACKAGES, build_wheel, copy_checkout, install_wheel, read_package, run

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

FAILING_SUITE = """
def test_passes(flashblocks):
    assert flashblocks.call("eth_chainId") == hex(flashblocks.chain_id)


def test_fails(flashblocks):
    assert flashblocks.call("eth_chainId") == "another chain"
"""


class Project(NamedTuple):
    """A user's project and its virtual environment."""

    path: Path
    bin: Path

    def run(self, *command: str, **environment: str) -> str:
        return run([str(self.bin / command[0]), *command[1:]], self.path, environment)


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
    install_wheel(wheel, environment)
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


@pytest.mark.release
def test_source_distribution_has_the_files_that_the_wheel_copies(wheel: Path, tmp_path: Path) -> None:
    sources = copy_checkout(tmp_path / "sources")
    run([sys.executable, "-c", "from setuptools import build_meta; build_meta.build_sdist('dist')"], sources)
    with zipfile.ZipFile(wheel) as built, tarfile.open(next(sources.glob("dist/*"))) as archive:
        copied = {Path(name).name for name in built.namelist() if "/_project/" in name}
        assert {"cluster.yaml"} < copied <= {name.partition("/")[2] for name in archive.getnames()}


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync")
def test_launcher_file_gives_a_host_the_tree_of_a_checkout_and_can_alternate_with_one(
    project: Project, tmp_path: Path
) -> None:
    def copy_to_host(launcher: Path) -> dict[Path, bytes]:
        config = yaml.safe_load(launcher.read_text())
        excludes = [f"--exclude={pattern}" for pattern in config["rsync_exclude"]]
        for target, source in config["file_mounts"].items():
            if target.startswith("~/.flashblocks/tree/"):
                slash = "/" if (launcher.parent / source).is_dir() else ""
                run(["rsync", "-a", *excludes, source + slash, str(tree / Path(target).name)], launcher.parent)
        for command in config["initialization_commands"]:
            run(["bash", "-c", command], tmp_path, {"HOME": str(tmp_path)})
        assert config["rsync_exclude"] == ["**/__pycache__"], "`ray rsync-up` would skip the user's files"
        return read_package(tree)

    (tree := tmp_path / ".flashblocks/tree").mkdir(parents=True)
    project.run("flashblocks", "ray", "config", str(tmp_path / "mine.yaml"))
    assert str(ROOT) not in (tmp_path / "mine.yaml").read_text()
    installed = copy_to_host(tmp_path / "mine.yaml")
    checkout = copy_to_host(ROOT / "cluster.yaml")
    assert installed.items() <= checkout.items()
    assert all("/engine/" in str(path) or path.suffix == ".md" for path in checkout.keys() - installed.keys())


@pytest.mark.extended
def test_command_runs_despite_same_named_user_packages(project: Project) -> None:
    assert "start a cluster" in project.run("flashblocks", "--help", PYTHONPATH=str(project.path))


@pytest.mark.extended
def test_user_suite_imports_its_own_packages(project: Project) -> None:
    output = project.run("python", "-P", "-m", "pytest", "-q", "-k", "has_its_own")  # -P matches the `pytest` command
    assert "5 passed" in output


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_fixture_works_with_the_oldest_documented_pytest(wheel: Path, tmp_path: Path) -> None:
    environment = tmp_path / "environment"
    install_wheel(wheel, environment)
    uv = str(Path(sys.executable).with_name("uv"))
    install = [uv, "pip", "install", "--quiet", "--system-certs", "--python", str(environment / "bin/python")]
    run([*install, "pytest==8.4.0", "pluggy==1.5.0"], environment)
    (tmp_path / "test_app.py").write_text(FAILING_SUITE)
    # The other plugins that this environment sees need a newer pytest.
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "flashblocks.cli.pytest_plugin"}
    options = ["--basetemp=temporary", "--override-ini=flashblocks_up=--groups 1", "test_app.py"]
    output = run([str(environment / "bin/python"), "-m", "pytest", *options], tmp_path, variables, status=1)
    assert "pytest-8.4.0, pluggy-1.5.0" in output and "1 failed, 1 passed" in output
    (kept,) = (tmp_path / "temporary").glob("test_fails-flashblocks0")
    assert f"the logs and traces are in:\n  {kept}" in output and any(kept.rglob("*.jsonl"))


@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_plugin_client_and_cluster_run_at_both_ends_of_the_ranges(resolved_project: Project) -> None:
    ini = "--override-ini=flashblocks_up=--groups 1"
    assert "6 passed" in resolved_project.run(
        "python", "-m", "pytest", "-q", ini, PYTHONPATH=str(resolved_project.path)
    )
