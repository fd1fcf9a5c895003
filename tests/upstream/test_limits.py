"""Blocks that exceed the limits of size and time of upstream's rollup-boost and op-node.

Which block a transaction gets into, and whether the leader stays, depends on the machine's speed. The tests assert that
only on the doubles. At any speed, every transaction is sealed, nothing published is lost, and the chain recovers.
"""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from flashblocks.actors.builder import candidates
from flashblocks.actors.conductor.op_node_repair import sibling_attributes
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation.upstream_client import forkchoice
from flashblocks.conductor import sealing_strategies
from flashblocks.conductor.block_size import ROLLUP_BOOST_BODY_BYTES_MAX, fits
from flashblocks.wire.hexadecimal import to_bytes
from tests.upstream import stack as stack_module
from tests.upstream.large_blocks import (
    OTHER_USERS,
    hashes_of,
    large,
    next_block,
    send,
    wait_for_receipts,
    wait_until_published,
)
from tests.upstream.operations import assert_recovers, wait_for_problem
from tests.upstream.runner import DOUBLES, REAL_BOOST, on_stacks
from tests.upstream.stack import BLOCK_TIME_S, SPARE_ACCOUNT, VERIFIER, transfer

SLOW = transfer(SPARE_ACCOUNT, 0, 7)
LONG_TIMEOUTS = ("--l2-timeout=30000", "--builder-timeout=30000")
"""A debug build needs seconds to parse a large block."""
LONG_BLOCK_TIME_S = 15
EXTENDED, RELEASE = pytest.mark.extended, pytest.mark.release


@pytest.fixture(autouse=True)
def large_flashblocks(monkeypatch):
    """Keep the senders apart from the users, and lift our builder's limit, which op-rbuilder does not have."""
    monkeypatch.setattr(stack_module, "USERS", OTHER_USERS)
    monkeypatch.setattr(candidates, "BlockLimits", partial(candidates.BlockLimits, flashblock_bytes=7 << 20))


async def read_blocks(stack, first, number):
    await stack.wait_for_head(VERIFIER, first + number - 1)
    return [await stack.block(VERIFIER, each) for each in range(first, first + number)]


def counts_in(blocks, hashes):
    return [len(hashes.intersection(block["transactions"])) for block in blocks]


async def wait_until_sealed(stack, transactions):
    await wait_for_receipts(stack, transactions, "a")
    await stack.assert_nothing_lost()
    assert not stack.rewinds


async def assert_recovers_without_a_rewind(stack):
    await assert_recovers(stack)
    assert not stack.rewinds


@EXTENDED
@on_stacks(client="op-reth", groups="ab")
async def test_block_that_rollup_boost_cannot_carry_is_sealed_in_part_and_one_that_it_can_is_sealed_whole(stack):
    leader = await stack.start_conductors()
    first = await next_block(stack)
    epoch = (await stack.status(leader))["epoch"]
    await send(stack, stack.names_of("builder"), transactions := large(44))
    await stack.wait_for_head(leader, first)
    await send(stack, stack.names_of("builder"), more := large(14, 44))
    await wait_for_receipts(stack, transactions + more)
    await assert_recovers_without_a_rewind(stack)
    if stack.is_infinitely_fast:
        assert counts_in(await read_blocks(stack, first, 2), hashes_of(transactions + more)) == [20, 38]
        assert (await stack.status(leader))["epoch"] == epoch


@RELEASE
@pytest.mark.parametrize("receiver", ["builder", "rollup-boost"])
@on_stacks(groups="ab")
async def test_chain_stays_on_time_and_serves_users_while_large_transactions_keep_coming(stack, receiver):
    """Through rollup-boost they reach the fallback EL too. Its block is then too large, and `getPayload` fails."""
    leader = await stack.start_conductors()
    first = await next_block(stack)
    epoch = (await stack.status(leader))["epoch"]
    sent, late_s = large(48), []
    await send(stack, stack.names_of(receiver), sent)
    for number in range(first, first + 4):
        await stack.wait_for_head(leader, number)
        late_s.append(stack.now() - (await stack.head(leader))["timestamp"])
        await send(stack, stack.names_of(receiver), more := large(20, len(sent)))
        sent += more
    await wait_for_receipts(stack, sent)
    await assert_recovers_without_a_rewind(stack)
    if stack.is_infinitely_fast:
        blocks = await read_blocks(stack, first, 4)
        assert all(counts_in(blocks, hashes_of(sent))) and all(counts_in(blocks, stack.user_transactions))
        assert max(late_s) < BLOCK_TIME_S / 2
        assert (await stack.status(leader))["epoch"] == epoch


