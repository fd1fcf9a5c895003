"""The op-nodes derive another branch from L1 while a conductor makes Engine API calls of its own."""

import asyncio
from contextlib import suppress

import pytest

from flashblocks.actors.conductor.op_node_repair import sibling_attributes
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineRejected
from flashblocks.chaos.simulation.upstream_client import DELETION_S, FORKCHOICE, NEW_PAYLOAD, REMOVAL_S, forkchoice
from flashblocks.conductor.reorgs import FORCED_REORG_REASON
from flashblocks.wire.engine import INVALID_PAYLOAD_ATTRIBUTES
from flashblocks.wire.hexadecimal import data, quantity, to_bytes
from tests.upstream.double_stack import pass_on
from tests.upstream.operations import assert_recovers, wait_for_blocks, wait_for_problem
from tests.upstream.runner import DOUBLES, on_stacks
from tests.upstream.stack import BLOCK_TIME_S, L1_BLOCK_TIME_S

WITHOUT_DEBUG = ("eth", "miner")
FOLLOWS_REORGS = {"reorg_recovery_enabled": True}


async def rewind(stack, count):
    """Discard the newest blocks, and return them."""
    leader = await stack.leader()
    head = (await stack.head(leader))["number"]
    discarded = [await stack.payload(leader, number) for number in range(head - count + 1, head + 1)]
    await stack.set_recover_mode(True)  # so that other blocks take their place
    await stack.call(f"{leader}/conductor", "conductor_rewind", quantity(head - count), None, "test")
    return discarded


async def start_chain(stack):
    await stack.start_conductors()
    await wait_for_blocks(stack, 1)
    await stack.wait_for_open_block(await stack.leader())


async def replace_blocks(stack, count):
    """Start a chain, replace its newest blocks with a longer branch, and return them."""
    await start_chain(stack)
    discarded = await rewind(stack, count)
    await stack.wait_until_steady()
    await stack.set_recover_mode(False)
    await wait_for_blocks(stack, 1)
    return discarded


async def derive(stack, group, blocks):
    """Put blocks on L1, and wait until the group's op-node has derived them."""

    async def is_derived():
        status = await stack.call(f"{group}/op-node", "optimism_syncStatus")
        return status["safe_l2"]["hash"] == data(blocks[-1].payload.block_hash)

    for block in blocks:
        stack.send_to_l1(block)
    await stack.until(is_derived, "the op-node has derived the blocks")


def derive_before(stack, blocks, is_awaited):
    """Delay the first call that `is_awaited` until its group has derived the blocks.

    Returns:
        An event that is set once that call has ended.
    """
    has_ended = asyncio.Event()
    delayed = []

    async def intercept(group, method, params, send):
        if delayed or not is_awaited(method, params):
            return await send()
        delayed.append(group)

        async def deliver():
            try:
                await derive(stack, group, blocks)
                return await send()
            finally:
                has_ended.set()

        return await asyncio.shield(deliver())  # the conductor cannot take back a request that is on its way

    stack.intercept = intercept
    return has_ended


def starts_a_build(method, params):
    return method == FORKCHOICE and params[1] is not None


async def derive_as_a_new_leader_finishes_the_open_block(stack, count):
    blocks = await replace_blocks(stack, count)
    leader = await stack.leader()
    await stack.wait_for_open_block(leader)
    has_ended = derive_before(stack, blocks, starts_a_build)
    await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    await has_ended.wait()
    return blocks


async def assert_adopted(stack, blocks):
    await stack.set_recover_mode(False)
    await stack.wait_until_steady()
    for group in stack.groups:
        for block in blocks:
            assert (await stack.block(group, block.payload.block_number))["hash"] == data(block.payload.block_hash)
        assert not (await stack.status(group))["problems"]
    rewinds = [(each.number, each.reason) for each in stack.rewinds.values()]
    assert set(rewinds[1:]) == {(blocks[0].payload.block_number - 1, FORCED_REORG_REASON)}
    await stack.assert_nothing_lost()


