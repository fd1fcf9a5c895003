"""The ranges in pyproject.toml and the lock files hold no package of a user back without a reason."""

import os
import re
import subprocess
import sys
import zipfile
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]

PROJECT = """
[build-system]
requires = []
[project]
name = "sample"
version = "1"
dependencies = ["library"]
optional-dependencies.test = ["tool"]
"""
REPLACED_REQUIREMENTS = """
[[tool.uv.dependency-metadata]]
name = "tool"
requires-dist = ["library"]
"""


def read_pins(lock: Path) -> dict[str, str]:
    return dict(re.findall(r"^([\w.-]+)==(\S+)", lock.read_text(), re.MULTILINE))


def unexplained_upper_bounds(pyproject: str) -> list[str]:
    """Return the requirements that exclude later versions, and have no comment on their line."""
    found = []
    for text, comment in re.findall(
        r'^(?:    |requires = \[)"([\w.-]+[<>=~][^"]*)"[],]*( #)?', pyproject, re.MULTILINE
    ):
        if not comment and not Requirement(text).specifier.contains("9999"):
            found.append(text)
    return found


def test_every_upper_bound_has_a_reason() -> None:
    assert unexplained_upper_bounds((ROOT / "pyproject.toml").read_text()) == []


def test_upper_bounds_without_a_reason_are_found() -> None:
    lines = ['requires = ["a<2"]', '    "b==1",', '    "c~=1.1",', '    "d<2", # why', "    \"e>=1; os_name < 'x'\","]
    assert unexplained_upper_bounds("\n".join(lines)) == ["a<2", "b==1", "c~=1.1"]


def test_the_test_lock_has_the_versions_of_the_runtime_lock() -> None:
    runtime = read_pins(ROOT / "requirements.lock")
    tests = read_pins(ROOT / "requirements-test.lock")
    assert "cryptography" in runtime
    assert {name: tests.get(name) for name in runtime} == runtime


def test_the_heads_pytest_is_the_tested_one_and_has_its_dependencies() -> None:
    pins = read_pins(ROOT / "cli/install/pytest.lock")
    assert pins.items() <= read_pins(ROOT / "requirements-test.lock").items()
    needed = [each for each in map(Requirement, requires("pytest")) if not each.marker or each.marker.evaluate()]
    assert {"pytest", *(each.name for each in needed)} <= {*pins, *read_pins(ROOT / "requirements.lock")}


def add_wheel(directory: Path, name: str, version: str, *requirements: str) -> None:
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    lines += [f"Requires-Dist: {each}" for each in requirements]
    with zipfile.ZipFile(directory / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}-{version}.dist-info/METADATA", "\n".join(lines))
        wheel.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0")
        wheel.writestr(f"{name}-{version}.dist-info/RECORD", "")


def make_lock(project: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `make lock` in a project whose only package index is its own directory."""
    variables = {"PATH": os.environ["PATH"], "UV_OFFLINE": "1", "UV_NO_CACHE": "1", "UV_FIND_LINKS": str(project)}
    variables["UV_PYTHON"] = sys.executable
    command = ["make", "--file", ROOT / "Makefile", "--old-file", "tools", f"VENV={sys.prefix}", "lock", *words]
    return subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.extended
def test_a_test_tool_cannot_hold_a_runtime_package_back(tmp_path: Path) -> None:
    def locked_versions() -> list[str]:
        return [read_pins(tmp_path / lock)["library"] for lock in ("requirements.lock", "requirements-test.lock")]

    (tmp_path / "pyproject.toml").write_text(PROJECT)
    add_wheel(tmp_path, "py_rattler", "1")
    add_wheel(tmp_path, "library", "1")
    add_wheel(tmp_path, "tool", "1", "library<2")
    assert (done := make_lock(tmp_path)).returncode == 0, done.stderr

    add_wheel(tmp_path, "library", "2")
    assert (done := make_lock(tmp_path)).returncode == 0, done.stderr
    assert locked_versions() == ["1", "1"]

    done = make_lock(tmp_path, "UPGRADE=library")
    assert done.returncode != 0 and "library<2" in done.stderr

    (tmp_path / "pyproject.toml").write_text(PROJECT + REPLACED_REQUIREMENTS)
    assert (done := make_lock(tmp_path, "UPGRADE=library")).returncode == 0, done.stderr
    assert locked_versions() == ["2", "2"]
