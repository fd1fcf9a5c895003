"""`up` on several hosts refuses once every sequencer host has an empty disk, and starts when the data is back."""

import json

import pytest

from tests.hosts.deployment import DATA_DIRECTORY, EDGE, HEAD, NAME, SEQUENCERS, UP_S_MAX, deployed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]


def test_empty_sequencer_hosts_are_refused_until_a_quorum_has_its_data():
    sequencers = SEQUENCERS[:2]
    with deployed("--groups", "2", "--proxies", "1", sequencers=sequencers, others=()) as deployment:
        machines = deployment.machines

        def rpc_node():
            done = machines[HEAD].run("flashblocks", "status", "--name", NAME, "--json", check=False)
            return json.loads(done.stdout)["rpc_nodes"][0]["status"] or {"number": 0, "health": ""}

        def edge_files():
            return {path: path.stat().st_mtime_ns for path in machines[EDGE].file(DATA_DIRECTORY).rglob("*")}

        sealed = wait_until(lambda: rpc_node()["number"], "a sealed block", wait_s_max=UP_S_MAX)
        deployment.down()
        for name in sequencers:
            machines[name].run("mv", DATA_DIRECTORY, f"{DATA_DIRECTORY}.away")
        before = edge_files()
        words = ("flashblocks", "up", "--address", "auto", "--name", NAME, "--detach", "--data-dir", DATA_DIRECTORY)
        done = machines[HEAD].run(*words, check=False, timeout_s=UP_S_MAX)
        assert done.returncode == 1
        assert f"rpc-0/rpc-node on {machines.address(EDGE)} shows that the chain ran" in " ".join(done.stderr.split())
        assert edge_files() == before
        assert not any(machines[name].file(DATA_DIRECTORY).exists() for name in sequencers)

        machines[sequencers[1]].run("mv", f"{DATA_DIRECTORY}.away", DATA_DIRECTORY)
        deployment.up()
        wait_until(lambda: (node := rpc_node())["health"] == "ready" and node["number"] > sealed, wait_s_max=UP_S_MAX)
