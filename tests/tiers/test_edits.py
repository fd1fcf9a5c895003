"""Which tests an edit of a test file or of a page concerns."""

import pytest

from tests.tiers.edits import concerns, concerns_every_test
from tests.tiers.sample_project import write_files

FILES = {
    "tests/test_plain.py": '"""See docs/halt.md"""',
    "tests/test_changelog.py": 'PAGE = ROOT / "CHANGELOG.md"',
    "tests/test_manual.py": 'PAGES = ROOT.rglob("*.md")',
    "tests/test_indirect.py": "from tests.helpers import first",
    "tests/test_subprocess.py": 'run("-m", "tests.helpers.second")',
    "tests/helpers/first.py": "import tests.helpers.second",
    "tests/helpers/second.py": 'import tests.helpers.first\nPAGE = f"{ROOT}/docs/halt.md"',
    "tests/below/conftest.py": 'PAGE = DOCS / "scale.md"',
}
TESTS = {
    "plain": "tests/test_plain.py::test",
    "layout": "tests/test_layout.py::test",
    "changelog": "tests/test_changelog.py::test",
    "manual": "tests/test_manual.py::test",
    "halt": "tests/test_manual.py::test_page[docs/halt.md]",
    "indirect": "tests/test_indirect.py::test",
    "subprocess": "tests/test_subprocess.py::test",
    "fixture": "tests/below/test_fixture.py::test",
}


@pytest.mark.parametrize(
    ("edited", "expected"),
    [
        ("tests/test_plain.py", "plain layout"),
        ("tests/test_manual.py", "layout manual halt"),
        ("CHANGELOG.md", "changelog"),
        ("docs/halt.md", "manual halt indirect subprocess"),
        ("docs/runbooks/scale.md", "manual fixture"),
        ("docs/rescale.md", "manual"),
        ("docs/images/page.webp", "manual"),
    ],
)
def test_edit_concerns_the_tests_that_read_the_file(tmp_path, monkeypatch, edited, expected):
    write_files(tmp_path, FILES)
    monkeypatch.chdir(tmp_path)
    assert not concerns_every_test(edited)
    assert [name for name, test in TESTS.items() if concerns(edited, test)] == expected.split()


@pytest.mark.parametrize(
    "edited",
    ["cli/test_accounts.py", "tests/conftest.py", "tests/raft/rejoin.pml", "docs/kuberay.yaml", "examples/README.md"],
)
def test_any_other_edit_concerns_every_test(edited):
    assert concerns_every_test(edited)
