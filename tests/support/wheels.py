"""Builds the wheel, and installs it outside the checkout."""

import os
import re
import shutil
import site
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

ROOT = Path(__file__).parents[2]
SUBPACKAGES = ("actors", "chaos", "cli", "raft", "tracing")
RUN_S_MAX = 150.0


def run(command: Sequence[str], directory: Path, environment: Mapping[str, str] | None = None, status: int = 0) -> str:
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
    assert done.returncode == status, f"{command}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def copy_checkout(directory: Path) -> Path:
    leave_out = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "tests", "docs", "node_modules")
    return shutil.copytree(ROOT, directory, symlinks=True, ignore=leave_out)


def build_wheel(directory: Path, *, symlinks: bool = True, version: str = "", module: str = "") -> Path:
    """Build the wheel from a copy of the checkout, and delete that copy. It can have another version and module."""
    sources = copy_checkout(directory / "sources")
    if version:
        project = sources / "pyproject.toml"
        project.write_text(re.sub(r'(?m)^version = "\S+"', f'version = "{version}"', project.read_text()))
    if module:
        (sources / "flashblocks" / module).touch()
    for name in () if symlinks else SUBPACKAGES:
        (sources / "flashblocks" / name).unlink()
        (sources / "flashblocks" / name).write_text(f"../{name}")  # as git does with core.symlinks=false
    wheel = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "--no-index"]
    run([*wheel, "--wheel-dir", str(directory), str(sources)], directory)
    shutil.rmtree(sources)
    return next(directory.glob("*.whl"))


def install_wheel(wheel: Path, environment: Path) -> Path:
    """Create a virtual environment with the wheel, and return the package's directory."""
    environment.mkdir(exist_ok=True)
    run([sys.executable, "-m", "venv", "--without-pip", str(environment)], environment)
    (packages,) = environment.glob("lib/python*/site-packages")
    install = [sys.executable, "-m", "pip", "--python", str(environment / "bin/python"), "install", "--quiet"]
    run([*install, "--no-deps", "--no-index", "--ignore-installed", str(wheel)], environment)
    # Reuse the installed dependencies. This repository stays invisible, because nested .pth files are not read.
    (packages / "locked.pth").write_text("\n".join(site.getsitepackages()))
    return packages / "flashblocks"


def read_package(package: Path) -> dict[Path, bytes]:
    """Return the content of an installed package's files."""
    paths = (path for path in package.rglob("*") if path.is_file() and path.suffix != ".pyc")
    return {path.relative_to(package): path.read_bytes() for path in paths}
