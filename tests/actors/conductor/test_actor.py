import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from flashblocks import story
from flashblocks.actors.component.restored_data import read_restore_rewind
from flashblocks.actors.conductor import actor as conductor_actor
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.conductor import transcript
from flashblocks.conductor.catch_up import envelope_of
from flashblocks.wire.frames import FlashblockFrame, RewindFrame
from tests.actors.group_under_test import GENESIS_HASH, Cluster, Group, StreamObserver, cluster, wait_for_leader
from tests.support.idle_clock import IdleClock
from tests.support.ports import CLOSED_PORT
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import POLL_S, until


@on_virtual_clock
async def test_leader_builds_blocks_from_flashblocks(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        group = await wait_for_leader(deployment)
        raft = group.conductor.component.raft
        await until(
            lambda: any(len(block.entries) > 3 for block in raft.replicated_state.sealed_blocks),
            "a block of flashblocks",
        )
        block = next(block for block in raft.replicated_state.sealed_blocks if len(block.entries) > 3)
        assert not block.fallback
        await until(lambda: block.block_hash in group.boost.numbers, "the sealed block is inserted")
        assert group.boost.numbers[block.block_hash] == block.number


async def test_restored_chain_begins_with_a_rewind_above_all_earlier_epochs(tmp_path: Path, monkeypatch) -> None:
    restored = {"number": 0, "hash": "0x" + GENESIS_HASH.hex(), "archives_reindex": False, "epoch": 1_800_000_000}
    (tmp_path / "chain.json").write_text(json.dumps({"restored": restored}))
    monkeypatch.setattr(
        conductor_actor, "read_restore_rewind", lambda _: read_restore_rewind(str(tmp_path / "genesis.json"))
    )
    frames = []
    (tmp_path / "cluster").mkdir()
    async with cluster(tmp_path / "cluster") as deployment:
        client = deployment.platform.frame_client(deployment.url(0), frames.append)
        await client.start()
        await until(lambda: isinstance(frames[-1] if frames else None, FlashblockFrame), "a flashblock")
        await client.close()
    assert frames[0] == RewindFrame(1_800_000_000, 0, GENESIS_HASH, 0, "restored from a backup")
    assert next(each for each in frames if isinstance(each, FlashblockFrame)).epoch > frames[0].epoch


async def test_replaying_story_yields_same_actions(tmp_path: Path) -> None:
    async with cluster(tmp_path) as deployment:
        group = deployment.groups[0]
        await until(lambda: group.head >= 2, "blocks")
        rpc = group.rpc()
        lines = await rpc.call("flashblocks_story")
        await rpc.close()
    core, steps, _ = story.read_story(lines)
    assert transcript.last_claim_time({group.name: steps}) is not None
    for step, actions in story.replay(core, steps):
        assert actions == step.actions


async def wait_until_in_sync(deployment: Cluster) -> None:
    """Wait until every op-node has advanced past the highest current head."""
    start = max(group.head for group in deployment.groups)
    await until(lambda: all(group.head >= start + 2 for group in deployment.groups), "every group follows")


async def wait_for_new_leader(deployment: Cluster, old: Group) -> Group:
    return await until(lambda: deployment.leader if deployment.leader is not old else None, "another leader")


async def wait_for_stream_progress(listener: StreamObserver) -> None:
    seen = len(listener.order)
    await until(lambda: len(listener.order) > seen + 2, "the stream continues")


async def wait_until_caught_up(group: Group) -> None:
    await until(lambda: group.conductor.component.raft.caught_up, "the restarted conductor catches up")


async def assert_nothing_lost(deployment: Cluster, listener: StreamObserver) -> None:
    seen = len(listener.order)
    await until(lambda: len(listener.order) > seen + 3, "the stream continues")
    await wait_until_in_sync(deployment)
    assert listener.violations == []
    assert listener.lost(deployment) == []


@pytest.mark.extended
async def test_planned_transfer_loses_no_flashblocks(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as deployment, StreamObserver(deployment) as listener:
        await until(lambda: len(listener.order) > 5, "flashblocks")
        for _ in range(2):
            leader = await wait_for_leader(deployment)
            async with operator_client(leader) as rpc:
                while deployment.leader is leader:  # on a busy machine the peers can be briefly unhealthy
                    with suppress(RpcRejected):
                        await rpc.call("conductor_transferLeader")
                    await asyncio.sleep(POLL_S)
            await wait_for_new_leader(deployment, leader)
            await wait_for_stream_progress(listener)
        await assert_nothing_lost(deployment, listener)


async def test_killing_leader_conductor_loses_no_flashblocks(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as deployment, StreamObserver(deployment) as listener:
        await until(lambda: len(listener.order) > 5, "flashblocks")
        for _ in range(2):
            leader = await wait_for_leader(deployment)
            await leader.kill_conductor()
            await wait_for_new_leader(deployment, leader)
            await wait_for_stream_progress(listener)
            await leader.start_conductor()
            await wait_until_caught_up(leader)
        await assert_nothing_lost(deployment, listener)


@pytest.mark.extended
async def test_chain_continues_after_all_conductors_restart(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as deployment, StreamObserver(deployment) as listener:
        await until(lambda: len(listener.order) > 15, "flashblocks")
        for group in deployment.groups:
            await group.kill_conductor()
        for group in deployment.groups:
            await group.start_conductor()
        await assert_nothing_lost(deployment, listener)


@asynccontextmanager
async def operator_client(group: Group) -> AsyncIterator[RpcClient]:
    """Open an RPC client to the group's conductor."""
    rpc = group.rpc()
    try:
        yield rpc
    finally:
        await rpc.close()


async def exercise_operator_rpc(deployment: Cluster, leader: Group, follower: Group) -> None:
    async with operator_client(leader) as at_leader, operator_client(follower) as at_follower:
        assert await at_leader.call("conductor_leader") is True
        assert await at_follower.call("conductor_leader") is False
        assert await at_follower.call("conductor_leaderWithID") == {
            "id": leader.name,
            "addr": leader.settings.raft_peers[leader.name],
            "suffrage": 0,
        }
        membership = await at_follower.call("conductor_clusterMembership")
        assert [server["id"] for server in membership["servers"]] == [group.name for group in deployment.groups]
        assert {server["suffrage"] for server in membership["servers"]} == {0}
        for method, expected in [
            ("conductor_active", True),
            ("conductor_paused", False),
            ("conductor_stopped", False),
            ("conductor_sequencerHealthy", True),
            ("conductor_leaderOverridden", False),
        ]:
            assert await at_leader.call(method) is expected, method
        assert (await at_leader.call("optimism_syncStatus"))["unsafe_l2"]["number"] > 0
        assert await at_leader.call("admin_sequencerActive") is True
        assert (await at_leader.call("eth_getBlockByNumber", "latest", False))["number"] != "0x0"
        for method, params in [("optimism_syncStatus", ()), ("eth_getBlockByNumber", ("latest", False))]:
            with pytest.raises(RpcRejected, match="refusing to proxy request to non-leader sequencer"):
                await at_follower.call(method, *params)
        with pytest.raises(RpcRejected, match="node is not the leader"):
            await at_follower.call("conductor_transferLeaderToServer", leader.name, "")
        with pytest.raises(RpcRejected, match="node is not the leader"):
            await at_follower.call("conductor_removeServer", leader.name, 0)
        await at_follower.call("conductor_overrideLeader", True)
        assert await at_follower.call("conductor_leader") is True
        assert (await at_follower.call("conductor_leaderWithID"))["id"] == "N/A (Leader overridden)"
        await at_follower.call("conductor_overrideLeader", False)
        await at_leader.call(
            "conductor_transferLeaderToServer", follower.name, follower.settings.raft_peers[follower.name]
        )
        await until(lambda: follower.is_leader and follower.is_sequencing, "the transfer target leads")


@pytest.mark.extended
async def test_operator_rpc_matches_op_conductor(idle_clock: IdleClock, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, platform=idle_clock.platform) as deployment:
        leader = await wait_for_leader(deployment)
        await wait_until_in_sync(deployment)
        follower = next(group for group in deployment.groups if group is not leader)
        await exercise_operator_rpc(deployment, leader, follower)


async def test_invalid_membership_changes_are_rejected(tmp_path: Path) -> None:
    """A single member stays the Raft leader however slow the machine is."""
    async with cluster(tmp_path) as deployment, operator_client(leader := await wait_for_leader(deployment)) as rpc:
        for name in ([], {}):
            with pytest.raises(RpcRejected, match="is not a voter"):
                await rpc.call("conductor_transferLeaderToServer", name, "")
            await rpc.call("conductor_removeServer", name, 0)  # removing a non-member succeeds
            await rpc.call("conductor_demoteVoter", name, 0)
        for method, port in (("Voter", 99999), ("Voter", CLOSED_PORT), ("Nonvoter", CLOSED_PORT)):
            with pytest.raises(RpcRejected, match="failed to dial server"):
                await rpc.call(f"conductor_addServerAs{method}", "sequencer-9", f"127.0.0.1:{port}", 0)
        (own,) = (await rpc.call("conductor_clusterMembership"))["servers"]
        await rpc.call("conductor_addServerAsNonvoter", own["id"], own["addr"], 0)  # a voter stays a voter
        assert await rpc.call("conductor_clusterMembership") == {"servers": [{**own, "suffrage": 0}], "version": 1}
        with pytest.raises(RpcRejected, match="transfer leadership first"):
            await rpc.call("conductor_demoteVoter", leader.name, 0)
        with pytest.raises(RpcRejected, match="transfer leadership first"):
            await rpc.call("conductor_removeServer", leader.name, 0)
        with pytest.raises(RpcRejected, match="configuration changed since"):
            await rpc.call("conductor_removeServer", "sequencer-9", 7)


@on_virtual_clock
async def test_paused_conductor_transfers_leadership_it_receives(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment, StreamObserver(deployment) as listener:
        leader = await wait_for_leader(deployment)
        await wait_until_in_sync(deployment)
        paused = next(group for group in deployment.groups if group is not leader)
        async with operator_client(leader) as at_leader, operator_client(paused) as at_paused:
            await at_paused.call("conductor_pause")
            await at_leader.call("conductor_transferLeaderToServer", paused.name, "")
            await until(lambda: deployment.leader not in (None, paused), "an unpaused conductor leads")
            await assert_nothing_lost(deployment, listener)
            await at_paused.call("conductor_resume")


@on_virtual_clock
async def test_no_transfer_while_all_peers_are_paused_and_resumed_peer_takes_over(world: World, tmp_path: Path) -> None:
    async with (
        cluster(tmp_path, 3, world=world) as deployment,
        StreamObserver(deployment) as listener,
        AsyncExitStack() as stack,
    ):
        rpcs = {each.name: await stack.enter_async_context(operator_client(each)) for each in deployment.groups}
        leader = await wait_for_leader(deployment)
        await wait_until_in_sync(deployment)
        others = [group for group in deployment.groups if group is not leader]
        for group in others:
            await rpcs[group.name].call("conductor_pause")
        core = leader.conductor.component.control.core
        await until(lambda: core.transfers.no_eligible_target, "the leader sees its peers as paused")
        with pytest.raises(RpcRejected, match="all other members are paused or unhealthy"):
            await rpcs[leader.name].call("conductor_transferLeader")
        await wait_for_stream_progress(listener)
        await leader.kill_conductor()
        await until(lambda: any(group.is_leader for group in others), "a paused conductor is elected")
        waiting = next(group for group in others if not group.is_leader)
        await rpcs[waiting.name].call("conductor_resume")
        await until(lambda: deployment.leader is waiting, "the resumed conductor leads")
        await leader.start_conductor()
        await assert_nothing_lost(deployment, listener)


@on_virtual_clock
async def test_paused_leader_transfers_only_to_an_active_peer_and_stops_sequencing(
    world: World, tmp_path: Path
) -> None:
    async with (
        cluster(tmp_path, 3, world=world) as deployment,
        StreamObserver(deployment) as listener,
        AsyncExitStack() as stack,
    ):
        rpcs = {each.name: await stack.enter_async_context(operator_client(each)) for each in deployment.groups}
        leader = await wait_for_leader(deployment)
        await wait_until_in_sync(deployment)
        for rpc in rpcs.values():
            await rpc.call("conductor_pause")
        with pytest.raises(RpcRejected, match="all other members are paused or unhealthy"):
            await rpcs[leader.name].call("conductor_transferLeader")
        await wait_for_stream_progress(listener)
        successor = next(group for group in deployment.groups if group is not leader)
        await rpcs[successor.name].call("conductor_resume")
        await rpcs[leader.name].call("conductor_transferLeader")
        assert not leader.is_sequencing
        await until(lambda: deployment.leader is successor, "the resumed conductor leads")
        await assert_nothing_lost(deployment, listener)


@on_virtual_clock
async def test_paused_conductor_does_not_restart_sequencer(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        group = await wait_for_leader(deployment)
        rpc = group.rpc()
        op_node = group.op_node_rpc()
        await rpc.call("conductor_pause")
        await op_node.call("admin_stopSequencer")
        assert await rpc.call("conductor_active") is False
        stopped_at = group.head
        await until(
            lambda: not group.conductor.component.control.core.control.active,
            "the conductor sees the sequencer stopped",
        )
        assert not group.is_sequencing
        await rpc.call("conductor_resume")
        await until(lambda: group.head > stopped_at, "the chain continues after resume")
        await rpc.close()
        await op_node.close()


@on_virtual_clock
async def test_payload_differing_from_open_block_is_rejected_as_prefix_mismatch(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        group = await wait_for_leader(deployment)
        conductor = group.conductor.component
        await until(lambda: conductor.raft.replicated_state.open_block is not None, "an open block")
        build = group.boost.builds[conductor.raft.replicated_state.open_block.payload_id]
        rpc = group.rpc()
        with pytest.raises(RpcRejected, match=r"^prefix mismatch"):
            await rpc.call("conductor_commitUnsafePayload", build.fallback().to_json())
        await rpc.close()
        await until(lambda: group.head >= build.number, "the block is still sealed")


@on_virtual_clock
async def test_conductors_with_empty_logs_take_over_an_existing_chain(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        leader = await wait_for_leader(deployment)
        await until(lambda: leader.head >= 3, "three blocks")
        for group in deployment.groups:
            await group.rpc().call("conductor_pause")
        head_hash = await leader.op_node_rpc().call("admin_stopSequencer")
        number = leader.head
        await until(lambda: all(group.head == number for group in deployment.groups), "every group has the last block")
        deployment.start_block = f"0{number}:{head_hash[2:]}"  # as it may be pasted
        for group in deployment.groups:
            await group.kill_conductor()
            shutil.rmtree(tmp_path / group.name)
        for group in deployment.groups:
            await group.start_conductor()
        await until(lambda: all(group.head >= number + 2 for group in deployment.groups), "the chain goes on")


@on_virtual_clock
async def test_subscriber_can_resume_from_position(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        group = await wait_for_leader(deployment)
        await until(lambda: group.head >= 3, "blocks")
        frames = []
        client = world.platform.frame_client(deployment.url(group.index), frames.append, start=lambda: (2, 1))
        await client.start()
        await until(lambda: len(frames) > 15, "frames")
        await client.close()
        keys = [frame.key for frame in frames if isinstance(frame, FlashblockFrame)]
        assert keys[0] == (2, 1)
        assert keys == sorted(set(keys))


@on_virtual_clock
async def test_invalid_payload_is_never_sealed(world: World, tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, world=world) as deployment:
        group = await wait_for_leader(deployment)
        for each in deployment.groups:
            each.boost.set_health(206)  # without flashblocks, blocks are sealed with their full payload
        await until(lambda: group.head >= 2, "blocks")
        state = group.conductor.component.raft.replicated_state
        client = group.rpc()
        forged = envelope_of(state.sealed_block(state.head_number)).to_json()
        payload = {
            name: "0x" + "00" * ((len(value) - 2) // 2) if isinstance(value, str) else []
            for name, value in forged["executionPayload"].items()
        }
        payload |= dict.fromkeys(("gasLimit", "gasUsed", "timestamp", "baseFeePerGas"), "0x0")
        payload |= {"blockHash": "0x" + "ee" * 32, "blobGasUsed": "0x0", "excessBlobGas": "0x0", "extraData": "0x"}
        while True:
            state = group.conductor.component.raft.replicated_state
            payload |= {"blockNumber": hex(state.head_number + 1), "parentHash": "0x" + state.head_hash.hex()}
            with pytest.raises(RpcRejected) as rejected:
                await client.call("conductor_commitUnsafePayload", forged | {"executionPayload": payload})
            if "payload validation failed" in str(rejected.value):
                break  # the request arrived before the op-node's next block
        sealed = group.head
        await until(lambda: group.head >= sealed + 2, "the chain continues")
        await client.close()
