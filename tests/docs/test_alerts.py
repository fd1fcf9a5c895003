"""Test the alerts' runbook, and their rules if Prometheus's promtool is on the PATH (Debian package: prometheus)."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from flashblocks.conductor.health import UnhealthyReason

DOCS = Path(__file__).parents[2] / "docs"
CASES = Path(__file__).with_name("alerts.yml")


@pytest.mark.extended
def test_the_rules_fire_when_they_should() -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("no promtool on the PATH")
    done = subprocess.run([promtool, "test", "rules", CASES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def names_with_an_action(heading: str) -> list[str]:
    section = (DOCS / "runbooks/alerts.md").read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return sorted(re.findall(r"^\| `(\w+)` \| [^|]+ \| [^|]+ \|$", section, re.M))


def test_runbook_lists_every_alert() -> None:
    alerts = re.findall(r"- alert: (\w+)", (DOCS / "grafana/alerts.yml").read_text())
    assert names_with_an_action("Alerts") == sorted(alerts) != []


def test_runbook_lists_every_health_value() -> None:
    values = [each.name.lower() for each in UnhealthyReason if each is not UnhealthyReason.NONE]
    assert names_with_an_action("A group's health") == sorted(values)