@RELEASE
@on_stacks(DOUBLES, client="op-reth", groups="a")
async def test_chain_that_is_behind_catches_up_although_every_get_payload_fails(stack):
    await stack.start_conductors()
    await stack.kill("a/op-node")
    await send(stack, ["a/rollup-boost"], transactions := large(70))
    await asyncio.sleep(8)
    await stack.start("a/op-node")
    await wait_until_sealed(stack, transactions)
    await assert_recovers_without_a_rewind(stack)


@RELEASE
@pytest.mark.parametrize("receiver", ["builder", "rollup-boost"])
@pytest.mark.parametrize(("number", "published"), [(38, 1), (48, 1), (38, 21)])
@on_stacks()
async def test_failover_inside_a_large_block_loses_nothing(stack, number, published, receiver):
    """More than 20 are published only as the block ends. It may then reach the other op-nodes only by a reset."""
    leader = await stack.start_conductors()
    first = await next_block(stack)
    await send(stack, stack.names_of(receiver), transactions := large(number))
    await wait_until_published(stack, transactions, published)
    await stack.kill(f"{leader}/conductor")
    await wait_for_receipts(stack, transactions)
    await stack.start(f"{leader}/conductor")
    await assert_recovers_without_a_rewind(stack)
    if stack.is_infinitely_fast:
        assert sum(counts_in(await read_blocks(stack, first, 4), hashes_of(transactions))) == number
        assert published > 20 or not any(map(stack.resets_requested, stack.groups))


@RELEASE
@on_stacks(groups="ab")
async def test_follower_that_missed_the_gossip_of_a_large_block_catches_up(stack):
    leader = await stack.start_conductors()
    (follower,) = set(stack.groups) - {leader}
    first = await next_block(stack)
    await stack.kill(f"{follower}/op-node")
    await send(stack, [f"{leader}/builder"], transactions := large(24))
    await wait_for_receipts(stack, transactions)
    await stack.start(f"{follower}/op-node")
    await assert_recovers_without_a_rewind(stack)
    if stack.is_infinitely_fast:
        assert counts_in(await read_blocks(stack, first, 1), hashes_of(transactions)) == [24]


@EXTENDED
@on_stacks(DOUBLES, client="op-reth", groups="a")
async def test_open_block_of_an_earlier_release_that_no_op_node_accepts_reaches_it_through_the_engine(
    stack, monkeypatch
):
    monkeypatch.setattr(sealing_strategies, "OP_NODE_BODY_BYTES_MAX", 1 << 30)
    await stack.start_conductors()
    first = await next_block(stack)
    await send(stack, ["a/builder"], transactions := large(24))
    await wait_until_published(stack, transactions, 24)
    await stack.kill("a/op-node")
    await stack.start("a/op-node")
    await assert_recovers_without_a_rewind(stack)
    assert counts_in(await read_blocks(stack, first, 1), hashes_of(transactions)) == [24]


@RELEASE
@on_stacks(DOUBLES, client="op-reth", groups="ab")
async def test_open_block_of_an_earlier_release_that_is_too_large_is_named_and_kept_until_a_rewind(stack, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sealing_strategies, "OP_NODE_BODY_BYTES_MAX", 1 << 30)
        leader = await stack.start_conductors()
        await next_block(stack)
        await send(stack, [f"{leader}/builder"], transactions := large(44))
        await wait_until_published(stack, transactions, 44)
    await asyncio.sleep(6)
    advice = await wait_for_problem(stack, leader, r"too large for the 10 MiB.*rewind the chain to block (\d+)", 0.01)
    await asyncio.sleep(20)
    assert not stack.rewinds

    async def rewind():
        return [
            await stack.call(f"{await stack.leader()}/conductor", "conductor_rewind", hex(int(advice[1])), None, "x")
        ]

    await stack.until(rewind, "a rewind is accepted")
    await assert_recovers(stack)


async def fail_over_inside_a_slow_block(stack):
    leader = await stack.start_conductors()
    first = await next_block(stack)
    await send(stack, [f"{leader}/builder"], [SLOW])
    await wait_until_published(stack, [SLOW], 1)
    await stack.kill(f"{leader}/conductor")
    await asyncio.sleep(1)
    await stack.start(f"{leader}/conductor")
    return first


