"""op-rbuilder behind upstream's rollup-boost, and behind ours."""

import asyncio

import pytest

from flashblocks.actors.conductor.problems import LASTING_S
from tests.upstream.operations import wait_for_blocks
from tests.upstream.runner import DOUBLES, on_stacks
from tests.upstream.stack import BLOCK_TIME_S, VERIFIER

pytestmark = pytest.mark.extended

RETH = {"client": "op-reth"}
OURS = {"client": "op-reth", "has_own_rollup_boost": True}


def follower_of(stack, leader):
    return next(each for each in stack.groups if each != leader)


async def wait_for_problem(stack, group, text, readiness=None):
    async def is_named():
        status = await stack.status(group)
        has_readiness = readiness in (None, status["readiness"])
        return has_readiness and any(text in each for each in status["problems"]) and status

    return await stack.until(is_named, f"{group} has the problem {text!r}, and {readiness or 'any'} readiness", 120)


async def restart_builder_after_blocks(stack):
    leader = await stack.start_conductors()
    group = follower_of(stack, leader)
    await stack.kill(f"{group}/builder")
    await wait_for_problem(stack, group, "refuses connections", "without_builder")  # rollup-boost reports the latter
    await wait_for_blocks(stack, 4)
    await stack.start(f"{group}/builder")
    await stack.wait_until_steady()
    await stack.call(f"{leader}/conductor", "conductor_transferLeaderToServer", group, "")
    await wait_for_blocks(stack, 3)
    await stack.wait_for_open_block(group)
    assert (await stack.leader(), (await stack.status(group))["problems"]) == (group, [])
    await stack.assert_nothing_lost()


@on_stacks(**RETH)
async def test_builder_that_has_missed_blocks_catches_up_and_can_lead(stack):
    await restart_builder_after_blocks(stack)


@on_stacks(**OURS)
async def test_builder_catches_up_behind_our_rollup_boost_too(stack):
    await restart_builder_after_blocks(stack)


@on_stacks(DOUBLES, **RETH, conductor={"builder_url": None})
@pytest.mark.release
async def test_builder_that_stays_behind_is_named_without_its_url(stack):
    group = follower_of(stack, await stack.start_conductors())
    await stack.kill(f"{group}/builder")
    await stack.start(f"{group}/builder")
    assert (await wait_for_problem(stack, group, "--builder-url"))["readiness"] == "without_builder"


@on_stacks(DOUBLES, **RETH)
async def test_builder_that_starts_after_its_rollup_boost_is_ready_before_the_next_health_check(stack):
    group = follower_of(stack, await stack.start_conductors())
    for name in (f"{group}/builder", f"{group}/rollup-boost"):
        await stack.kill(name)
    for name in (f"{group}/rollup-boost", f"{group}/builder"):
        await stack.start(name)
        await asyncio.sleep(BLOCK_TIME_S)
    assert (await stack.client(f"{group}/rollup-boost").get("/healthz"))[0] == 206
    await asyncio.sleep(BLOCK_TIME_S)
    assert (await stack.status(group))["readiness"] == "ready"


@on_stacks(DOUBLES, **RETH)
async def test_builder_that_dies_late_in_a_block_costs_no_block_time(stack):
    leader = await stack.start_conductors()
    for index in (6, 7, 8, 9, 10):

        async def is_reached(leader=leader, index=index):
            return (await stack.status(leader))["index"] == index

        await stack.until(is_reached, f"flashblock {index} is committed")
        killed_at = stack.now()
        await stack.kill(name := f"{leader}/builder")
        await asyncio.sleep(3 * BLOCK_TIME_S)
        assert stack.longest_gap_s(killed_at) < 0.45
        await stack.start(name)
        leader = await stack.wait_until_steady()
    await stack.assert_nothing_lost()


@on_stacks(DOUBLES, client="op-geth", conductor={"builder_url": None, "healthcheck_interval_s": 1.5})
async def test_builder_that_dies_after_its_last_flashblock_is_replaced_within_a_block_without_its_url(stack):
    leader = await stack.start_conductors()
    await stack.wait_for_open_block(leader)

    async def has_last_flashblock():
        return (await stack.status(leader))["index"] == 9

    await stack.until(has_last_flashblock, "the last flashblock is committed")
    await stack.kill(f"{leader}/builder")
    await asyncio.sleep(BLOCK_TIME_S + 0.4)
    assert await stack.leader() != leader
    await stack.assert_nothing_lost()


@pytest.mark.parametrize("cause", ["transfer", "kill"])
@on_stacks(**OURS)
async def test_builder_takes_over_inside_a_block_behind_our_rollup_boost(stack, cause):
    leader = await stack.start_conductors()
    number = await stack.wait_for_open_block(leader)
    before = (await stack.status(leader))["epoch"]
    if cause == "kill":
        await stack.kill(f"{leader}/conductor")
    else:
        await stack.call(f"{leader}/conductor", "conductor_transferLeader")
    successor = await stack.wait_until_steady([each for each in stack.groups if each != leader])
    assert (await stack.status(successor))["epoch"] == before + 1
    assert (await stack.client(f"{successor}/rollup-boost").get("/healthz"))[0] == 200
    indices = {epoch: index for epoch, each, index, _ in sorted(stack.flashblocks) if each == number}
    assert indices[before + 1] > indices[before], "the successor has added flashblocks to that block"
    await stack.assert_nothing_lost()


@on_stacks(**OURS, groups="a")
async def test_restarted_builder_is_not_blamed_and_a_rewind_works_behind_our_rollup_boost(stack):
    await stack.start_conductors()
    await stack.wait_for_open_block("a")
    await stack.kill("a/builder")
    await stack.start("a/builder")
    await stack.wait_until_steady()
    await stack.call("a/conductor", "conductor_rewind", hex((await stack.status("a"))["sealed"] - 1), None, "test")
    await stack.wait_until_steady()
    await stack.wait_for_open_block("a")
    assert (await stack.client("a/rollup-boost").get("/healthz"))[0] == 200


@on_stacks(**RETH, has_state_roots=False, groups="a")
async def test_rpc_node_preconfirms_the_transactions_of_a_builder_without_state_roots(stack):
    await stack.start_conductors()
    name = f"{VERIFIER}/rpc-node"
    await stack.start(name)

    async def has_pending_transaction():
        pending = await stack.call(name, "eth_getBlockByNumber", "pending", False)
        sealed = (await stack.status("a"))["sealed"]
        return int(pending["number"], 16) > sealed and stack.user_transactions.intersection(pending["transactions"])

    await stack.until(has_pending_transaction, "the rpc-node serves a transaction before its block is sealed")
    await stack.assert_nothing_lost()


@on_stacks(DOUBLES)
async def test_group_that_stays_behind_is_named_with_the_reason(stack):
    leader = await stack.start_conductors()
    group = follower_of(stack, leader)
    await stack.kill(f"{group}/client")
    await asyncio.sleep(LASTING_S)
    await wait_for_problem(stack, group, "and the committed head is")
    await stack.start(f"{group}/client")
    await stack.wait_until_steady()
    assert (await stack.status(group))["problems"] == []
