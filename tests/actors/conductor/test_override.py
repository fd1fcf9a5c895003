"""Tests of `conductor_overrideLeader`: the stream continues without a quorum, which later commits it."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.component.override_file import OVERRIDE_FILE
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation.raft_node import is_for_event_loop
from flashblocks.replicated_state.commands import EpochClaimed
from tests.actors.conductor.running_groups import call, start_groups, status
from tests.actors.group_under_test import Cluster, Group, StreamObserver, cluster
from tests.support.idle_clock import IdleClock
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until

three_groups = partial(cluster, groups=3, flashblock_time_ms=250)


async def call_once(rpc: Any, method: str, *params: Any) -> Any:
    try:
        return await rpc.call(method, *params)
    finally:
        await rpc.close()


async def wait_until_in_sync(deployment: Cluster) -> None:
    """Wait until every op-node has advanced past the highest current head."""
    start = max(group.head for group in deployment.groups)
    await until(lambda: all(group.head >= start + 2 for group in deployment.groups), "every group follows")


async def lose_quorum(deployment: Cluster) -> Group:
    """Kill all conductors but the leader while a block is open, and return the leader once it has stopped."""
    leader = await until(lambda: deployment.leader, "a leader")
    await wait_until_in_sync(deployment)
    raft = leader.conductor.component.raft
    await until(
        lambda: raft.replicated_state.open_block is not None and raft.replicated_state.open_block.last_index >= 1,
        "an open block",
    )
    for group in deployment.groups:
        if group is not leader:
            await group.kill_conductor()
    await until(lambda: not leader.is_leader and not leader.is_sequencing, "the leader stops")
    return leader


async def restart_conductors(deployment: Cluster) -> None:
    for group in deployment.groups:
        if group.conductor is None:
            await group.start_conductor()


async def wait_for_stream_progress(listener: StreamObserver, frames: int = 9) -> None:
    seen = len(listener.order)
    await until(lambda: len(listener.order) >= seen + frames, "the stream continues")


async def assert_converged(deployment: Cluster, listener: StreamObserver) -> None:
    """Wait for a leader with a quorum and synced followers, then assert that nothing published was lost."""
    await until(
        lambda: deployment.leader is not None and deployment.leader.conductor.component.raft.is_leader, "a leader"
    )
    await wait_until_in_sync(deployment)
    assert listener.violations == []
    assert listener.lost(deployment) == []
    assert not any(group.conductor.component.control.core.override.is_set for group in deployment.groups)


@on_virtual_clock
async def test_stream_continues_standalone_and_quorum_later_commits_it(world: World, tmp_path: Path) -> None:
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        block = standalone.conductor.component.raft.replicated_state.open_block
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        assert await call_once(standalone.rpc(), "conductor_leader") is True
        assert (await call_once(standalone.rpc(), "conductor_leaderWithID"))["addr"] == "N/A"
        await wait_for_stream_progress(listener)
        assert standalone.is_sequencing
        assert standalone.conductor.component.raft.replicated_state.head_number == block.number - 1
        assert standalone.head > block.number
        assert standalone.conductor.component.status()["role"] == "overridden"
        streamed = list(listener.order)
        assert {(block.number, entry.index) for entry in block.entries} <= set(streamed)
        await restart_conductors(deployment)
        await until(
            lambda: standalone.conductor.component.raft.is_leader and standalone.is_leader,
            "the standalone group leads with a quorum",
        )
        await call_once(standalone.rpc(), "conductor_overrideLeader", False)
        await wait_for_stream_progress(listener, 2)
        await assert_converged(deployment, listener)


@on_virtual_clock
async def test_upstream_manual_recovery_runbook_works(world: World, tmp_path: Path) -> None:
    """Follow the runbook: pause, both overrides, admin_startSequencer; then the reverse, with a new op-node."""
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_pause")
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await call_once(standalone.op_node_rpc(), "admin_overrideLeader")
        head = (await call_once(standalone.op_node_rpc(), "optimism_syncStatus"))["unsafe_l2"]["hash"]
        assert not standalone.is_sequencing, "a paused conductor starts nothing"
        await call_once(standalone.op_node_rpc(), "admin_startSequencer", head)
        await wait_for_stream_progress(listener)
        await call_once(standalone.op_node_rpc(), "admin_stopSequencer")
        await standalone.kill_op_node()
        await standalone.start_op_node()
        await call_once(standalone.rpc(), "conductor_overrideLeader", False)
        assert await call_once(standalone.rpc(), "conductor_leader") is False
        await call_once(standalone.rpc(), "conductor_resume")
        await restart_conductors(deployment)
        await assert_converged(deployment, listener)


@pytest.mark.extended
async def test_override_ended_before_quorum_returns_keeps_its_blocks(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with (
        three_groups(tmp_path, platform=idle_clock.platform) as deployment,
        StreamObserver(deployment) as listener,
    ):
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener)
        await call_once(standalone.rpc(), "conductor_overrideLeader", False)
        await until(lambda: not standalone.is_sequencing and not standalone.is_leader, "the standalone group stops")
        kept = standalone.head
        await restart_conductors(deployment)
        await assert_converged(deployment, listener)
        assert deployment.groups[0].conductor.component.raft.replicated_state.sealed_block(kept) is not None


@on_virtual_clock
async def test_override_with_quorum_only_changes_rpc_responses(world: World, tmp_path: Path) -> None:
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        leader = await until(lambda: deployment.leader, "a leader")
        await wait_until_in_sync(deployment)
        follower = next(group for group in deployment.groups if group is not leader)
        for group in (leader, follower):
            await call_once(group.rpc(), "conductor_overrideLeader", True)
            assert await call_once(group.rpc(), "conductor_leaderOverridden") is True
            assert not group.conductor.component.state_selector.override_active
        await wait_for_stream_progress(listener, 5)
        assert not follower.is_sequencing
        for group in (leader, follower):
            await call_once(group.rpc(), "conductor_overrideLeader", False)
        await assert_converged(deployment, listener)


@on_virtual_clock
async def test_standalone_blocks_that_quorum_cannot_adopt_are_replaced(world: World, tmp_path: Path) -> None:
    """The standalone conductor loses its state and its file, leaving its execution client on a chain of its own."""
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        first = standalone.conductor.component.raft.replicated_state.head_number + 1
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener)
        await until(lambda: standalone.head > first + 1, "blocks built without a quorum")
        await standalone.kill_conductor()
        (tmp_path / standalone.name / "raft" / OVERRIDE_FILE).unlink()
        standalone_hashes = {number: hash_ for hash_, number in standalone.boost.numbers.items() if number >= first}
        for group in deployment.groups:
            if group is not standalone:
                group.boost.set_health(206)  # without a builder they seal the open block where the quorum was lost
        await restart_conductors(deployment)
        await until(lambda: deployment.leader, "a leader")
        await wait_until_in_sync(deployment)
        state = deployment.groups[0].conductor.component.raft.replicated_state
        assert state.sealed_block(first).block_hash != standalone_hashes[first]
        on_top = {standalone.boost.numbers[hash_]: hash_ for hash_ in standalone.boost.chain()}
        assert on_top[first] == state.sealed_block(first).block_hash


@on_virtual_clock
async def test_override_works_again_after_conductor_restart(world: World, tmp_path: Path) -> None:
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener)
        await standalone.kill_conductor()
        await standalone.start_conductor()
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        first_head = standalone.head
        await until(
            lambda: standalone.head > first_head + 2, "the chain continues from the op-node's head", wait_s_max=6
        )
        assert listener.violations == []


@on_virtual_clock
async def test_claim_by_another_leader_ends_override_immediately(world: World, tmp_path: Path) -> None:
    async with three_groups(tmp_path, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener, 2)
        control = standalone.conductor.component.control
        state_selector = standalone.conductor.component.state_selector
        control.on_raft_change(EpochClaimed(state_selector.replicated_state.epoch + 1, "sequencer-9"), False)
        assert not standalone.is_leader and not state_selector.override_active
        assert await call_once(standalone.rpc(), "conductor_leaderOverridden") is False
        assert await call_once(standalone.rpc(), "conductor_leader") is False
        await until(lambda: not standalone.is_sequencing, "the sequencer is stopped")


@on_virtual_clock
async def test_override_waits_for_the_leader_to_step_down_and_its_transfer_to_fail(
    world: World, tmp_path: Path
) -> None:
    leader, follower = await start_groups(world, tmp_path, 2)
    follower.conductor.pause()
    transfer = leader.conductor.process.spawn(leader.conductor.component.control.transfer(follower.name))
    await asyncio.sleep(0.01)
    await follower.kill_conductor()
    await asyncio.sleep(0.01)
    await call(leader, "conductor_overrideLeader", True)
    assert transfer.done() and status(leader)["role"] == "overridden"


@on_virtual_clock
async def test_override_has_no_effect_if_the_leader_does_not_step_down(world: World, tmp_path: Path) -> None:
    leader, follower = await start_groups(world, tmp_path, 2)
    await follower.stop()
    await asyncio.sleep(0.01)
    leader.conductor.pause(lambda event: not is_for_event_loop(event))
    await call(leader, "conductor_overrideLeader", True)
    assert status(leader)["role"] != "overridden"


@on_virtual_clock
async def test_override_fails_if_the_raft_thread_hangs(world: World, tmp_path: Path) -> None:
    leader, follower = await start_groups(world, tmp_path, 2)
    await leader.stop()
    await until(lambda: status(follower)["leader"] is None, "the loss is noticed")
    follower.conductor.pause(lambda event: not is_for_event_loop(event))
    with pytest.raises(RpcRejected, match="the Raft log cannot be read"):
        await call(follower, "conductor_overrideLeader", True)
