"""Random schedules of every kind of fault, played by a user's pytest on the head, behind the documented firewall.

FLASHBLOCKS_SCHEDULES sets their number, FLASHBLOCKS_SCHEDULE_S their length, and TEST_SEED the seeds.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.deployment import HEAD, MEASUREMENTS, NAME, SEQUENCERS, Deployment, deployed
from tests.hosts.firewall import close_undocumented_ports
from tests.hosts.machine import HOME
from tests.support.seeds import seeds

SCHEDULES = int(os.environ.get("FLASHBLOCKS_SCHEDULES", "1"))
SCHEDULE_S = float(os.environ.get("FLASHBLOCKS_SCHEDULE_S", "300"))
SCHEDULE_S_MAX = 2 * SCHEDULE_S + 600
START_S_MAX = 600
USER_TEST = """
from flashblocks.chaos.api import Schedule


def test_schedule(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.play(Schedule.random(seed={seed}, seconds={seconds}))
    print(report)
    assert report.passed
"""

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(START_S_MAX + SCHEDULE_S_MAX)]


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    with deployed("--allow-faults", others=()) as site:
        close_undocumented_ports(site.machines, SEQUENCERS)
        yield site


@pytest.mark.parametrize("number", range(1, SCHEDULES + 1))
def test_random_schedule_loses_nothing(site: Deployment, number: int, tmp_path: Path) -> None:
    (seed,) = seeds(number, 1)
    head = site.machines[HEAD]
    head.file(f"{HOME}/test_schedule.py").write_text(USER_TEST.format(seed=seed, seconds=SCHEDULE_S))
    options = "-qs", "-rN", f"--flashblocks-cluster={NAME}", f"--basetemp={HOME}/evidence", "-p", "no:cacheprovider"
    command = sys.executable, "-B", "-m", "pytest", f"{HOME}/test_schedule.py", *options
    lines = []
    with subprocess.Popen(
        head.wrap_command(*command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as user:
        assert user.stdout is not None
        for line in user.stdout:
            print(line, end="", flush=True)
            lines.append(line.rstrip())
    if user.returncode and (evidence := head.file(f"{HOME}/evidence")).exists():
        shutil.copytree(evidence, tmp_path, symlinks=True, dirs_exist_ok=True)
    assert user.returncode == 0, f"seed {seed}; the schedule and the evidence are in {tmp_path}"
    assert not [line for line in lines if "leaves out" in line]
    MEASUREMENTS.extend(f"seed {seed}: {line}" for line in lines if line.startswith(("PASS", "at stake")))
