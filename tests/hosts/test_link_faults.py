"""Faults of links, clocks and files on hosts of a user who is not root, and what ends them there."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.hosts.deployment import HEAD, NAME, SEQUENCERS, Deployment
from tests.hosts.fault_site import (
    DRILLS,
    GRANTED_PROGRAM,
    GROUPS,
    check_drill,
    deployed_for_faults,
    effects,
    grant_rights,
    pytest_command,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]

ENDED_S_MAX = 120.0
CHECKED = f"""
import json
from flashblocks.chaos.api import connect
with connect({NAME!r}) as chain, chain.checked() as report:
    old = chain.leader()
    with chain.partition(old.host), chain.slow(chain.groups(), to="edge", delay_ms=20, loss=0.01, mbit=50):
        chain.leader(other_than=old)
    chain.wait_until_healthy()
    new = chain.leader()
    with chain.partition(new, from_="edge", direction="out"):
        chain.leader(other_than=new)
print(json.dumps([report.violations, [each.fault for each in report.result.faults], old.name, new.name]))
"""
AFTER_POWER_OFF = """
def test_hang(flashblocks):
    flashblocks.power_off("sequencer-2").lift()
    flashblocks.hang("sequencer-2", seconds=1).wait()
    flashblocks.wait_until_healthy()
"""
REFUSED = """
def test_partition(flashblocks):
    flashblocks.partition("sequencer-0")
"""
WITHOUT_END = """
import os, signal, sys

def test_faults_without_end(flashblocks):
    os.setpgid(0, 0)
    flashblocks.partition("sequencer-0")
    flashblocks.slow("sequencer-1", to="edge", delay_ms=10, mbit=100)
    flashblocks.hang("sequencer-0", "builder")
    print("injected", flush=True)
    sys.stdin.read()
    os.killpg(0, signal.SIGKILL)
"""


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    with deployed_for_faults(GROUPS) as found:
        yield found


def inject_faults_without_end(site: Deployment) -> subprocess.Popen[str]:
    head = site.machines[HEAD]
    command = head.wrap_command(*pytest_command(head, WITHOUT_END))
    test = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert test.stdout is not None and test.stdout.readline() == "injected\n"
    assert effects(site) == {"rules", "queue discipline", "stopped process"}
    return test


def test_only_sshd_runs_as_root(site: Deployment) -> None:
    for name in (HEAD, *site.workers):
        lines = site.machines[name].run("ps", "-e", "-o", "user=,comm=").stdout.splitlines()
        assert "raylet" in "".join(lines)
        assert [line for line in lines if line.startswith("root") and "sshd" not in line] == []


def test_a_host_without_the_rights_refuses_and_says_what_to_grant(site: Deployment) -> None:
    head = site.machines[HEAD]
    host = site.machines[SEQUENCERS[GROUPS - 1]]
    host.run("rm", GRANTED_PROGRAM, as_root=True)
    try:
        done = head.run(*pytest_command(head, REFUSED), check=False)
    finally:
        grant_rights(host)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert host.address in done.stdout and f"sudo setcap cap_net_admin=p {GRANTED_PROGRAM}" in done.stdout
    assert effects(site) == set()


def test_overlapping_faults_depose_leaders_and_are_reported(site: Deployment) -> None:
    done = site.machines[HEAD].run(sys.executable, "-c", CHECKED)
    violations, faults, old, new = json.loads(done.stdout)
    groups = ", ".join(group["name"] for group in site.endpoints["groups"])
    assert violations == []
    assert faults == [
        f"partition {old}",
        f"slow link (+20 ms, 1% loss, 50 Mbit/s) {groups} to edge",
        f"mute {new} to edge",
    ]
    assert effects(site) == set()


def test_a_fault_right_after_a_power_off_waits_for_the_new_process(site: Deployment) -> None:
    head = site.machines[HEAD]
    head.run(*pytest_command(head, AFTER_POWER_OFF))


@pytest.mark.parametrize("drill", [drill.name for drill in DRILLS if drill.groups_min <= GROUPS])
def test_drills_run_and_pass(site: Deployment, drill: str) -> None:
    check_drill(site, drill)


def test_nothing_is_left_after_sigkill_of_the_test(site: Deployment) -> None:
    with inject_faults_without_end(site) as test:
        test.communicate()
    assert test.returncode == -signal.SIGKILL
    wait_until(lambda: effects(site) == set(), wait_s_max=ENDED_S_MAX)


def test_nothing_is_left_after_the_loss_of_the_head(site: Deployment) -> None:
    head = site.machines[HEAD]
    with inject_faults_without_end(site):
        head.kill()
    wait_until(lambda: effects(site) == set(), wait_s_max=ENDED_S_MAX)
    head.boot()
    subprocess.run(site.ray_start_command(head), check=True, timeout=ENDED_S_MAX)
    site.await_nodes()
