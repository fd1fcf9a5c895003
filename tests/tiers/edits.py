"""Which results an edit discards.

- An edit of a test file discards that file's results, and those of the few tests that read every test file.
- An edit of a page discards the results of the test files that name it, in a string of their own or of the test code
  that they import. A string such as `*.md` names everything in `docs/`. A test whose only parameter is the path of
  another page there keeps its result.
- Any other edit discards all results.
"""

import ast
import hashlib
import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import NamedTuple

TEST_FILE = re.compile(r"tests/(.*/)?test_\w+\.py")
PAGE = re.compile(r"[^/]+\.md|docs/.*\.md|docs/images/.*")
PAGE_PARAMETER = re.compile(r"\[(docs/.*\.md)\]$")
ANY_PAGE = ("*.md", ".md")  # the second ends an f-string
READ_EVERY_TEST_FILE = ("tests/test_layout.py", "tests/tiers/test_suites.py", "tests/docs/test_commands.py")


def run_git(*words: str) -> str:
    try:
        return os.fsdecode(subprocess.check_output(["git", *words]))
    except OSError, subprocess.CalledProcessError:
        sys.exit("the release tier needs git and a clone of the repository")


def hash_files() -> dict[str, str]:
    """Return a hash of each file that git does not ignore, including uncommitted changes."""
    names = run_git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    return {name: hashlib.sha256(Path(name).read_bytes()).hexdigest()[:16] for name in names if os.path.isfile(name)}


def edited_files(before: dict[str, str], after: dict[str, str]) -> list[str]:
    return sorted({name for name, _ in before.items() ^ after.items()})


def concerns_every_test(edited: str) -> bool:
    return not (TEST_FILE.fullmatch(edited) or PAGE.fullmatch(edited))


def concerns(edited: str, test: str) -> bool:
    """Return whether an edit of a test file or of a page can change a test's result."""
    file = test.partition("::")[0]
    if TEST_FILE.fullmatch(edited):
        return file in (edited, *READ_EVERY_TEST_FILE)
    if parameter := PAGE_PARAMETER.search(test):
        return parameter[1] == edited
    return any(
        f"/{edited}".endswith(f"/{name.lstrip('/')}") or (edited.startswith("docs/") and Path(name).name in ANY_PAGE)
        for name in _pages_named_for(Path(file).absolute())
    )


@cache
def _pages_named_for(test_file: Path) -> set[str]:
    pending = [test_file, *(each / "conftest.py" for each in test_file.parents if each.is_relative_to(Path.cwd()))]
    modules: dict[Path, _Module] = {}
    while pending:
        if (path := pending.pop()) not in modules and path.is_file():
            modules[path] = _read_module(path)
            pending += modules[path].imports
    return {name for module in modules.values() for name in module.pages}


class _Module(NamedTuple):
    imports: list[Path]
    """The files of test code that it may import or run."""
    pages: list[str]


@cache
def _read_module(path: Path) -> _Module:
    try:
        nodes = list(ast.walk(ast.parse(path.read_bytes())))
    except SyntaxError:  # pytest will report it
        nodes = []
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    strings = [each for each in constants if isinstance(each, str)]
    names = [*strings, *(node.name for node in nodes if isinstance(node, ast.alias))]
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module:
            names += [node.module, *(f"{node.module}.{each.name}" for each in node.names)]
    imports = [
        Path(f"{each.replace('.', '/')}.py").absolute() for each in names if re.fullmatch(r"tests\.[\w.]+", each)
    ]
    return _Module(imports, [each for each in strings if each.endswith(".md")])