async def assert_clients_are_with_their_op_nodes(stack):
    for group in stack.groups:
        assert (await stack.block(group, "latest"))["hash"] == (await stack.head(group))["hash"]


@pytest.mark.parametrize(
    "count", [pytest.param(1, marks=pytest.mark.release), pytest.param(2, marks=pytest.mark.extended)]
)
@on_stacks(DOUBLES, conductor=FOLLOWS_REORGS)
async def test_blocks_derived_as_a_new_leader_finishes_the_open_block_are_adopted(stack, count):
    await assert_adopted(stack, await derive_as_a_new_leader_finishes_the_open_block(stack, count))


@pytest.mark.release
@on_stacks(DOUBLES)
async def test_client_returns_to_the_derived_block_without_reorg_recovery(stack):
    await derive_as_a_new_leader_finishes_the_open_block(stack, 1)
    await wait_for_problem(stack, await stack.leader(), "--reorg-recovery-enabled", 20)
    await assert_clients_are_with_their_op_nodes(stack)


@pytest.mark.release
@on_stacks(DOUBLES, client="op-geth", groups="a", conductor=FOLLOWS_REORGS)
async def test_op_nodes_blocks_are_adopted_while_its_client_is_on_another_branch(stack):
    async def lose_forkchoice_updates(group, method, params, send):
        if method == FORKCHOICE:
            raise RpcNoResponse("lost")
        return await send()

    blocks = await replace_blocks(stack, 2)
    committed = await stack.payload("a", (await stack.head("a"))["number"])
    await stack.call("a/conductor", "conductor_pause")
    await stack.call("a/op-node", "admin_stopSequencer")
    await stack.kill("a/conductor")
    await derive(stack, "a", blocks)
    await EngineClient(stack.client("a/rollup-boost")).set_head(forkchoice(committed.payload.block_hash))
    stack.intercept = lose_forkchoice_updates
    await stack.start("a/conductor")
    await stack.call("a/conductor", "conductor_resume")
    await assert_adopted(stack, blocks)


@pytest.mark.extended
@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_op_geth_survives_a_forkchoice_update_that_coincides_with_a_rewind(stack):
    async def repeat_the_op_nodes_update():
        await asyncio.sleep(DELETION_S / 2)
        with suppress(EngineRejected):
            await EngineClient(stack.client("a/rollup-boost")).set_head(forkchoice(to_bytes(head["hash"])))

    async def intercept(group, method, params, send):
        if method == "debug_setHead" or starts_a_build(method, params):
            stack.run_in_background(repeat_the_op_nodes_update())
        return await send()

    await start_chain(stack)
    head = await stack.head("a")
    stack.intercept = intercept
    await rewind(stack, 1)
    await stack.set_recover_mode(False)
    await wait_for_blocks(stack, 2)
    await assert_recovers(stack)


@pytest.mark.extended
@on_stacks(DOUBLES, groups="a")
async def test_rewind_is_not_delayed_if_the_op_node_moves_its_client_back_from_the_sibling(stack):
    async def intercept(group, method, params, send):
        latest = await stack.block("a", "latest")
        if method == FORKCHOICE and latest["hash"] not in (head["hash"], head["parentHash"]):
            stack.intercept = pass_on
            await asyncio.sleep(2 * REMOVAL_S)
            await EngineClient(stack.client("a/rollup-boost")).set_head(forkchoice(to_bytes(head["hash"])))
        return await send()

    await start_chain(stack)
    head, began = await stack.block("a", "latest"), stack.now()
    stack.intercept = intercept
    await rewind(stack, 1)
    await stack.set_recover_mode(False)
    await assert_recovers(stack)
    assert stack.intercept is pass_on and stack.longest_gap_s(began) < L1_BLOCK_TIME_S + 2 * BLOCK_TIME_S


