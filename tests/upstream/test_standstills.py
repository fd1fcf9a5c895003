"""The chain recovers from what stops upstream's programs, or `problems` names a cure that works."""

import asyncio
from functools import partial

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation import upstream_op_node
from flashblocks.replicated_state import state_machine
from flashblocks.wire.hexadecimal import quantity, to_int
from tests.upstream.double_stack import pass_on
from tests.upstream.operations import assert_recovers, lose_power, wait_for_blocks, wait_for_problem
from tests.upstream.runner import DOUBLES, REAL, on_stacks
from tests.upstream.stack import BLOCK_TIME_S, SPARE_ACCOUNT, VERIFIER, transfer

pytestmark = pytest.mark.extended


async def restart(stack, *names):
    for name in names:
        await stack.kill(name)
    for name in names:
        await stack.start(name)


async def lose_power_beyond_the_common_blocks(stack, monkeypatch):
    monkeypatch.setattr(state_machine, "RECENT_BLOCKS", 2)
    monkeypatch.setattr(state_machine, "OLDER_BYTES_MAX", 0)
    await stack.wait_for_head(await stack.start_conductors(), 5)
    await lose_power(stack)


@on_stacks(DOUBLES, client="op-reth", groups="a")
async def test_blocks_that_every_client_lost_are_recovered(stack, monkeypatch):
    await lose_power_beyond_the_common_blocks(stack, monkeypatch)
    await assert_recovers(stack)
    assert not stack.rewinds


@on_stacks(REAL, client="op-reth", groups="ab", blocks_in_memory=48)
async def test_large_blocks_that_every_client_lost_at_a_persistence_threshold_of_50_are_recovered(stack):
    first = (await stack.head(await stack.start_conductors()))["number"] + 1
    for nonce in range(40):
        for group in stack.groups:
            await stack.call(f"{group}/builder", "eth_sendRawTransaction", transfer(SPARE_ACCOUNT, nonce, 66_000))
        await stack.wait_for_head("a", first + nonce)
    number = await stack.wait_for_open_block(await stack.leader())
    blocks = [await stack.block("a", each) for each in range(number - 40, number - 1)]
    assert sum(to_int(each["size"]) for each in blocks) > state_machine.OLDER_BYTES_MAX
    assert max(await lose_power(stack)) < number - 40
    await assert_recovers(stack)
    assert not stack.rewinds


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_blocks_that_exist_nowhere_can_be_discarded(stack, monkeypatch):
    monkeypatch.setattr(state_machine, "RECOVERABLE_BLOCKS", 3)
    await lose_power_beyond_the_common_blocks(stack, monkeypatch)
    advice = await wait_for_problem(stack, "a", r"rewind the chain to block (\d+)", 20)
    await stack.call("a/conductor", "conductor_rewind", quantity(int(advice[1])), None, "test")
    await assert_recovers(stack)


async def let_the_next_insertion_time_out(stack, group):
    """Hang the group's client for longer than rollup-boost waits, once the op-node has submitted its next block."""
    client = f"{group}/client"

    async def intercept(owner, method, params, send):
        response = await send()
        if owner == group and method.startswith("engine_newPayload"):
            stack.hang(client)
            validated.set()
        return response

    validated = asyncio.Event()
    stack.intercept = intercept
    await validated.wait()
    stack.intercept = pass_on
    await asyncio.sleep(1.1)
    stack.wake(client)


@on_stacks(DOUBLES, groups="a")
async def test_sequencer_goes_on_after_it_was_pushed_the_block_that_it_failed_to_insert(stack):
    await stack.start_conductors()
    began = stack.now()
    await let_the_next_insertion_time_out(stack, "a")
    await assert_recovers(stack)
    assert stack.longest_gap_s(began) < 4 and not stack.rewinds


@on_stacks(DOUBLES, groups="ab")
async def test_sequencer_that_failed_to_insert_its_block_goes_on_when_leadership_returns(stack):
    leader = await stack.start_conductors()
    (follower,) = set(stack.groups) - {leader}
    await stack.kill(f"{follower}/op-node")
    began = stack.now()
    timeout = asyncio.create_task(let_the_next_insertion_time_out(stack, leader))
    await stack.until(partial(has_no_open_block, stack, leader), "the block is committed")
    await stack.call(f"{leader}/conductor", "conductor_transferLeaderToServer", follower, "")
    await timeout
    assert await stack.wait_until_steady([leader]) == leader
    assert stack.longest_gap_s(began) < 5
    await stack.start(f"{follower}/op-node")
    await assert_recovers(stack)


async def has_no_open_block(stack, group):
    return (await stack.status(group))["index"] is None


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_restart_of_the_sequencer_does_not_undo_a_stop_after_a_pause(stack):
    async def delay_stop(owner, method, params, send):
        if method == "admin_stopSequencer":
            is_restarting.set()
            await asyncio.sleep(0.3)
        return await send()

    is_restarting = asyncio.Event()
    await stack.start_conductors()
    await let_the_next_insertion_time_out(stack, "a")
    stack.intercept = delay_stop
    await asyncio.wait_for(is_restarting.wait(), 5)
    await stack.call("a/conductor", "conductor_pause")
    await stack.call("a/op-node", "admin_stopSequencer")
    await asyncio.sleep(1)
    assert not await stack.call("a/op-node", "admin_sequencerActive")