async def assert_slow_block_is_sealed(stack, number, seconds):
    began = stack.now()

    async def is_sealed():
        return (await stack.status(await stack.leader()))["sealed"] > number

    await stack.until(is_sealed, "the chain goes on", seconds)
    print(f"the chain went on after {stack.now() - began:.1f} s")
    await assert_recovers_without_a_rewind(stack)
    assert counts_in(await read_blocks(stack, number, 1), hashes_of([SLOW])) == [1]


@EXTENDED
@on_stacks(DOUBLES, slow_transaction=SLOW, slow_s=1.3)
async def test_failover_inside_a_block_that_takes_longer_than_the_timeout_to_rebuild_loses_nothing(stack):
    await assert_slow_block_is_sealed(stack, await fail_over_inside_a_slow_block(stack), 15)


@RELEASE
@on_stacks(DOUBLES, slow_transaction=SLOW, slow_s=3.5)
async def test_block_that_takes_several_timeouts_to_execute_is_sealed_without_a_fault(stack):
    leader = await stack.start_conductors()
    first = await next_block(stack)
    await send(stack, [f"{leader}/builder"], [SLOW])
    await assert_slow_block_is_sealed(stack, first, 60)


@RELEASE
@on_stacks(DOUBLES, slow_transaction=SLOW, slow_s=600)
async def test_block_that_is_never_rebuilt_in_time_is_named_and_not_withdrawn(stack):
    first = await fail_over_inside_a_slow_block(stack)
    await asyncio.sleep(5)
    for _ in range(12):
        await wait_for_problem(stack, await stack.leader(), f"open block {first} cannot be sealed.*--l2-timeout", 3)
        await asyncio.sleep(5)
    assert not stack.rewinds


# The real rollup-boost


async def start_build(stack, transactions):
    """Seal a block without a conductor, and start a build on it with these forced transactions."""
    await stack.start_sequencer_without_conductor("a")
    await stack.wait_for_head("a", 1)
    parent = await stack.payload("a", 1)
    await stack.kill("a/op-node")
    attributes = replace(sibling_attributes(parent), timestamp=parent.payload.timestamp + BLOCK_TIME_S)
    forced = replace(attributes, transactions=(attributes.transactions[0], *map(to_bytes, transactions)))
    params = forkchoice(parent.payload.block_hash).to_json(), forced.to_json()
    return await stack.client("a/rollup-boost").call("engine_forkchoiceUpdatedV3", *params, timeout_s=60)


@RELEASE
@pytest.mark.parametrize("number", [40, 41])
@on_stacks(DOUBLES, REAL_BOOST, client="op-geth", groups="a", rollup_boost_flags=LONG_TIMEOUTS)
async def test_rollup_boost_refuses_what_exceeds_the_bound(stack, number):
    transactions = large(number)
    if fits([to_bytes(raw) for raw in transactions], ROLLUP_BOOST_BODY_BYTES_MAX):
        assert (await start_build(stack, transactions))["payloadId"] and number == 40
    else:
        with pytest.raises(RpcRejected, match="Request is too big"):
            await start_build(stack, transactions)


@RELEASE
@on_stacks(DOUBLES, REAL_BOOST, client="op-geth", groups="a", slow_transaction=SLOW, slow_s=1.3)
async def test_rollup_boost_waits_one_second_for_its_client(stack):
    with pytest.raises(RpcRejected, match="timeout") as rejected:
        await start_build(stack, [SLOW])
    assert rejected.value.code == 13


@on_stacks(REAL_BOOST, client="op-geth", groups="a", block_time_s=LONG_BLOCK_TIME_S, rollup_boost_flags=LONG_TIMEOUTS)
async def test_large_transactions_are_sealed_behind_the_real_rollup_boost(stack):
    for raw in (transactions := large(48)):
        await stack.call("a/builder", "eth_sendRawTransaction", raw)
    await stack.start("a/conductor")
    await wait_until_published(stack, transactions, 1)
    await stack.assert_nothing_lost()
    await wait_until_sealed(stack, transactions)


@on_stacks(REAL_BOOST, groups="a", builder="built-in", slow_transaction=SLOW, slow_s=1.3)
async def test_slow_block_is_rebuilt_behind_the_real_rollup_boost(stack):
    await send(stack, ["a/builder"], [SLOW])
    await stack.start("a/conductor")
    await wait_until_published(stack, [SLOW], 1)
    await stack.kill("a/op-node")
    await stack.start("a/op-node")
    await wait_until_sealed(stack, [SLOW])
