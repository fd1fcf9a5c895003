"""`conductor_rewind` refuses an unsafe request, and subscribers hear nothing of it."""

import asyncio

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import OLDEST_STATE_METHOD
from flashblocks.conductor.proposals import NOT_LEADER
from flashblocks.wire.frames import RewindFrame
from tests.actors.conductor.running_groups import (
    call,
    imitate_upstream_op_node,
    report_safe_head,
    rewind,
    start_groups,
    subscribe,
)
from tests.support.stubs import responding
from tests.support.virtual_clock import on_virtual_clock


@on_virtual_clock
async def test_rewind_needs_a_leader_a_reason_and_a_target_that_keeps_the_derived_blocks(world, tmp_path):
    leader, follower = await start_groups(world, tmp_path, 2, blocks=1)
    rewinds = await subscribe(world, leader, RewindFrame)
    derived = leader.boost.head
    imitate_upstream_op_node(leader)
    report_safe_head(leader, 1, derived)
    await asyncio.sleep(0.5)
    for group, number, reason, error in (
        (leader, 0, "why", "from L1 again"),
        (leader, 1, "", "non-empty"),
        (follower, 9, "why", NOT_LEADER),
    ):
        with pytest.raises(RpcRejected, match=error):
            await call(group, "conductor_rewind", hex(number), None, reason)
    epoch = int(await rewind(leader, 1), 16)
    await asyncio.sleep(0.01)
    assert rewinds == [RewindFrame(epoch, 1, derived, 1, "why", highest_head=1)]


@on_virtual_clock
async def test_follower_checks_a_rewind_unless_its_log_lacks_the_target(world, tmp_path):
    _, follower = await start_groups(world, tmp_path, 2, blocks=1)
    follower.boost.server.methods[OLDEST_STATE_METHOD] = responding("0x1")
    with pytest.raises(RpcRejected, match="too few execution clients"):
        await call(follower, "conductor_checkRewind", "0x0", None)
    imitate_upstream_op_node(follower)
    report_safe_head(follower, 1, follower.boost.head)
    await asyncio.sleep(0.5)
    await call(follower, "conductor_checkRewind", "0x1", None)
    for number, error in (0, "from L1 again"), (2, NOT_LEADER):
        with pytest.raises(RpcRejected, match=error):
            await call(follower, "conductor_checkRewind", hex(number), None)


@on_virtual_clock
async def test_caller_gets_the_error_of_a_rewind_that_was_not_committed(world, tmp_path):
    leader, follower = await start_groups(world, tmp_path, 2)
    follower.conductor.pause()
    with pytest.raises(RpcRejected, match="leadership lost"):
        await rewind(leader, 0)
