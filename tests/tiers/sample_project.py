"""A repository with this one's test configuration, but with other tests."""

import subprocess
import sys
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]
SHARED = ("tests/*.py", "tests/support/*.py", "tests/tiers/*.py", "pyproject.toml", ".gitignore")
IMPORTS = "import asyncio, os, signal, subprocess, time, pathlib, pytest\n"


def create_project(directory: Path, **modules: str) -> None:
    shared = [path for pattern in SHARED for path in ROOT.glob(pattern) if not path.name.startswith("test_")]
    write_files(directory, {str(path.relative_to(ROOT)): path.read_text() for path in shared})
    write_files(directory, {f"tests/{name}.py": IMPORTS + textwrap.dedent(text) for name, text in modules.items()})
    subprocess.run(["git", "init", "--quiet", directory], check=True)


def write_files(directory: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def commit(directory: Path, texts: dict[str, str]) -> None:
    """Write these files, and commit everything."""
    write_files(directory, texts)
    git = ["git", "-c", "user.name=Sample", "-c", "user.email=sample@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run([*git, "add", "--all"], cwd=directory, check=True)
    subprocess.run([*git, "commit", "--quiet", "--message=Edit"], cwd=directory, check=True)


def run_module(directory: Path, name: str, *words: str) -> tuple[int, str]:
    """Run a module of this package in the project, and return its exit status and output."""
    command = [sys.executable, "-m", f"tests.tiers.{name}", *words]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, start_new_session=True, check=False)
    print(done.stdout, done.stderr)
    return done.returncode, done.stderr + done.stdout
