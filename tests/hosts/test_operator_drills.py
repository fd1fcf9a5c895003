"""`flashblocks drill` on one host of the cluster can signal processes on all other hosts."""

import json

import pytest

from tests.hosts.deployment import EDGE, HEAD, NAME, Deployment

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

DRILLS_S_MAX = 600.0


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
    skipped = "skipped partition-leader: the drill needs local access to files or sockets"
    assert ("partition-leader" in drills) == (skipped in done.stderr)
    assert list((host.file("/tmp/flashblocks-0") / NAME).glob("far-endpoints*")) == []
