"""On three sequencer hosts, a user's tests power one off, lose one for good, and get a verdict each time."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.deployment import EDGE, HEAD, NAME, SEQUENCERS, SPARE, Deployment, deployed
from tests.hosts.machine import HOME
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

SUITE_S_MAX = 600.0


@pytest.fixture
def three_hosts() -> Iterator[Deployment]:
    with deployed("--groups", "3", "--allow-faults", sequencers=SEQUENCERS[:3], others=()) as deployment:
        yield deployment


def test_verdicts_while_a_host_is_down(three_hosts: Deployment) -> None:
    run_suite(three_hosts, "not controllers_host")


def test_verdict_after_the_loss_of_the_controllers_host() -> None:
    with deployed("--groups", "3", sequencers=SEQUENCERS[:3], edges=(EDGE, SPARE), others=()) as deployment:
        run_suite(deployment, "controllers_host")


def run_suite(deployment: Deployment, selection: str) -> None:
    machines = deployment.machines
    head = machines[HEAD]
    shutil.copy(Path(__file__).with_name("lost_host_suite.py"), head.file(f"{HOME}/test_mine.py"))
    request = head.file(f"{HOME}/power-off")
    options = ("-sv", "--durations=0", "--flashblocks-cluster", NAME, "-k", selection)
    with subprocess.Popen(head.wrap_command(sys.executable, "-m", "pytest", "test_mine.py", *options)) as suite:
        wait_until(
            lambda: request.exists() or suite.poll() is not None, "the suite asks for a loss", wait_s_max=SUITE_S_MAX
        )
        if request.exists():
            machines[machines.name_at(request.read_text())].kill()
            request.unlink()
    assert suite.returncode == 0
