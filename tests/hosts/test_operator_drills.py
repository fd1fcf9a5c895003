"""`flashblocks drill` on one host of the cluster can signal processes on all other hosts."""

import json
import subprocess
import sys

import pytest

from tests.hosts.deployment import EDGE, HEAD, NAME, Deployment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

DRILLS_S_MAX = 600.0
KILLED_SCRIPT = f"""
import os, signal, sys
from flashblocks.chaos.api import connect
os.setpgid(0, 0)
with connect({NAME!r}) as chain:
    chain.hang("sequencer-1", "builder")
    sys.stdin.read()
    os.killpg(0, signal.SIGKILL)
"""


@pytest.mark.parametrize(
    ("where", "drills"),
    [(HEAD, ["kill-conductor", "hang-op-node", "partition-leader"]), (EDGE, ["transfer", "kill-group"])],
)
def test_drills_run_from_a_cluster_host(deployment: Deployment, where: str, drills: list[str]) -> None:
    host = deployment.machines[where]
    done = host.run(
        *("flashblocks", "drill", "run", *drills, "--name", NAME, "--count", "2", "--tps", "10", "--json"),
        timeout_s=DRILLS_S_MAX,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    results = {result["drill"]: result for result in json.loads(done.stdout)}
    assert list(results) == [name for name in drills if name != "partition-leader"]
    assert all(result["verdict"] == "pass" and result["kills"] == 2 for result in results.values()), results
    skipped = "skipped partition-leader: the hosts do not accept this fault"
    assert ("partition-leader" in drills) == (skipped in done.stderr)
    assert list((host.file("/tmp/flashblocks-0") / NAME).glob("far-endpoints*")) == []


def test_hang_on_another_host_ends_with_its_script(deployment: Deployment) -> None:
    def count_stopped() -> int:
        host = deployment.host_of("sequencer-1")
        return sum(state.startswith("T") for state in host.run("ps", "-e", "-o", "stat=").stdout.split())

    head = deployment.machines[HEAD]
    command = head.wrap_command(sys.executable, "-c", KILLED_SCRIPT)
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        wait_until(lambda: count_stopped() == 1, "the builder is stopped")
    wait_until(lambda: count_stopped() == 0, "the builder resumes")
    wait_until(lambda: not list((head.file("/tmp/flashblocks-0") / NAME).glob("far-endpoints*")))
