"""Tests of a conductor with a full disk: the others continue, and it rejoins in-process once space is freed."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import structlog

from flashblocks.chaos.faults.full_disk import fill_file_system
from flashblocks.replicated_state.commands import ENTRY_SIZE_BYTES_MAX, Append
from tests.actors.group_under_test import Cluster, StreamObserver, cluster
from tests.support.waiting import until

DISK_BYTES = 160 * 1024 * 1024  # one segment, the required free space, and a margin
RAFT_S_MAX = 20.0
LARGE_APPEND = Append(1, "unknown", bytes(8), 0, 0, bytes(32), bytes(32), bytes(32), bytes(ENTRY_SIZE_BYTES_MAX - 1024))


@contextlib.contextmanager
def small_disk(path: Path) -> Iterator[None]:
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")
    path.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(path)]
    if subprocess.run(mount, check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


def stream_progress_check(listener: StreamObserver) -> Callable[[], bool]:
    published = len(listener.order)
    return lambda: len(listener.order) > published + 5


@pytest.mark.extended
@pytest.mark.timeout(120)
async def test_leader_with_full_disk_steps_down_and_rejoins_when_space_is_freed(tmp_path: Path) -> None:
    with small_disk(tmp_path / "sequencer-0"):
        async with cluster(tmp_path, 3) as deployment, StreamObserver(deployment) as listener:
            victim = deployment.groups[0]
            await until(lambda: all(group.conductor.component.raft.caught_up for group in deployment.groups))
            ballast = tmp_path / "sequencer-0" / "ballast"
            await asyncio.to_thread(fill_file_system, ballast)
            conductor = victim.conductor.component
            assert not conductor.raft.disk_full, "the current segment still has space"
            while not conductor.raft.disk_full:  # even rejected commands fill the log, until a new segment is needed
                leader = deployment.leader  # a busy machine may move leadership at any time
                if leader not in (None, victim):
                    await leader.conductor.component.raft.transfer_leadership(victim.name, RAFT_S_MAX)
                elif victim.is_sequencing:
                    await conductor.raft.propose(LARGE_APPEND, RAFT_S_MAX)
                await asyncio.sleep(0.05)
            await until(lambda: not victim.is_sequencing, "the group whose disk is full does not sequence")
            await until(
                lambda: deployment.leader is not None and deployment.leader is not victim, "another group leads"
            )
            await until(stream_progress_check(listener), "the stream continues")
            assert not victim.conductor.task.done()
            assert conductor.status()["raft"]["role"] == "stopped"
            ballast.unlink()
            await until(lambda: conductor.raft.caught_up, "the victim catches up")
            assert conductor.raft.fault is None
            await until(stream_progress_check(listener), "the stream continues")
            assert listener.violations == []


@pytest.mark.extended
@pytest.mark.timeout(60)
async def test_conductor_starting_on_full_disk_serves_rpc_and_logs_remedy(tmp_path: Path) -> None:
    deployment = Cluster(tmp_path, 1)
    with small_disk(tmp_path / "sequencer-0"):
        ballast = tmp_path / "sequencer-0" / "ballast"
        fill_file_system(ballast)
        group = deployment.groups[0]
        with structlog.testing.capture_logs() as logged:
            group.log = structlog.get_logger()
            await group.start_conductor()
            try:
                await until(lambda: any(each["event"].startswith("disk full: free some space") for each in logged))
                log_line = next(each for each in logged if each["event"].startswith("disk full"))
                assert str(tmp_path / "sequencer-0" / "raft") in log_line["event"]
                assert log_line["free_bytes"] < log_line["needed_bytes"]
                assert not any("exc_info" in each for each in logged)
                rpc = group.rpc()
                assert await rpc.call("conductor_leader") is False
                await rpc.close()
                ballast.unlink()
                await until(lambda: group.conductor.component.raft.is_leader, "the conductor leads")
            finally:
                await group.conductor.stop()
