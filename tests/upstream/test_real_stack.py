"""Longer runs that need the real programs, with op-batcher and deposits."""

import statistics

import pytest

from flashblocks.conductor.reorgs import ORPHANED_ORIGIN_REASON
from flashblocks.wire.hexadecimal import to_int
from tests.upstream.operations import bootstrap_op_conductor, kill_leaders, lose_power, stop_the_chain, wait_for_blocks
from tests.upstream.runner import REAL, on_stacks
from tests.upstream.stack import VERIFIER

KILLS = REWINDS = 10


async def assert_chain_is_whole(stack):
    """Assert that nothing was lost, and that the verifier derives the chain so far, with every deposit, from L1."""
    await stack.assert_nothing_lost()

    async def head_after_a_deposit():
        number = (await stack.head(VERIFIER))["number"]
        _, on_l1 = await stack.count_deposits(number)
        return on_l1 and number

    number = await stack.until(head_after_a_deposit, "a deposit has reached the head's L1 origin")

    async def is_safe():
        return to_int((await stack.block(VERIFIER, "safe"))["number"]) >= number

    await stack.until(is_safe, f"block {number} is safe")
    on_l2, on_l1 = await stack.count_deposits(number)
    print(f"block {number} is safe, with {on_l2} deposits")
    assert on_l2 == on_l1 > 0
    await stack.assert_nothing_lost()


@pytest.mark.parametrize("component", ["conductor", "builder", "op-node", "rollup-boost"])
@on_stacks(REAL, has_batcher=True, has_builder_url=True)
async def test_ten_kills_lose_nothing(stack, component):
    await stack.start_conductors()
    gaps_ms = await kill_leaders(stack, component, KILLS)
    print(f"longest gap after each kill: median {statistics.median(gaps_ms)} ms of {gaps_ms}")
    await assert_chain_is_whole(stack)
    assert not stack.rewinds


@on_stacks(REAL, has_batcher=True)
async def test_ten_rewinds_lose_only_what_they_announce(stack):
    await stack.start_conductors()
    for count in range(REWINDS):

        async def rewind(depth=1 + count % 2):
            """Fail while the target is below the safe head. op-batcher may still send a discarded block afterwards."""
            leader = await stack.leader()
            target = (await stack.status(leader))["sealed"] - depth
            return await stack.call(f"{leader}/conductor", "conductor_rewind", hex(target), None, "test")

        await stack.until(rewind, "a rewind is accepted")
        await wait_for_blocks(stack, 1)
        await stack.wait_until_steady()
    print("rewinds:", [(each.epoch, each.number, each.reason) for each in stack.rewinds.values()])
    await assert_chain_is_whole(stack)
    assert sum(each.reason == "test" for each in stack.rewinds.values()) == REWINDS


@on_stacks(REAL, has_batcher=True)
async def test_l1_reorg_loses_only_what_is_announced(stack):
    leader = await stack.start_conductors()
    await stack.wait_for_head(leader, 16)
    await stack.reorganise_l1(7)

    async def is_rewound():
        return any(each.reason == ORPHANED_ORIGIN_REASON for each in stack.rewinds.values())

    await stack.until(is_rewound, "a rewind is announced")
    await stack.wait_until_steady()
    await assert_chain_is_whole(stack)


@on_stacks(REAL, client="op-reth", has_batcher=True, blocks_in_memory=4)
async def test_restart_in_which_every_client_loses_its_newest_blocks_loses_nothing(stack):
    leader = await stack.start_conductors()
    await wait_for_blocks(stack, 4)
    number = await stack.wait_for_open_block(leader)
    assert max(await lose_power(stack)) < number - 1
    await stack.wait_until_steady()
    await assert_chain_is_whole(stack)
    assert not stack.rewinds


@on_stacks(REAL, has_batcher=True)
async def test_switch_from_op_conductor_and_back_loses_nothing(stack):
    await bootstrap_op_conductor(stack)
    stack.flashblocks.clear()  # op-conductor itself may break preconfirmations while a new chain catches up
    await wait_for_blocks(stack, 3)
    head = await stop_the_chain(stack, is_op_conductor=True)
    stack.op_conductor_flags = None
    stack.options.conductor["start_block"] = f"{head['number']}:{head['hash']}"
    await stack.start_conductors()
    await kill_leaders(stack, "conductor", 1)
    await stack.wait_for_open_block(await stack.wait_until_steady())
    assert [(await stack.status(group))["problems"] for group in stack.groups] == [[]] * 3
    await stop_the_chain(stack)
    await bootstrap_op_conductor(stack)
    await assert_chain_is_whole(stack)
    assert not stack.rewinds

    await kill_leaders(stack, "conductor", 1)
    last = await stack.block(await stack.leader(), "latest")

    async def has_verifier_followed():
        return (await stack.block(VERIFIER, last["number"]) or {}).get("hash") == last["hash"]

    await stack.until(has_verifier_followed, "the verifier has the same chain")
