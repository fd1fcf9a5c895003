"""Test that a cluster with upstream's binaries, if they are on the PATH, loses nothing on failover."""

import json
import shutil
from pathlib import Path

import pytest

from tests.system.command_line import Cluster, running_cluster


def kill_leaders(cluster: Cluster, actor: str) -> None:
    run = cluster.run("drill", "kill-leader", "--actor", actor, "--count", "3", "--tps", "10", "--json", check=False)
    assert json.loads(run.stdout)["verdict"] == "pass", run.stdout


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(300)
def test_mixed_fleet_loses_no_preconfirmation_on_failover(tmp_path: Path) -> None:
    op_node = shutil.which("op-node")
    geth = shutil.which("op-geth")
    if op_node is None or geth is None:
        pytest.skip("no op-node and op-geth on the PATH")
    fleet = tmp_path / "fleet"
    fleet.write_text(f"--groups 3 --no-page --upgrade karst@+24h\n--op-node 0,1={op_node}\n--fallback-el 1,2={geth}\n")
    with running_cluster(f"@{fleet}") as cluster:
        kill_leaders(cluster, "group")


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("groups", ["", "0,2="], ids=["all groups", "mixed"])
def test_upstream_rollup_boost_loses_no_preconfirmation_on_failover(groups: str) -> None:
    program = shutil.which("rollup-boost")
    if program is None:
        pytest.skip("no rollup-boost on the PATH")
    with running_cluster("--groups=3", f"--rollup-boost={groups}{program}") as cluster:
        assert cluster.json("status")["groups"][0]["actors"]["rollup-boost"]["status"]["health"] == 200
        for actor in ("conductor", "rollup-boost", "builder"):
            kill_leaders(cluster, actor)
