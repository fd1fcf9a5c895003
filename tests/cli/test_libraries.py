"""The startup checks of the operating system and of the libraries whose private names are in use."""

import shutil
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from flashblocks.actors.cluster.ray_site.sitecustomize import AGENT_PROGRAM, AUTOSCALER_PROGRAM, DASHBOARD_PROGRAM
from flashblocks.cli.libraries import LIBRARIES, Library, check_libraries
from flashblocks.cli.main import main
from flashblocks.cli.output import CommandError

ROOT = Path(__file__).parents[2]
BY_NAME = {library.name: library for library in LIBRARIES}
WITHOUT_LINUX = """
import sys
from flashblocks.cli.main import main
sys.platform = sys.argv[1]
sys.modules.update(fcntl=None, resource=None)
sys.exit(main(sys.argv[2:]))
"""


def install_copy(library: Library, version: str, directory: Path, renamed: str = "") -> None:
    """Create a distribution with the installed library's checked files, in which the name `renamed` has changed."""
    info = directory / f"{library.name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: {library.name}\nVersion: {version}\n")
    for file in library.private_names:
        source = Path(str(metadata.distribution(library.name).locate_file(file))).read_text()
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).write_text(source.replace(renamed, f"new{renamed}") if renamed else source)


def test_installed_libraries_pass_and_the_ranges_are_those_of_pyproject() -> None:
    check_libraries()
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    for library in LIBRARIES:
        assert {library.requirement, f"{library.name}=={library.lowest}"} & set(declared)


@pytest.mark.parametrize(
    ("name", "version", "renamed", "problem"),
    [
        ("websockets", "18.0", "recv_messages", "lacks recv_messages"),
        ("aiohttp", "3.15.0", "_post_start", "lacks _post_start"),
        ("ray", "2.70.0", "_temp_dir", "lacks _temp_dir"),
        ("ray", "2.61.9", "schedule_node_termination", "lacks schedule_node_termination"),
        ("pysyncobj", "0.4.0", "_checkCommandsToApply", "lacks _checkCommandsToApply"),
        ("opentelemetry-sdk", "1.47.0", "", "is not supported"),
    ],
)
def test_up_names_an_incompatible_library(name, version, renamed, problem, tmp_path, monkeypatch, capsys) -> None:
    install_copy(BY_NAME[name], version, tmp_path, renamed)
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["up", "--groups", "0"]) == 1
    remedy = f"Install a tested version: pip install '{BY_NAME[name].requirement}'"
    assert capsys.readouterr().err == f"flashblocks up: {name} {version} {problem}. {remedy}\n"


def test_ray_with_an_autoscaler_that_cannot_be_patched_can_only_be_stopped(tmp_path, monkeypatch, capsys) -> None:
    install_copy(BY_NAME["ray"], "2.70.0", tmp_path, "schedule_node_termination")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("RAY_AUTH_TOKEN_PATH", raising=False)
    for words in (["start", "--restart", "--head"], ["restart"]):
        assert main(["ray", *words, "--node-address", "127.0.0.1"]) == 1
        assert "ray 2.70.0 lacks schedule_node_termination" in capsys.readouterr().err
    assert main(["ray", "stop", "--node-address", "127.0.0.1"]) == 0


@pytest.mark.parametrize("program", [AGENT_PROGRAM, AUTOSCALER_PROGRAM, DASHBOARD_PROGRAM])
def test_moved_program_is_refused_unless_a_tested_version_has_no_source_at_all(program, tmp_path, monkeypatch) -> None:
    install_copy(BY_NAME["ray"], BY_NAME["ray"].lowest, tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / program).unlink()
    with pytest.raises(CommandError, match=f"lacks {program}"):
        check_libraries()
    shutil.rmtree(tmp_path / "ray")
    check_libraries()


@pytest.mark.parametrize(("platform", "command"), [("darwin", "up"), ("win32", "up"), ("win32", "down")])
def test_other_systems_are_pointed_to_the_container(platform: str, command: str) -> None:
    arguments = [sys.executable, "-c", WITHOUT_LINUX, platform, command]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.startswith(f"flashblocks {command}: needs Linux")
    assert "Dockerfile" in line
