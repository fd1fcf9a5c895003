"""Test that a cluster with upstream's binaries, if they are on the PATH, loses nothing on failover."""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.system.command_line import flashblocks

NAME = "mixed"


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
    root = Path(f"/tmp/fb-mixed-{os.getpid()}")  # a short path, because Ray's socket paths are limited to 107 bytes
    root.mkdir(mode=0o700)
    try:
        flashblocks("up", "--name", NAME, "--detach", f"@{fleet}", root=root)
        drill = ("drill", "kill-leader", "--name", NAME, "--actor", "group", "--count", "3", "--tps", "10", "--json")
        run = flashblocks(*drill, root=root, check=False)
        assert json.loads(run.stdout)["verdict"] == "pass", run.stdout
    finally:
        flashblocks("down", "--name", NAME, root=root, check=False)


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("groups", ["", "0,2="], ids=["all groups", "mixed"])
def test_upstream_rollup_boost_loses_no_preconfirmation_on_failover(groups: str) -> None:
    program = shutil.which("rollup-boost")
    if program is None:
        pytest.skip("no rollup-boost on the PATH")
    root = Path(f"/tmp/fb-boost-{os.getpid()}")
    root.mkdir(mode=0o700, exist_ok=True)
    try:
        flashblocks("up", "--name", NAME, "--detach", "--groups=3", f"--rollup-boost={groups}{program}", root=root)
        status = json.loads(flashblocks("status", "--name", NAME, "--json", root=root).stdout)
        assert status["groups"][0]["actors"]["rollup-boost"]["status"]["health"] == 200
        for actor in ("conductor", "rollup-boost", "builder"):
            drill = ("drill", "kill-leader", "--name", NAME, "--actor", actor, "--count", "3", "--tps", "10", "--json")
            run = flashblocks(*drill, root=root, check=False)
            assert json.loads(run.stdout)["verdict"] == "pass", run.stdout
    finally:
        flashblocks("down", "--name", NAME, root=root, check=False)
