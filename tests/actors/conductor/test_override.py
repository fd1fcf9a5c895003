"""Tests of `conductor_overrideLeader`: the stream continues without a quorum, which later commits it."""

from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest

from flashblocks.actors.conductor.override import OverrideExecutor
from flashblocks.conductor.actions import OverrideTransition, SelectStateAction
from flashblocks.conductor.events import OverrideEndedEvent, OverrideStartedEvent
from flashblocks.replicated_state.commands import EpochClaimed
from tests.actors.group_under_test import Cluster, Group, StreamObserver, cluster
from tests.conductor.chain_builder import NODE, ChainBuilder
from tests.idle_clock import IdleClock
from tests.virtual_clock import World, on_virtual_clock
from tests.waiting import until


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
        lambda: raft.replicated_state.open_block is not None and raft.replicated_state.open_block.last_index >= 3,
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


async def wait_for_stream_progress(listener: StreamObserver, frames: int = 25) -> None:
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
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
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
        await wait_for_stream_progress(listener, 5)
        await assert_converged(deployment, listener)


@on_virtual_clock
async def test_upstream_manual_recovery_runbook_works(world: World, tmp_path: Path) -> None:
    """Follow the runbook: pause, both overrides, admin_startSequencer; then the reverse, with a new op-node."""
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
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
    async with cluster(tmp_path, 3, platform=idle_clock.platform) as deployment, StreamObserver(deployment) as listener:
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
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
        leader = await until(lambda: deployment.leader, "a leader")
        await wait_until_in_sync(deployment)
        follower = next(group for group in deployment.groups if group is not leader)
        for group in (leader, follower):
            await call_once(group.rpc(), "conductor_overrideLeader", True)
            assert await call_once(group.rpc(), "conductor_leaderOverridden") is True
            assert not group.conductor.component.state_selector.override_active
        await wait_for_stream_progress(listener, 12)
        assert not follower.is_sequencing
        for group in (leader, follower):
            await call_once(group.rpc(), "conductor_overrideLeader", False)
        await assert_converged(deployment, listener)


@on_virtual_clock
async def test_standalone_blocks_that_quorum_cannot_adopt_are_replaced(world: World, tmp_path: Path) -> None:
    """The standalone conductor dies with its state, leaving its execution client on a chain of its own."""
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        first = standalone.conductor.component.raft.replicated_state.head_number + 1
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener)
        await until(lambda: standalone.head > first + 1, "blocks built without a quorum")
        await standalone.kill_conductor()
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
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener)
        await standalone.kill_conductor()
        await standalone.start_conductor()
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        first_head = standalone.head
        await until(lambda: standalone.head > first_head + 2, "the chain continues from the op-node's head")
        assert listener.violations == []


@on_virtual_clock
async def test_claim_by_another_leader_ends_override_immediately(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
        standalone = await lose_quorum(deployment)
        await call_once(standalone.rpc(), "conductor_overrideLeader", True)
        await wait_for_stream_progress(listener, 5)
        control = standalone.conductor.component.control
        state_selector = standalone.conductor.component.state_selector
        control.on_raft_change(EpochClaimed(state_selector.replicated_state.epoch + 1, "sequencer-9"), False)
        assert not standalone.is_leader and not state_selector.override_active
        assert await call_once(standalone.rpc(), "conductor_leaderOverridden") is False
        assert await call_once(standalone.rpc(), "conductor_leader") is False
        await until(lambda: not standalone.is_sequencing, "the sequencer is stopped")


@pytest.mark.parametrize(
    ("was_active", "transition", "reported", "keeps_state"),
    [
        (False, OverrideTransition.STARTED, [OverrideStartedEvent()], True),
        (True, OverrideTransition.SUSPENDED, [OverrideEndedEvent(True)], True),
        (True, OverrideTransition.REJOINED, [OverrideEndedEvent(False)], False),
        (True, OverrideTransition.OUTVOTED, [OverrideEndedEvent(False)], False),
        (False, OverrideTransition.OUTVOTED, [], False),
    ],
)
def test_step_is_reported_before_its_change_and_a_quorum_ends_the_standalone_state(
    was_active, transition, reported, keeps_state
) -> None:
    steps = Mock()
    standalone = Mock(state=ChainBuilder().state_machine.state, base_number=0)
    selector = Mock(standalone=standalone, override_active=was_active, notify=steps.notify)
    change = EpochClaimed(2, NODE)
    OverrideExecutor(selector, steps.dispatch, Mock(), Mock()).select_state(SelectStateAction(transition, change))
    assert steps.mock_calls == [*map(mock.call.dispatch, reported), mock.call.notify(change, False)]
    assert selector.override_active is (transition is OverrideTransition.STARTED)
    assert selector.standalone is (standalone if keeps_state else None)
