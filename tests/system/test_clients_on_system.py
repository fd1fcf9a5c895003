"""Tests that viem, ethers and web3.py see no errors on a real cluster while its leaders are killed."""

import json
import os
import signal
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.clients.first_transaction import first_transactions
from tests.clients.node_suite import needs_node, run_suite, suite
from tests.system.command_line import Cluster

__all__ = ["suite"]  # a fixture

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(300)]

READY_S_MAX = 40.0
BETWEEN_KILLS_S = 3.0
TRANSACTIONS = 40


def kill_leader(cluster: Cluster) -> None:
    """Kill the leading conductor as soon as a majority of groups is healthy and ready."""
    deadline = time.monotonic() + READY_S_MAX
    while time.monotonic() < deadline:
        done = cluster.run("status", "--json", check=False)  # exits with 3 while a component is unreachable
        groups = json.loads(done.stdout)["groups"]
        statuses = [group["actors"]["conductor"]["status"] or {} for group in groups]
        ready = sum((each.get("health"), each.get("readiness")) == ("healthy", "ready") for each in statuses)
        leaders = [each["pid"] for each in statuses if each.get("active")]
        if ready > len(groups) // 2 and len(leaders) == 1:
            os.kill(leaders[0], signal.SIGKILL)
            return
        time.sleep(0.2)
    raise AssertionError("no follower is ready to take over")


def kill_leaders_until_done(cluster: Cluster, work: Future[Any]) -> int:
    kills = 0
    while not work.done():
        kill_leader(cluster)
        kills += 1
        time.sleep(BETWEEN_KILLS_S)
    return kills


@needs_node
def test_viem_and_ethers_see_no_errors_during_failovers(cluster: Cluster, suite: Path) -> None:
    rpc = cluster.endpoints["rpc"]
    edge: Any = SimpleNamespace(url=rpc["http"], ws_url=rpc["ws"])
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(run_suite, suite, edge, rounds=6)
        kills = kill_leaders_until_done(cluster, work)
        results = work.result()
    assert kills > 0
    assert {name: result["error"] for name, result in results.items() if not result["ok"]} == {}


def test_web3_sees_no_errors_during_failovers(cluster: Cluster) -> None:
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(first_transactions, cluster.endpoints["rpc"]["http"], count=TRANSACTIONS)
        kills = kill_leaders_until_done(cluster, work)
        report = work.result()
    assert kills > 0
    assert report["transfers"] == TRANSACTIONS
