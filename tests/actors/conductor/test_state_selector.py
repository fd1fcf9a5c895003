"""Reads and proposals reach the standalone state only during an override, and Raft only past the clock's check."""

import asyncio

from flashblocks.chaos.simulation.raft_node import is_for_event_loop
from flashblocks.conductor.actions import AdoptBlocksAction
from flashblocks.conductor.proposals import append_command
from flashblocks.replicated_state.commands import Claim, RejectionReason, Rewind
from flashblocks.wire.frames import FlashblockFrame
from tests.actors.conductor.running_groups import OTHER_HASH, call, start_groups, status, subscribe
from tests.actors.websocket_proxy.upstreams import flashblock_frame
from tests.support.virtual_clock import on_virtual_clock
from tests.support.waiting import until

BLOCK = append_command(1, "a", flashblock_frame(1, 0))


def raft_status(group):
    return group.conductor.component.state_selector.raft_status()


async def rejection_of(group, command):
    proposal = group.conductor.process.spawn(group.conductor.component.state_selector.propose(command, 1.0))
    await until(proposal.done, "the proposal has an outcome")
    return proposal.result().reason


@on_virtual_clock
async def test_wrong_clock_stops_a_block_but_neither_an_override_nor_the_commit_of_its_blocks(world, tmp_path):
    leader, group = await start_groups(world, tmp_path, 2)
    group.clock_skew_s[0] += 5
    await until(lambda: raft_status(group).clock_wrong, "the wrong clock is noticed")
    assert await rejection_of(group, BLOCK) is RejectionReason.WRONG_CLOCK
    await leader.kill_conductor()
    await until(lambda: status(group)["leader"] is None, "the loss is noticed")
    await call(group, "conductor_overrideLeader", True)
    assert not raft_status(group).clock_wrong and not raft_status(group).clocks_disagree
    await call(group, "conductor_overrideLeader", False)
    assert raft_status(group).clock_wrong
    assert await rejection_of(group, BLOCK) is RejectionReason.NOT_LEADER


@on_virtual_clock
async def test_only_the_blocks_of_an_active_override_bypass_the_quorum(world, tmp_path):
    group, follower = await start_groups(world, tmp_path, 2)
    follower.conductor.pause()
    await until(lambda: not group.is_leader, "the leader steps down")
    await call(group, "conductor_overrideLeader", True)
    published = await subscribe(world, group, FlashblockFrame)
    await until(lambda: published and published[-1].number == 2, "the stream continues")
    epoch = published[-1].epoch + 1
    assert raft_status(group).epoch_min == epoch
    for command in Claim(epoch, group.name), Rewind(epoch, group.name, 0, group.boost.genesis_hash, "why"):
        assert await rejection_of(group, command) is RejectionReason.NOT_LEADER
    assert status(group)["sealed"] == 1
    await call(group, "conductor_overrideLeader", False)
    assert status(group)["sealed"] == 0
    assert await rejection_of(group, BLOCK) is RejectionReason.NOT_LEADER
    late = AdoptBlocksAction(epoch - 1, 9, OTHER_HASH)
    group.conductor.process.spawn(group.conductor.component.control.override_executor.continue_from(late))
    await call(group, "conductor_overrideLeader", True)
    assert status(group)["sealed"] == 1, "a request that outlives the override changes none of its blocks"


@on_virtual_clock
async def test_followers_status_shows_a_slow_disk(world, tmp_path):
    _, follower = await start_groups(world, tmp_path, 2)
    follower.conductor.disk.sync_s = 0.1
    await until(lambda: raft_status(follower).disk_slow, "the slow disk is noticed", wait_s_max=10)
    assert not raft_status(follower).is_raft_leader


@on_virtual_clock
async def test_followers_status_tells_its_own_stall_from_a_shared_one(world, tmp_path):
    _, follower = await start_groups(world, tmp_path, 2)
    async with asyncio.timeout(20):
        while not raft_status(follower).starved_alone:
            follower.conductor.pause(is_for_event_loop)
            await asyncio.sleep(0.3)
            follower.conductor.wake()
            await asyncio.sleep(0.01)
    assert raft_status(follower).stall_s > raft_status(follower).shared_stall_s == 0


@on_virtual_clock
async def test_leaders_status_lists_only_the_other_voters(world, tmp_path):
    leader, voter, demoted = await start_groups(world, tmp_path, 3)
    await call(leader, "conductor_demoteVoter", demoted.name, 0)
    assert [each.node for each in raft_status(leader).voters] == [voter.name]
