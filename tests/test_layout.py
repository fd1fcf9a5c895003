"""Code that several test files share is in a module of its own, so that each test file can change alone."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

# Matching text is faster than parsing, and also finds the imports in programs that tests pass to `python -c`.
TEST_MODULE_IMPORT = re.compile(
    r"from (tests|\.)[\w.]*( import (\([^)]*|[\w, ]*))?\btest_\w+|from test_\w+ import|import tests[\w.]*\.test_\w+"
)


def importers_of_test_modules(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*.py") if TEST_MODULE_IMPORT.search(path.read_text())]


@pytest.mark.parametrize("directory", ["tests", "benchmarks", "scripts", ".ci"])
def test_no_file_imports_a_test_module(directory: str) -> None:
    assert not importers_of_test_modules(ROOT / directory), "move the shared code to a module not named test_*.py"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.raft.{} import claim",
        "from tests.raft import member, {} as other",
        "from tests.raft import (\n    member,\n    {},\n)",
        "from .{} import claim",
        "from {} import claim",
        "PROGRAM = 'import sys; import tests.raft.{}'",
    ],
)
def test_import_of_a_test_module_is_found(source: str, tmp_path: Path) -> None:
    (tmp_path / "bad.py").write_text(source.format("test_node"))
    (tmp_path / "good.py").write_text(source.format("latest_node"))
    assert importers_of_test_modules(tmp_path) == [tmp_path / "bad.py"]
