"""The merged summary and exit status of `make test`."""

from pathlib import Path

import pytest

from tests.summary import main

TESTS = """
import os, pytest
def test_passes(): pass
def test_skips(): pytest.skip("no browser")
def test_upstream(): pytest.skip("no op-geth on the PATH")
def test_fails(): assert 1 == 2
def test_crashes(): os._exit(1)
"""


@pytest.fixture(autouse=True)
def sample_suite(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "test_sample.py").write_text(TESTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("selections", "status", "totals", "line"),
    [
        (("passes", "skips"), 0, "1 passed, 1 skipped", "SKIPPED test_sample.py::test_skips - no browser"),
        (("fails", "passes"), 1, "1 failed, 1 passed", "FAILED test_sample.py::test_fails - assert 1 == 2"),
        (("crashes",), 1, "1 error", "ERROR pytest -k crashes - exit status 1"),
    ],
)
def test_runs_end_with_one_summary(selections, status, totals, line, capfd) -> None:
    assert main([f"-k {selection}" for selection in selections]) == status
    lines = capfd.readouterr().out.splitlines()
    assert lines[-2] == line
    assert f"= {totals} in " in lines[-1]
    assert not any(" passed" in earlier for earlier in lines[:-1])


def test_skip_fails_a_strict_run_unless_ci_cannot_install_what_is_missing(capfd) -> None:
    assert main(["--fail-on-skip", "-k 'skips or upstream'"]) == 1
    assert capfd.readouterr().out.splitlines()[-3:-1] == [
        "SKIPPED test_sample.py::test_upstream - no op-geth on the PATH",
        "FAILED test_sample.py::test_skips - skipped: no browser",
    ]
