"""Real clusters that have lost directories, stopped and running, keep every sealed block or do not start."""

import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.support.waiting import wait_until
from tests.system.command_line import flashblocks
from tests.system.private_cluster import WAIT_S_MAX, call, cluster, run, wait_for_status
from tests.system.sealed_blocks import (
    SIZE,
    assert_chain_continues,
    await_blocks,
    has_transfer,
    rebuild_groups,
    refusal,
    seal_transfer,
)

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(900)]


def remove(data, *patterns):
    for pattern in patterns:
        paths = list(data.glob(pattern))
        assert paths, pattern
        for path in paths:
            shutil.rmtree(path)


@pytest.mark.parametrize("kind", [(), ("--dev",)], ids=["ordinary", "development"])
def test_reverted_or_empty_groups_are_refused_and_rebuilt_from_the_rpc_node(tmp_path, kind):
    data, older = tmp_path / "data", tmp_path / "older"
    with cluster(data, *SIZE, *kind) as (endpoints, _):
        if kind:
            url = endpoints["rpc"]["http"]
            snapshot = call(url, "evm_snapshot")
            call(url, "anvil_mine", "0x8")
            assert call(url, "evm_revert", snapshot)
    shutil.copytree(data, older)
    with cluster(data) as (endpoints, _):
        transfer = seal_transfer(endpoints)

    remove(data, "sequencer-*")
    assert "rpc-0/rpc-node shows that the chain ran to block" in refusal(data)
    for group in older.glob("sequencer-*"):
        group.rename(data / group.name)
    assert "no later block is in the Raft log of sequencer-0, sequencer-1, sequencer-2" in refusal(data)

    rebuild_groups(data, "rpc-0/rpc-node")
    with cluster(data) as (endpoints, _):
        assert_chain_continues(endpoints, transfer)


def test_chain_continues_from_a_quorum_of_logs_and_then_from_one_under_an_override(tmp_path):
    with cluster(tmp_path, *SIZE) as (endpoints, _):
        transfer = seal_transfer(endpoints)
    remove(tmp_path, "sequencer-0", "*/fallback-el", "*/builder", "*/op-node", "rpc-*", "ingress-*")
    with cluster(tmp_path) as (endpoints, _):
        assert_chain_continues(endpoints, transfer)
        leader = wait_for_status(lambda status: status["leader"])[1]["leader"]["group"]

    remove(tmp_path, *(each["name"] for each in endpoints["groups"] if each["name"] != leader))

    def override():
        with suppress(ValueError, OSError, AssertionError):  # the cluster or the conductor is not up yet
            _, status = wait_for_status(lambda status: "groups" in status)
            (group,) = (each for each in status["groups"] if each["name"] == leader)
            call(group["actors"]["conductor"]["rpc"], "conductor_overrideLeader", True)
            return True
        return False

    with ThreadPoolExecutor() as threads:
        threads.submit(wait_until, override, "the override is set", wait_s_max=WAIT_S_MAX)
        with cluster(tmp_path) as (endpoints, printed):
            assert "lost their Raft logs, and the other groups are no quorum" in printed
            await_blocks(endpoints["rpc"]["http"], 2)
            assert has_transfer(endpoints["rpc"]["http"], transfer)


def test_rpc_node_keeps_its_blocks_when_running_groups_lose_their_disks(tmp_path):
    with cluster(tmp_path, *SIZE) as (endpoints, _):
        transfer = seal_transfer(endpoints)
        pids = [actor["pid"] for group in endpoints["groups"] for actor in group["actors"].values()]
        pids.append(endpoints["ingress"][0]["pid"])
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        remove(tmp_path, "sequencer-*", "ingress-*")
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        wait_for_status(lambda status: (status["rpc_nodes"][0]["status"] or {}).get("health") == "diverged")
        printed = " ".join(run("status", check=False).stdout.split())
        assert "rpc-0: the groups have replaced its sealed block" in printed
        assert has_transfer(endpoints["rpc"]["http"], transfer)


def test_restored_chain_is_refused_only_once_it_has_lost_blocks_after_its_backup(tmp_path):
    data, restored = tmp_path / "data", tmp_path / "restored"
    with cluster(data, "--groups", 1, "--proxies", 1, "--block-time", 0.2) as (endpoints, _):
        transfer = seal_transfer(endpoints)
        run("backup", tmp_path / "backup")
    flashblocks("restore", str(tmp_path / "backup"), "--data-dir", str(restored), root=run_root())
    with cluster(restored, "--groups", 2, "--proxies", 1, "--skip-gap") as (endpoints, _):
        assert_chain_continues(endpoints, transfer)
        transfer = seal_transfer(endpoints)
    remove(restored, "sequencer-0")
    with cluster(restored, "--skip-gap") as (endpoints, _):
        assert_chain_continues(endpoints, transfer)
    remove(restored, "sequencer-*")
    assert "no conductor has a Raft log" in refusal(restored)
