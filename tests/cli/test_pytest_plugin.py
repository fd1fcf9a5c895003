"""The pytest example passes when run as a user would run it, including a rewind and a leader kill."""

import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "pytest"


@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_the_pytest_example_passes(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", "/dev/null", str(EXAMPLE)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=380, check=False)
    assert done.returncode == 0 and "3 passed" in done.stdout, done.stdout + done.stderr