async def derive_during_a_rewind(stack, is_awaited):
    await start_chain(stack)
    leader = await stack.leader()
    blocks = [await stack.payload(leader, (await stack.head(leader))["number"])]
    has_ended = derive_before(stack, blocks, is_awaited)
    await rewind(stack, 1)
    await has_ended.wait()
    return blocks


@pytest.mark.release
@on_stacks(DOUBLES, groups="a")
async def test_client_is_not_rewound_again_once_the_discarded_block_is_derived(stack):
    await derive_during_a_rewind(stack, starts_a_build)
    await asyncio.sleep(2 * L1_BLOCK_TIME_S)
    for _ in range(10):
        await assert_clients_are_with_their_op_nodes(stack)
        await asyncio.sleep(0.13)


@pytest.mark.release
@on_stacks(DOUBLES, client="op-geth", groups="a", conductor=FOLLOWS_REORGS)
async def test_derived_block_that_op_geth_has_deleted_is_adopted_after_a_restart_of_the_conductor(stack):
    async def is_lowered():
        return (await stack.block("a", "latest"))["hash"] == data(blocks[0].payload.parent_hash)

    await start_chain(stack)
    blocks = [await stack.payload("a", (await stack.head("a"))["number"])]

    async def die_before_the_reset(group, method, params, send):
        if starts_a_build(method, params) and not stack.resets_requested("a"):  # so that only debug_setHead is left
            raise RpcRejected(INVALID_PAYLOAD_ATTRIBUTES, "missing trie node")
        if method != "debug_setHead":
            return await send()
        await derive(stack, group, blocks)
        await send()
        await asyncio.Event().wait()

    stack.intercept = die_before_the_reset
    await rewind(stack, 1)
    await stack.until(is_lowered, "the client has deleted the derived block")
    await stack.kill("a/conductor")
    await stack.start("a/conductor")
    await assert_adopted(stack, blocks)


@pytest.mark.release
@on_stacks(DOUBLES, client="op-geth", groups="a", client_apis=WITHOUT_DEBUG)
async def test_rewind_below_the_safe_block_finalizes_nothing(stack):
    await derive_during_a_rewind(stack, lambda method, params: method == NEW_PAYLOAD)
    await asyncio.sleep(2 * L1_BLOCK_TIME_S)
    status = await stack.call("a/op-node", "optimism_syncStatus")
    assert (stack.resets_requested("a"), status["finalized_l2"]["number"]) == (1, 0)


@pytest.mark.extended
@on_stacks(DOUBLES, client="op-geth", groups="a", client_apis=WITHOUT_DEBUG, conductor=FOLLOWS_REORGS)
async def test_leader_that_cannot_adopt_says_so(stack):
    (block,) = blocks = await replace_blocks(stack, 1)
    await derive(stack, "a", blocks)
    await wait_for_problem(stack, "a", f"cannot adopt op-node's blocks up to {block.payload.block_number}: .*debug")


@pytest.mark.release
@on_stacks(DOUBLES, client="op-geth")
async def test_op_node_on_an_unsafe_branch_follows_a_client_that_was_moved_to_the_committed_chain(stack):
    leader = await stack.start_conductors()
    away = next(each for each in stack.groups if each != leader)
    await stack.wait_for_open_block(leader)
    await stack.kill(f"{away}/conductor")
    await stack.kill(f"{away}/op-node")
    committed = await stack.payload(away, (await stack.head(leader))["number"])
    engine = EngineClient(stack.client(f"{away}/rollup-boost"))
    payload_id = await engine.start_build(forkchoice(committed.payload.parent_hash), sibling_attributes(committed))
    await engine.new_payload(sibling := await engine.get_payload(payload_id))
    await engine.set_head(forkchoice(sibling.payload.block_hash))
    await stack.start(f"{away}/op-node")
    await stack.wait_for_head(away, sibling.payload.block_number)
    await engine.set_head(forkchoice(committed.payload.block_hash))  # as when its conductor finishes an open block
    await stack.start(f"{away}/conductor")
    await stack.wait_for_head(away, committed.payload.block_number + 1)
