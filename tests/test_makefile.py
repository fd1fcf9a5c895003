"""`make` creates its virtual environment with the newest Python that works."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("statuses", "words", "chosen"),
    [
        ({"python3.11": 0, "python3.13": 0, "python3.14": 1, "python3.15": 0}, [], "python3.13"),
        ({"python3.14": 0}, ["PYTHON=python3.11"], "python3.11"),
        ({"python3.14": 0, ".venv/bin/python": 0}, [], ".venv/bin/python"),
        ({}, [], "python3"),
    ],
)
def test_choice_of_python(tmp_path, statuses, words, chosen):
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    for name, status in statuses.items():
        (tmp_path / name).write_text(f"#!/bin/sh\nexit {status}\n")
        (tmp_path / name).chmod(0o700)
    for name in ("requirements.lock", "pyproject.toml"):
        (tmp_path / name).touch()
    command = [shutil.which("make"), "--dry-run", "--file", ROOT / "Makefile", "setup", *words]
    done = subprocess.run(command, cwd=tmp_path, env={"PATH": tmp_path}, capture_output=True, text=True, check=True)
    assert f" {chosen} -m venv .venv" in done.stdout
