"""Restarts of real clusters on one data directory: other options, a failed first start, a full disk."""

import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from flashblocks.chaos.faults.full_disk import fill_file_system
from tests.support.waiting import wait_until
from tests.system.private_cluster import call, cluster, run, wait_for_status

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.mark.extended
def test_directory_keeps_its_voters_and_kind_and_status_explains_a_stall(tmp_path):
    with cluster(tmp_path, "--groups", 2, "--proxies", 1, "--dev") as (endpoints, _):
        url = endpoints["rpc"]["http"]
        call(url, "evm_increaseTime", 7 * 86_400)
        call(url, "evm_mine")
        sealed = call(url, "eth_getBlockByNumber", "latest", False)
    with cluster(tmp_path, "--groups", 1) as (endpoints, printed):
        assert "flashblocks scale --groups 1" in printed
        assert call(endpoints["rpc"]["http"], "eth_getBlockByNumber", sealed["number"], False) == sealed
        assert call(endpoints["rpc"]["http"], "evm_snapshot")
        exit_status, status = wait_for_status(lambda status: status["advancing"])
        assert (exit_status, status["voters"], len(status["proxies"])) == (0, ["sequencer-0", "sequencer-1"], 1)

        pid = endpoints["groups"][1]["actors"]["conductor"]["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            exit_status, status = wait_for_status(lambda status: status["leader"] is None)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert (exit_status, status["blocker"]["component"]) == (3, "sequencer-1/conductor")


@pytest.mark.release
def test_failed_first_start_leaves_nothing_in_the_way(tmp_path):
    options = ("--groups", 2, "--chain-id", 7, "--fallback-el", "/bin/false", "--detach", "--no-page")
    with ThreadPoolExecutor() as threads:
        up = threads.submit(run, "up", "--data-dir", tmp_path, *options, check=False)
        wait_until((tmp_path / "size.json").exists, "the start has begun to write")
        (tmp_path / "notes.txt").write_text("another program's")
    assert up.result().returncode == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["logs", "notes.txt"]
    upgrades = ("--upgrade", "jovian@+6s", "--upgrade", "karst@+8s")
    with cluster(tmp_path, "--groups", 1, *upgrades) as (endpoints, _):
        assert (endpoints["chain_id"], len(endpoints["groups"])) == (901, 1)
        wait_for_status(lambda status: status["rpc_nodes"][0]["status"]["number"] > 5)
        blocks = [call(endpoints["rpc"]["http"], "eth_getBlockByNumber", tag, False) for tag in ("0x0", "latest")]
        assert [len(bytes.fromhex(each["extraData"][2:])) for each in blocks] == [9, 17]


@pytest.mark.release
def test_failed_restart_changes_no_stored_option(tmp_path):
    with cluster(tmp_path, "--groups", 1, "--proxies", 1):
        pass
    before = {path: path.read_bytes() for path in tmp_path.glob("*.json")}
    options = ("--upgrade", "lagoon@+1h", "--keep-blocks", 1000, "--proxies", 2, "--op-node", "/bin/false")
    assert "exited with status 1" in run("up", "--data-dir", tmp_path, "--detach", *options, check=False).stderr
    assert {path: path.read_bytes() for path in tmp_path.glob("*.json")} == before
    with cluster(tmp_path) as (endpoints, _):
        assert call(endpoints["rpc"]["http"], "eth_config")["next"] is None


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a file system needs root")
def test_cluster_outlasts_a_full_disk_that_also_holds_its_run_directory(monkeypatch):
    disk = Path(f"/tmp/fbd{os.getpid()}")  # short, because Ray's socket paths are limited to 107 bytes
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=600m,mode=700", "flashblocks", disk], check=True)
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", str(disk))
    try:
        with cluster(disk / "data", "--groups", 1, "--proxies", 1) as (endpoints, _):
            victims = [endpoints["proxies"][0]["pid"], endpoints["groups"][0]["actors"]["op-node"]["pid"]]
            fill_file_system(disk / "ballast")
            for pid in victims:
                os.kill(pid, signal.SIGKILL)
            time.sleep(10)  # a restart that takes longer only meets a disk with space
            (disk / "ballast").unlink()
            _, status = wait_for_status(
                lambda status: status["advancing"] and status["proxies"][0]["pid"] not in victims
            )
            assert status["proxies"][0]["restarts"] >= 1
    finally:
        subprocess.run(["umount", "-l", disk], check=True)
        disk.rmdir()
