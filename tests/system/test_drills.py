"""Drills on a real cluster: several in one command with a report, and a sequence of operations."""

import json
import os
import shutil
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.promises.survey import missing_keys
from tests.system.command_line import Cluster, flashblocks

SHORT_DRILLS = ["hang-op-node", "failing-transactions"]
NETWORK_DRILL = "leader-deaf"


@pytest.mark.cluster
@pytest.mark.extended
@pytest.mark.timeout(300)
def test_short_drills_pass_and_write_report(cluster: Cluster, tmp_path: Path) -> None:
    cuts = [NETWORK_DRILL] if os.geteuid() == 0 and shutil.which("nft") else []
    run = cluster.run(
        "drill", "run", *SHORT_DRILLS, *cuts, "--tps", "10", "--json", "--report", str(tmp_path), check=False
    )
    results = json.loads(run.stdout)
    assert [(one["drill"], one["verdict"]) for one in results] == [(name, "pass") for name in (*SHORT_DRILLS, *cuts)], (
        results
    )
    assert all(one["included"] > 0 and one["kills"] == 1 for one in results)
    assert not missing_keys("drill run", results)
    again = flashblocks("drill", "report", str(tmp_path), "--json", root=cluster.root)
    reevaluated = {one["drill"]: one for one in json.loads(again.stdout)}
    assert [reevaluated[one["drill"]] for one in results] == results  # the saved histories alone reproduce the results
    assert "<svg" in (tmp_path / "report.html").read_text()


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(1200)
def test_sequence_with_every_kind_of_operation_passes(tmp_path: Path) -> None:
    arguments = ("drill", "run", "operations", "--seed", "4102", "--count", "10", "--json", "--report", str(tmp_path))
    run = flashblocks(*arguments, root=run_root(), check=False, timeout_s=1200)
    (result,) = json.loads(run.stdout)
    assert (run.returncode, result["verdict"]) == (0, "pass"), result
    assert len({step["name"] for step in result["steps"]}) == 10
    assert result["honoured"] == result["preconfirmations"] > 10
