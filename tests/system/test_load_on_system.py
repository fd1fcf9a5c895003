"""Load tests on a real cluster: a burst, and a steady rate for seconds or, with the `soak` marker, 20 minutes."""

import json
import os
import subprocess
from typing import Any

import pytest

from flashblocks.chaos.clients.load import CONCURRENT_SENDS_MAX
from tests.system.command_line import FLASHBLOCKS, NAME, Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(300)]

SOAK_S = 20 * 60
SOAK_GRACE_S = 120
MIX = ("--mix", "transfer,erc20")


def load(cluster: Cluster, *arguments: str, timeout_s: float) -> dict[str, Any]:
    environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": str(cluster.root)}
    command = [FLASHBLOCKS, "load", "--name", NAME, *MIX, *arguments, "--json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=timeout_s, check=False)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"
    report: dict[str, Any] = json.loads(done.stdout)
    print(json.dumps(report))
    return report


def assert_nothing_lost(report: dict[str, Any], count: int) -> None:
    """Require every transaction to be sealed, unless the chain rejected it as overloaded.

    The rate at which that begins depends on the machine; `benchmarks/cluster_cost.py` measures it.
    """
    rejected_as_busy = sum(times for text, times in report["errors"].items() if "the chain is busy" in text)
    assert report["due"] == count, report
    assert report["sent"] == report["sealed"] == count - rejected_as_busy - report["not_sent_in_time"] > 0, report
    assert (report["refused"], report["unknown"]) == (rejected_as_busy, 0), report
    assert count > CONCURRENT_SENDS_MAX or report["not_sent_in_time"] == 0, report


def test_burst_of_1000_loses_nothing(cluster: Cluster) -> None:
    assert_nothing_lost(load(cluster, "--burst", "1000", timeout_s=200), 1000)


@pytest.mark.parametrize(
    ("tps", "seconds"),
    [
        (100, 8),
        pytest.param(200, SOAK_S, marks=[pytest.mark.soak, pytest.mark.timeout(SOAK_S + 3 * SOAK_GRACE_S)], id="soak"),
    ],
)
def test_steady_load_loses_nothing(cluster: Cluster, tps: int, seconds: int) -> None:
    report = load(cluster, "--tps", str(tps), "--duration", str(seconds), timeout_s=seconds + SOAK_GRACE_S)
    assert_nothing_lost(report, tps * seconds)
