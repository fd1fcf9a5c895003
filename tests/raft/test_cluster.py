"""Test that five member processes under load lose nothing acknowledged when killed, paused and restarted."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest

from tests.raft.local_cluster import LocalCluster
from tests.raft.member import Load
from tests.support.installations import NEXT, create_installation, site_packages

LOAD = Load(body_bytes=10_000, interval_s=0.02, leads=True)
NO_LOAD = Load(body_bytes=10_000, interval_s=0.02, leads=False)
COMMIT_TIMEOUT_S = 15.0

pytestmark = pytest.mark.timeout(240)


def assert_all_acknowledged(cluster: LocalCluster, state: dict) -> None:
    """Assert that every acknowledged flashblock is in the state with the acknowledged digest."""
    kept = {(number, index): digest for number, index, digest in state["flashblocks"]}
    for name, report in cluster.acked:
        number, index, digest, _ = report["acked"]
        assert kept.get((number, index)) == digest, (name, report)
    assert len(cluster.acked) > 0


def assert_one_owner_per_flashblock(cluster: LocalCluster) -> None:
    acknowledged = [tuple(report["acked"][:2]) for _, report in cluster.acked]
    assert len(acknowledged) == len(set(acknowledged))


async def stop_load_and_sync(cluster: LocalCluster) -> dict:
    """Stop the load and wait until all members agree."""
    await cluster.set_load(NO_LOAD)
    await asyncio.sleep(0.1)
    return (await cluster.wait_until_in_sync(COMMIT_TIMEOUT_S))[0]


async def current_leader(cluster: LocalCluster) -> tuple[str, int]:
    """Return the next member to acknowledge a flashblock, and its epoch."""
    name, report = await cluster.acked_after(cluster.acked[-1][1]["at"] if cluster.acked else 0.0, COMMIT_TIMEOUT_S)
    return name, report["acked"][3]


async def wait_for_step_down(cluster: LocalCluster, name: str) -> None:
    role = "leader"
    while role == "leader":
        await asyncio.sleep(0.05)
        role = (await cluster.members[name].request("status"))["role"]


async def kill_the_leader(cluster: LocalCluster) -> None:
    leader, _ = await current_leader(cluster)
    killed_at = await cluster.kill(leader)
    successor, _ = await cluster.acked_after(killed_at, COMMIT_TIMEOUT_S, excluding=leader)
    assert successor != leader
    await cluster.start(leader)


async def pause_the_leader(cluster: LocalCluster) -> None:
    """Pause the leader and assert that it commits nothing after it resumes."""
    leader, stale_epoch = await current_leader(cluster)
    cluster.members[leader].signal(signal.SIGSTOP)
    try:
        _, report = await cluster.acked_after(cluster.acked[-1][1]["at"], COMMIT_TIMEOUT_S, excluding=leader)
        assert report["acked"][3] > stale_epoch
    finally:
        cluster.members[leader].signal(signal.SIGCONT)
    await wait_for_step_down(cluster, leader)
    stale = [
        ack
        for _, ack in cluster.acked
        if ack["acked"][3] == stale_epoch and ack["at"] - ack["latency_s"] > report["at"]
    ]
    assert stale == []


async def kill_a_majority(cluster: LocalCluster) -> None:
    """Kill a majority and assert that nothing is acknowledged until it is back."""
    leader, _ = await current_leader(cluster)
    down = [name for name in cluster.peers if name != leader][:3]
    for name in down:
        await cluster.kill(name)
    await wait_for_step_down(cluster, leader)  # until then it may still receive old responses
    count = len(cluster.acked)
    await asyncio.sleep(0.5)
    assert len(cluster.acked) == count
    await asyncio.gather(*(cluster.start(name) for name in down))


async def kill_all(cluster: LocalCluster) -> None:
    await current_leader(cluster)
    for member in cluster.members.values():
        member.signal(signal.SIGKILL)
    for name in cluster.peers:
        await cluster.kill(name)
    await asyncio.gather(*(cluster.start(name) for name in cluster.peers))


@pytest.mark.extended
async def test_acknowledged_flashblocks_survive_kills_and_hangs(tmp_path):
    """Use real processes, sockets and disks. `test_simulation` covers other faults and orderings."""
    async with LocalCluster(tmp_path, interval_s=LOAD.interval_s) as cluster:
        for inject_fault in (kill_the_leader, pause_the_leader, kill_a_majority, kill_all):
            await inject_fault(cluster)
        await current_leader(cluster)
        state = await stop_load_and_sync(cluster)
        assert_all_acknowledged(cluster, state)
        assert_one_owner_per_flashblock(cluster)
        replayed = [
            report for member in cluster.members.values() for report in member.reports if report.get("replayed")
        ]
        assert replayed, "a restarted member must have replayed its journal"


@pytest.mark.cluster
@pytest.mark.extended
@pytest.mark.parametrize("upgraded", [(0, 1), (2,)], ids=["upgraded leader", "upgraded follower"])
async def test_next_release_exchanges_entries_and_snapshots_with_this_one(tmp_path, upgraded):
    """The last member loses its disk. The blocks are large enough for some to be kept only for recovery."""
    load = Load(body_bytes=100_000, interval_s=0.01, leads=True)
    log = {"compaction_entries": 60, "trailing_entries": 10}
    cluster = LocalCluster(tmp_path, 3, leads=False, flashblocks_per_block=1, body_bytes=load.body_bytes, raft=log)
    source = site_packages(create_installation(tmp_path / "next", NEXT.release, NEXT.protocol))
    (source / "tests").symlink_to(Path(__file__).parents[1])  # a member runs in that directory
    *others, wiped = names = list(cluster.peers)
    cluster.sources = {names[number]: source for number in upgraded}

    async def commit(flashblocks):
        target = len(cluster.acked) + flashblocks
        await cluster.set_load(load)
        while len(cluster.acked) < target:
            await current_leader(cluster)

    async with cluster:
        await commit(5)
        await stop_load_and_sync(cluster)
        await cluster.kill(wiped)
        del cluster.members[wiped]
        shutil.rmtree(cluster.data_dir(wiped))
        await commit(80)
        for name in others:  # its snapshot may still be being written
            while (status := await cluster.members[name].request("status"))["log_entries"] == status["last_index"]:
                await current_leader(cluster)
        await cluster.start(wiped)
        await commit(10)
        state = await stop_load_and_sync(cluster)
        assert any("SnapshotRestored" in str(each.get("event")) for each in cluster.members[wiped].reports)
        await cluster.kill(others[0])  # now the quorum needs that member
        del cluster.members[others[0]]
        assert len(state["flashblocks"]) >= 95
        await commit(10)
        await stop_load_and_sync(cluster)
        assert_one_owner_per_flashblock(cluster)
