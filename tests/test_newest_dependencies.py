"""The README's tests give no warning in a fresh installation, which has the newest version of every dependency."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, examples
from tests.support.wheels import run

ENVIRONMENT = ".venvs/newest"


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_readme_test_passes_without_a_warning(tmp_path: Path) -> None:
    subprocess.run(["make", "--no-print-directory", "--old-file=tools", ENVIRONMENT], cwd=ROOT, check=True)
    programs = ROOT / ENVIRONMENT / "bin"
    # A component's imports precede its log, so their warnings would not appear there.
    run([str(programs / "python"), "-W", "error", "-m", "flashblocks.actors.operations.installation"], tmp_path)
    tests = [each.text for each in examples(ROOT / "README.md") if each.key.startswith("def test_")]
    (tmp_path / "test_failover.py").write_text("\n".join(tests))
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nflashblocks_up = --data-dir {tmp_path / 'data'}\n")
    # By default, Python hides deprecations, which the components would otherwise log.
    printed = run([str(programs / "pytest"), "-W", "error"], tmp_path, {"PYTHONWARNINGS": "default"})
    assert " 2 passed in " in printed
    events = [json.loads(line) for log in tmp_path.glob("data/logs/*.jsonl") for line in log.read_text().splitlines()]
    assert events
    assert {each["event"] for each in events if each.get("logger") == "py.warnings"} == set()
