"""Test the alert rules with Prometheus's promtool, if it is on the PATH (Debian package: prometheus)."""

import shutil
import subprocess
from pathlib import Path

import pytest

CASES = Path(__file__).with_name("alerts.yml")


@pytest.mark.extended
def test_the_rules_fire_when_they_should() -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("no promtool on the PATH")
    done = subprocess.run([promtool, "test", "rules", CASES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