@pytest.mark.parametrize(("import_s", "blocks_min"), [(0.02, 12), (0.7, 7)])
@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_blocks_go_on_while_every_build_waits_for_a_hung_builder(stack, monkeypatch, import_s, blocks_min):
    await stack.start_conductors()
    first = (await stack.head("a"))["number"]
    monkeypatch.setattr(upstream_op_node, "IMPORT_S", import_s)
    stack.hang("a/builder")
    await asyncio.sleep(15 * BLOCK_TIME_S)
    assert (await stack.head("a"))["number"] - first >= blocks_min


@on_stacks(DOUBLES, client="op-reth", groups="a", safe_lag_max=4)
async def test_sequencer_stays_stalled_at_its_max_safe_lag_until_a_block_is_safe(stack):
    await stack.start("a/conductor")
    await stack.wait_for_head("a", 4)
    await asyncio.sleep(4 * BLOCK_TIME_S)
    assert (await stack.head("a"))["number"] == 4
    stack.send_to_l1(await stack.payload("a", 1))
    await stack.wait_for_head("a", 5)


@on_stacks(client="op-reth", groups="ab", follows_source=True)
async def test_op_node_that_ignores_the_reset_of_a_rewind_is_named_until_it_restarts(stack):
    leader = await stack.start_conductors()
    await stack.wait_for_head(leader, 3)
    await stack.call(f"{leader}/conductor", "conductor_rewind", "0x1", None, "test")
    for group in stack.groups:
        await wait_for_problem(stack, group, "--l2.follow.source.*restart op-node")
    for _ in range(20):  # the conductor repeats the reset meanwhile
        await asyncio.sleep(1)
        await wait_for_problem(stack, leader, "restart op-node", 0.01)
    # An op-node does not start until its source responds.
    await restart(stack, f"{VERIFIER}/client", *(f"{each}/op-node" for each in (VERIFIER, *stack.groups)))
    await assert_recovers(stack)


@on_stacks(REAL, client="op-reth", groups="ab", follows_source=True, blocks_in_memory=4)
async def test_follower_whose_client_downloads_its_lost_blocks_needs_no_reset(stack):
    (follower,) = set(stack.groups) - {await stack.start_conductors()}
    await restart(stack, f"{follower}/client")
    await assert_recovers(stack)


@on_stacks(client="op-reth", groups="ab", follows_source=True, blocks_in_memory=4, has_reth_peers=False)
async def test_follower_that_ignores_the_reset_after_its_client_lost_blocks_is_named(stack):
    (follower,) = set(stack.groups) - {await stack.start_conductors()}
    await restart(stack, f"{follower}/client")
    await wait_for_problem(stack, follower, "restart op-node", 15)
    await restart(stack, f"{follower}/op-node")
    await assert_recovers(stack)


@on_stacks(client="op-reth", groups="ab", follows_source=True)
async def test_follower_that_ignores_the_reset_after_an_l1_reorg_is_named(stack):
    (follower,) = set(stack.groups) - {await stack.start_conductors()}
    await wait_for_blocks(stack, 9)
    await stack.reorganise_l1(7)
    await wait_for_problem(stack, follower, "restart op-node", 20)
    await restart(stack, f"{follower}/op-node")
    await assert_recovers(stack)


@pytest.mark.parametrize("is_overridden", [False, True])
@on_stacks(client="op-reth", groups="ab")
async def test_force_active_sequencer_works_when_it_is_repeated(stack, is_overridden):
    """op-conductor-ops stops the sequencer, waits a second, and starts one on the hash that the stop returned."""
    target = leader = await stack.start_conductors()
    for group in stack.groups:
        await stack.call(f"{group}/conductor", "conductor_pause")
    if is_overridden:
        (target,) = set(stack.groups) - {leader}
        await stack.call(f"{target}/conductor", "conductor_overrideLeader", True)
        await stack.call(f"{target}/op-node", "admin_overrideLeader")
    await stack.wait_for_open_block(leader)
    stopped_at = await stack.call(f"{leader}/op-node", "admin_stopSequencer")
    await asyncio.sleep(1)
    with pytest.raises(RpcRejected, match="block hash does not match"):
        await stack.call(f"{target}/op-node", "admin_startSequencer", stopped_at)
    advice = await wait_for_problem(stack, leader, r"repeat force-active-sequencer.*(0x\w+)", 1)
    await stack.call(f"{target}/op-node", "admin_startSequencer", advice[1])
    await stack.assert_nothing_lost()
    await asyncio.sleep(1)  # until the conductor has polled its op-node
    assert not (await stack.status(leader))["problems"]
