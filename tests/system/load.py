"""Runs `flashblocks load` on a real cluster, and checks its report."""

import json
from typing import Any

from flashblocks.chaos.clients.load import CONCURRENT_SENDS_MAX
from tests.system.command_line import NAME, Cluster, flashblocks

GRACE_S = 120


def load(cluster: Cluster, *arguments: str, timeout_s: float) -> dict[str, Any]:
    words = ("load", "--name", NAME, "--mix", "transfer,erc20", *arguments, "--json")
    report: dict[str, Any] = json.loads(flashblocks(*words, root=cluster.root, timeout_s=timeout_s).stdout)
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


def assert_steady_load_loses_nothing(cluster: Cluster, tps: int, seconds: int) -> None:
    report = load(cluster, "--tps", str(tps), "--duration", str(seconds), timeout_s=seconds + GRACE_S)
    assert_nothing_lost(report, tps * seconds)
