"""Faults of links, clocks and files on hosts behind the documented firewall, and what ends them there."""

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.hosts.deployment import HEAD, NAME, SEQUENCERS, Deployment, deployed
from tests.hosts.firewall import close_undocumented_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]

GROUP_HOSTS = SEQUENCERS
DRILLS_S_MAX = 1500.0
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
WITHOUT_END = f"""
import os, signal, sys
from flashblocks.chaos.api import connect
os.setpgid(0, 0)
with connect({NAME!r}) as chain:
    chain.partition("sequencer-0")
    chain.slow("sequencer-1", to="edge", delay_ms=10, mbit=100)
    chain.hang("sequencer-0", "builder")
    print("injected", flush=True)
    sys.stdin.read()
    os.killpg(0, signal.SIGKILL)
"""


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    with deployed("--allow-faults", "--groups", str(len(GROUP_HOSTS)), sequencers=GROUP_HOSTS, others=()) as found:
        close_undocumented_ports(found.machines, GROUP_HOSTS)
        yield found


def effects(site: Deployment) -> set[str]:
    """Return what faults have changed on any host. The firewall must be there too."""
    found = set()
    for name in site.workers:
        text = site.machines[name].run("sh", "-c", "nft list tables; tc qdisc; ps -e -o stat=").stdout
        assert "table inet documented" in text
        signs = {"rules": "table inet flashblocks", "queue discipline": "htb", "stopped process": "\nT"}
        found |= {effect for effect, sign in signs.items() if sign in text}
    return found


def inject_faults_without_end(site: Deployment) -> subprocess.Popen[str]:
    command = site.machines[HEAD].wrap_command(sys.executable, "-c", WITHOUT_END)
    test = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert test.stdout is not None and test.stdout.readline() == "injected\n"
    assert effects(site) == {"rules", "queue discipline", "stopped process"}
    return test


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


@pytest.mark.parametrize(
    "drills",
    [
        ["partition-*", "leader-*", "everybody-alone"],
        ["clock-ahead-all", "wrong-clock-back", "slow-disk-follower", "torn-journal", "reset-follower"],
        ["dies-before-publish", "blocked-event-loop", "builder-diverges", "missing-database", "hang-conductor"],
    ],
    ids=["links", "clocks-and-disks", "processes"],
)
def test_drills_run_and_pass(site: Deployment, drills: list[str]) -> None:
    words = ("flashblocks", "drill", "run", *drills, "--name", NAME, "--tps", "10", "--json")
    done = site.machines[HEAD].run(*words, timeout_s=DRILLS_S_MAX)
    assert "skipped" not in done.stderr
    assert {result["verdict"] for result in json.loads(done.stdout)} == {"pass"}
    assert effects(site) == set()


def test_nothing_is_left_after_sigkill_of_the_test(site: Deployment) -> None:
    with inject_faults_without_end(site):
        pass
    wait_until(lambda: effects(site) == set(), wait_s_max=ENDED_S_MAX)


def test_nothing_is_left_after_the_loss_of_the_head(site: Deployment) -> None:
    head = site.machines[HEAD]
    with inject_faults_without_end(site):
        head.kill()
    wait_until(lambda: effects(site) == set(), wait_s_max=ENDED_S_MAX)
    head.boot()
    subprocess.run(site.ray_start_command(head), check=True, timeout=ENDED_S_MAX)
    site.await_nodes()
