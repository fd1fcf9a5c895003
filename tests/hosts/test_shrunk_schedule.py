"""With a planted loss on the hosts, a random schedule fails a user's test, and pytest shrinks it on that cluster."""

import re
import subprocess
from pathlib import Path

import pytest

from flashblocks.chaos.api import Schedule
from tests.hosts.deployment import HEAD
from tests.hosts.fault_site import deployed_for_faults, effects, pytest_command
from tests.hosts.machine import HOME
from tests.support.planted_loss import VIOLATION, faulty_files
from tests.support.seeds import seeds

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(3600)]

USER_TEST = """
from flashblocks.chaos.api import Schedule


def test_schedule(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.play(Schedule.load("schedule.json"))
    assert report.passed
"""


def test_planted_loss_fails_thirty_faults_which_shrink_to_at_most_three(tmp_path: Path) -> None:
    (seed,) = seeds(1, 1)
    schedule = Schedule.random(seed, count=30, faults=["kill", "hang", "transfer", "partition"])
    with deployed_for_faults(groups=3, replaced_sources=faulty_files()) as site:
        head = site.machines[HEAD]
        schedule.save(head.file(f"{HOME}/schedule.json"))
        command = head.wrap_command(*pytest_command(head, USER_TEST), "--flashblocks-shrink=schedule.json")
        with (tmp_path / "pytest.txt").open("w") as file:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False)
        print(output := (tmp_path / "pytest.txt").read_text())
        assert done.returncode == pytest.ExitCode.TESTS_FAILED
        assert "shrunk from 30 faults" in output and "cannot shrink" not in output
        assert re.search(VIOLATION, output)  # only the smallest try is reported
        assert 1 <= len(Schedule.load(head.file(f"{HOME}/test_schedule-shrunk.json")).steps) <= 3
        assert effects(site) == set()
