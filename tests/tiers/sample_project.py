"""A repository with this one's test configuration, but with other tests."""

import shutil
import subprocess
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]
IMPORTS = "import asyncio, os, signal, subprocess, time, pathlib, pytest\n"


def create_project(directory: Path, **modules: str) -> None:
    shared = [*ROOT.glob("tests/*.py"), *ROOT.glob("tests/tiers/*.py"), ROOT / "pyproject.toml", ROOT / ".gitignore"]
    (directory / "tests/tiers").mkdir(parents=True)
    for path in shared:
        if not path.name.startswith("test_"):
            shutil.copy(path, directory / path.relative_to(ROOT))
    for name, text in modules.items():
        (directory / f"tests/{name}.py").write_text(IMPORTS + textwrap.dedent(text))
    subprocess.run(["git", "init", "--quiet", directory], check=True)
