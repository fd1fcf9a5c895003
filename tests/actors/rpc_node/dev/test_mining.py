"""Automine, mining and time on a simulated development chain, also while its leader fails."""

import asyncio
from itertools import pairwise

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation.execution import CLIENTS, GENESIS_TIME_S
from flashblocks.conductor.health import UnhealthyReason
from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS
from flashblocks.wire.payload_id import ERAS
from tests.actors.rpc_node.dev.mining import (
    BOTH_BLOCK_TIMES,
    KEYLESS,
    flashblock_counts,
    idle_until_next_block,
    mined_time,
    send_raw,
)
from tests.actors.rpc_node.dev.simulated_chain import RECIPIENT, run_on_dev_chain

YEAR_S = 365 * 86_400
RETURN_TIMESTAMP = {"data": "0x425f5260205ff3"}  # init code: TIMESTAMP, MSTORE, RETURN


@pytest.mark.extended
def test_automine_seals_one_block_per_transaction_without_waiting_for_a_slot():
    async def scenario(chain):
        assert await chain.call("hardhat_getAutomine") is True
        first = (await chain.block())["number"]
        began = chain.now
        for count in range(1, 4):
            block = await chain.block_of(await chain.transfer())
            assert (block["number"], await chain.received()) == (first + count, count)
        assert chain.now - began < 0.3
        await chain.transfer(nonce="0x4")
        assert (await chain.block())["number"] == first + 3, "a nonce gap mines nothing"
        await chain.transfer(nonce="0x3")
        assert await chain.received() == 5

        receipt = await chain.call("eth_getTransactionReceipt", await send_raw(chain.call))
        assert int(receipt["blockHash"], 16) == 0, "a raw transaction is preconfirmed"
        assert (await chain.block())["number"] == int(receipt["blockNumber"], 16)
        assert chain.now - began < 1.0, "a read that needs the block has it sealed"
        sent = await send_raw(chain.call)
        await asyncio.sleep(0.03)
        assert sent in (await chain.block("pending"))["transactions"], "that client's next one is published early"

    run_on_dev_chain(scenario)


def test_series_of_calls_makes_one_single_flashblock_block_each():
    async def scenario(chain):
        await chain.call("evm_mine")
        head = await chain.block()
        pending_logs = await chain.call("eth_newFilter", {"toBlock": "pending"})
        sent = await chain.transfer(to=None, data="0x5f5fa0")  # init code: LOG0
        await chain.call("anvil_setCode", KEYLESS, "0x00")
        assert await mined_time(chain, head["timestamp"] + YEAR_S) == head["timestamp"] + YEAR_S
        assert (await chain.block_of(sent))["number"] == head["number"] + 1
        assert (await chain.block())["number"] == head["number"] + 3
        assert flashblock_counts(chain, 3) == [1, 1, 1]
        assert [log["transactionHash"] for log in await chain.call("eth_getFilterChanges", pending_logs)] == [sent]

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("is_corrupt", [False, True], ids=["valid", "wrong root"])
def test_block_on_demand_is_neither_pending_nor_latest_before_its_commit(is_corrupt):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("evm_mine")
        head = await chain.block()
        builder = chain.component(f"{chain.leader}/builder")
        builder.publishes_wrong_roots = is_corrupt
        for group in chain.cluster.groups:
            chain.kill(chain.cluster.network.slots[f"{group}/conductor"], 0, restart_s=1)
        sending = asyncio.create_task(chain.transfer())
        await asyncio.sleep(0.1)
        assert len(builder.source.publisher.published) == 1
        builder.publishes_wrong_roots = False
        assert (await chain.block())["hash"] == head["hash"] and not (await chain.block("pending"))["transactions"]
        assert await chain.number("eth_getBalance", RECIPIENT, "pending") == 0
        assert not sending.done()

        await chain.block_of(await sending)
        assert await chain.received() == 1
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario)


@pytest.mark.extended
def test_send_or_mine_at_a_requested_time_makes_one_block():
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("evm_mine")
        for seconds in (YEAR_S, 1, 10):
            head = await chain.block()
            wanted = head["timestamp"] + seconds
            await chain.call("evm_setNextBlockTimestamp", wanted)
            block = await chain.block_of(await chain.transfer())
            assert (block["number"], block["timestamp"]) == (head["number"] + 1, wanted)
            assert await mined_time(chain, wanted + seconds) == wanted + seconds
            assert ((await chain.block())["number"], flashblock_counts(chain, 1)) == (head["number"] + 2, [1])

    run_on_dev_chain(scenario)


@pytest.mark.release
@pytest.mark.parametrize("victim", ["group", "op-node", "rollup-boost", "builder", "fallback-el", "every op-node"])
def test_send_has_the_requested_time_whenever_a_part_of_the_leader_dies(victim):
    async def scenario(chain):
        slots = chain.cluster.network.slots
        for count, delay_ms in enumerate(range(0, 40, 3), 1):
            await asyncio.sleep(3)
            await chain.call("evm_mine")
            wanted = (await chain.block())["timestamp"] + YEAR_S
            await chain.call("evm_setNextBlockTimestamp", wanted)
            groups = chain.cluster.groups if victim.startswith("every") else [chain.leader]
            for name, slot in slots.items():
                if slot.host in groups and (victim == "group" or name.endswith(victim.removeprefix("every "))):
                    chain.kill(slot, delay_ms / 1000, restart_s=0.01)
            assert (await chain.block_of(await chain.transfer()))["timestamp"] == wanted, delay_ms
            assert await chain.received() == count
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.extended
def test_block_requested_for_a_rejected_transaction_is_abandoned():
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        leader = chain.leader
        for _ in range(3):
            await chain.call("evm_mine")
            number = (await chain.block())["number"]
            with pytest.raises(RpcRejected, match="intrinsic gas too low"):
                await chain.transfer(gas="0x100")
            await asyncio.sleep(0.5)
            assert ((await chain.block())["number"], (await chain.block("pending"))["number"]) == (number, number + 1)

        await chain.call("evm_mine")
        with pytest.raises(RpcRejected, match="intrinsic gas too low"):
            await chain.transfer(gas="0x100")
        assert (await chain.block_of(await chain.transfer()))["number"] == number + 2, "also if a send follows at once"
        with pytest.raises(RpcRejected, match="intrinsic gas too low"):
            await chain.transfer(gas="0x100")
        await chain.call("evm_mine")
        assert (await chain.block())["number"] == number + 3, "or a mine"
        assert chain.leader == leader and chain.component(f"{leader}/rollup-boost").core.health.status == 200

    run_on_dev_chain(scenario)


@pytest.mark.extended
def test_send_after_a_revert_makes_a_single_flashblock_block():
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        await chain.call("anvil_mine", "0x2")
        start = await chain.block()
        sent = set()
        for wait_s in (0, 0, 1.2):
            snapshot = await chain.call("evm_snapshot")
            sent.add(tx_hash := await chain.transfer(maxFeePerGas=hex(10**10)))
            block = await chain.block_of(tx_hash)
            assert (block["number"], block["timestamp"]) == (start["number"] + 1, start["timestamp"] + 1)
            assert flashblock_counts(chain, 1) == [1]
            await asyncio.sleep(wait_s)
            began = chain.now
            assert await chain.call("evm_revert", snapshot)
            assert chain.now - began < 0.2, "a follower that has imported the block rewinds without waiting for a batch"
            assert await chain.received() == 0
        assert len(sent) == 1, "the pools accept the reverted transaction again"

        epoch = (await chain.call("flashblocks_status"))["epoch"]
        assert await chain.call("evm_revert", await chain.call("evm_snapshot"))
        assert (await chain.call("flashblocks_status"))["epoch"] == epoch, "nothing has changed, so nothing is rewound"
        assert (await idle_until_next_block(chain))["timestamp"] == start["timestamp"] + 1
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario)


@pytest.mark.extended
@pytest.mark.parametrize("delay_ms", [1, *(pytest.param(ms, marks=pytest.mark.release) for ms in range(2, 40, 2))])
def test_send_after_a_revert_happens_once_if_the_leader_dies(delay_ms):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        snapshot = await chain.call("evm_snapshot")
        await chain.transfer()
        await chain.transfer()
        chain.kill_leader(after_s=delay_ms / 1000)
        assert await chain.call("evm_revert", snapshot)
        await chain.block_of(await chain.transfer())
        await asyncio.sleep(5)
        assert await chain.received() == 1
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.release
def test_send_makes_one_block_whenever_the_pause_after_the_previous_one_ends():
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        first = (await chain.block_of(await chain.transfer()))["number"]
        for count, delay_ms in enumerate(range(80, 120), 1):
            await asyncio.sleep(delay_ms / 1000)
            assert (await chain.block_of(await chain.transfer()))["number"] == first + count, delay_ms
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario, groups=3)


@pytest.mark.release
def test_reverts_to_one_block_outlast_the_eras():
    async def scenario(chain):
        await chain.call("evm_mine")
        chain.component(f"{chain.leader}/op-node").core.l1.head_number = lambda now: 0  # the same L1 origin each time
        for _ in range(ERAS + 2):
            snapshot = await chain.call("evm_snapshot")
            await send_raw(chain.call, nonce="0x9")
            assert await chain.call("evm_revert", snapshot)
        await chain.block_of(await chain.transfer())

    run_on_dev_chain(scenario)


@pytest.mark.release
def test_revert_rewinds_only_if_something_has_changed():
    async def scenario(chain):
        async def rewinds(change):
            snapshot = await chain.call("evm_snapshot")
            epoch = (await chain.call("flashblocks_status"))["epoch"]
            await change
            assert await chain.call("evm_revert", snapshot)
            assert not await chain.call("evm_revert", snapshot)
            return (await chain.call("flashblocks_status"))["epoch"] > epoch

        assert await rewinds(chain.transfer())
        start = await chain.block()
        assert not await rewinds(chain.call("evm_increaseTime", 100))
        assert await rewinds(send_raw(chain.nodes[1].call, nonce="0x9"))
        assert await rewinds(chain.nodes[1].call("evm_mine"))
        assert await rewinds(asyncio.sleep(1)), "the next test would have little time before the clock seals a block"
        assert await chain.call("txpool_status") == {"pending": "0x0", "queued": "0x0"}
        assert await mined_time(chain) == start["timestamp"] + 1

    run_on_dev_chain(scenario)


@pytest.mark.release
def test_mining_takes_counts_intervals_timestamps_and_what_was_accepted():
    async def scenario(chain):
        start = await chain.block()
        await send_raw(chain.nodes[1].call)
        await send_raw(chain.call, nonce="0x9")
        assert await chain.call("evm_mine") == "0x0"
        assert await chain.received() == 1
        await chain.call("anvil_mine", 0)
        began = chain.now
        await chain.call("hardhat_mine", "0x14", "0x1")
        assert chain.now - began < 1.0
        head = await chain.block()
        assert head["number"] == start["number"] + 21

        await chain.call("anvil_mine", 3, 10)
        assert (await chain.block())["number"] == head["number"] + 3
        times = [(await chain.block(head["number"] + n))["timestamp"] for n in range(4)]
        assert [later - earlier for earlier, later in pairwise(times)] == [10, 10, 10]
        assert await mined_time(chain, times[-1] + 100) == times[-1] + 100
        assert await mined_time(chain, {"timestamp": times[-1] + 200, "blocks": 3}) == times[-1] + 202

        for method, *params, message in [
            ("anvil_mine", 10_001, "at most 10000 blocks"),
            ("anvil_mine", -1, "blocks"),
            ("anvil_mine", 2, 1 << 60, "the unit is seconds"),
            ("evm_mine", times[0], "lower than previous"),
            ("evm_setNextBlockTimestamp", times[-1] + 202, "use a later one"),
            ("evm_increaseTime", hex(1 << 64), "the unit is seconds"),
            ("evm_increaseTime", True, "expected a quantity"),
        ]:
            with pytest.raises(RpcRejected, match=message):
                await chain.call(method, *params)
        assert await mined_time(chain) == times[-1] + 203, "a rejected call changes nothing"

    run_on_dev_chain(scenario)


def test_time_is_exact_and_a_revert_restores_it():
    async def scenario(chain):
        head = await chain.block()
        assert await mined_time(chain, head["timestamp"] + 1) == head["timestamp"] + 1, "before the open block's time"
        start = head["timestamp"] + 1
        snapshot = await chain.call("evm_snapshot")

        assert await chain.call("evm_increaseTime", 60) == 60
        assert await chain.call("evm_increaseTime", hex(YEAR_S)) == YEAR_S + 60
        assert int(await chain.call("eth_call", RETURN_TIMESTAMP, "latest"), 16) == start
        assert int(await chain.call("eth_call", RETURN_TIMESTAMP, "pending"), 16) == start + YEAR_S + 60
        assert await mined_time(chain) == start + YEAR_S + 60
        number = (await chain.block())["number"]
        assert await mined_time(chain, start + YEAR_S + 1000) == start + YEAR_S + 1000
        assert (await chain.block())["number"] == number + 1, "in a series of jumps, each takes one block"

        wanted = start + 2 * YEAR_S
        await chain.call("evm_setNextBlockTimestamp", wanted)
        assert (await idle_until_next_block(chain))["timestamp"] < wanted, "an empty block does not use it up"
        assert (await chain.block_of(await chain.transfer()))["timestamp"] == wanted
        await chain.call("anvil_impersonateAccount", KEYLESS)
        await chain.call("evm_setNextBlockTimestamp", wanted + 50)
        sent = await chain.transfer(**{"from": KEYLESS, "value": "0x0"})
        assert (await chain.block_of(sent))["timestamp"] == wanted + 50

        await chain.call("evm_increaseTime", 1000)
        assert await chain.call("evm_revert", snapshot)
        assert await chain.call("evm_increaseTime", 0) == 0
        assert await mined_time(chain) == start + 1

    run_on_dev_chain(scenario)


@pytest.mark.release
def test_subsecond_blocks_have_automine_mining_and_time():
    async def scenario(chain):
        await chain.call("evm_revert", await chain.call("evm_snapshot"))  # requests must name the new era
        await chain.block_of(await chain.transfer())
        wanted = (await chain.block())["timestamp"] + YEAR_S
        await chain.call("evm_setNextBlockTimestamp", wanted)
        assert (await chain.block_of(await chain.transfer()))["timestamp"] == wanted
        assert await mined_time(chain, wanted + 1) == wanted + 1
        head = await chain.block()
        began = chain.now
        await chain.call("anvil_mine", 100)
        assert (await chain.block())["number"] == head["number"] + 100 and chain.now - began < 3
        head = await chain.block()
        await chain.call("anvil_mine", 3, 10)
        assert (await chain.block())["timestamp"] == head["timestamp"] + 30

    run_on_dev_chain(scenario, subsecond=True)


@pytest.mark.extended
@BOTH_BLOCK_TIMES
def test_filters_report_each_transaction_once_and_retract_it_after_a_revert(subsecond):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        other = chain.nodes[1].call  # it does not see the sends
        logs = await other("eth_newFilter", {"toBlock": "pending"})
        first_seen = await other("eth_newPendingTransactionFilter")
        snapshot = await chain.call("evm_snapshot")
        sent = [await chain.transfer(to=None, data="0x5f5fa0") for _ in range(3)]  # each emits a log
        await asyncio.sleep(1)
        assert await other("eth_getFilterChanges", first_seen) == sent
        await chain.call("evm_revert", snapshot)
        await asyncio.sleep(1)
        changes = [(log["transactionHash"], log["removed"]) for log in await other("eth_getFilterChanges", logs)]
        assert changes == [*((each, False) for each in sent), *((each, True) for each in reversed(sent))]

    run_on_dev_chain(scenario, subsecond=subsecond)


@pytest.mark.release
def test_send_is_rejected_if_the_clock_has_passed_the_requested_time():
    async def scenario(chain):
        await chain.call("evm_setNextBlockTimestamp", (await chain.block())["timestamp"] + 3)
        await asyncio.sleep(6)
        with pytest.raises(RpcRejected, match="too late for a block at"):
            await chain.transfer()
        await chain.transfer()
        assert await chain.received() == 1

    run_on_dev_chain(scenario)


@pytest.mark.release
@BOTH_BLOCK_TIMES
@pytest.mark.parametrize("shift", ["ahead", "behind"])
def test_shifted_clock_keeps_the_cadence_the_leader_and_l1(shift, subsecond):
    async def scenario(chain):
        await asyncio.sleep(1)  # the first leader may hand over while its peers start
        if shift == "ahead":
            await mined_time(chain, GENESIS_TIME_S + 4 * YEAR_S)
        else:
            snapshot = await chain.call("evm_snapshot")
            await asyncio.sleep(12)
            await chain.call("evm_revert", snapshot)
            await asyncio.sleep(12 * subsecond)  # the origin of 200 ms blocks catches up, by one L1 block a second
        await asyncio.sleep(2)
        leader = chain.leader
        op_node = chain.component(f"{leader}/op-node").core
        first_origin = op_node.head.l1_origin.number
        start = await chain.block()
        await asyncio.sleep(14.4)
        head = await chain.block()
        assert head["number"] - start["number"] == pytest.approx(72 if subsecond else 7, abs=1)
        assert head["timestamp"] - start["timestamp"] == pytest.approx(14, abs=1.5)
        assert chain.leader == leader
        for group in chain.cluster.groups:
            assert chain.component(f"{group}/conductor").control.core.control.health.healthy
        assert op_node.head.l1_origin.number - first_origin == pytest.approx(7, abs=1), "L1 follows the wall clock"

    run_on_dev_chain(scenario, groups=3, subsecond=subsecond)


@pytest.mark.release
@BOTH_BLOCK_TIMES
def test_leader_that_answers_but_builds_nothing_is_replaced_after_a_jump_of_years(subsecond):
    async def scenario(chain):
        jumped = await mined_time(chain, GENESIS_TIME_S + 4 * YEAR_S)
        await asyncio.sleep(6)
        leader = chain.leader
        chain.component(f"{leader}/op-node").core.driver.max_safe_lag = 1
        await asyncio.sleep(6)
        assert chain.leader != leader
        assert 0 < (await chain.block_of(await chain.transfer()))["timestamp"] - jumped < 20

    run_on_dev_chain(scenario, groups=3, subsecond=subsecond)


@pytest.mark.release
def test_stalled_chain_is_reported_after_a_jump_of_years():
    async def scenario(chain):
        await mined_time(chain, GENESIS_TIME_S + 4 * YEAR_S)
        await asyncio.sleep(3)
        leader = chain.leader
        for group in chain.cluster.groups:
            chain.component(f"{group}/op-node").core.driver.max_safe_lag = 1
        reasons = set()
        for _ in range(100):
            await asyncio.sleep(0.1)
            others = [chain.component(f"{group}/conductor") for group in chain.cluster.groups if group != leader]
            reasons |= {each.control.core.control.health.unhealthy_reason for each in others}
        assert UnhealthyReason.CHAIN_STALLED in reasons

    run_on_dev_chain(scenario, groups=3)


async def automine_once(chain, head):
    await chain.block_of(await chain.transfer())
    return 1, 0


async def mine_once(chain, head):
    await send_raw(chain.call)
    await chain.call("anvil_mine", 20, 1000)
    assert (await chain.block())["number"] >= head["number"] + 20
    return 1, 20_000


async def increase_time_once(chain, head):
    await chain.call("evm_increaseTime", YEAR_S)
    await chain.call("evm_mine")
    return 0, YEAR_S


async def set_timestamp_once(chain, head):
    await chain.call("evm_setNextBlockTimestamp", head["timestamp"] + YEAR_S)
    assert await mined_time(chain) == head["timestamp"] + YEAR_S
    return 0, YEAR_S


async def send_at_timestamp_once(chain, head):
    await chain.call("evm_setNextBlockTimestamp", head["timestamp"] + YEAR_S)
    assert (await chain.block_of(await chain.transfer()))["timestamp"] == head["timestamp"] + YEAR_S
    return 1, YEAR_S


async def revert_once(chain, head):
    snapshot = await chain.call("evm_snapshot")
    await mined_time(chain, head["timestamp"] + YEAR_S)
    await chain.call("evm_revert", snapshot)
    return 0, 0


@pytest.mark.release
@pytest.mark.parametrize("blocks", ["2s", "200ms", "on demand"])
@pytest.mark.parametrize(
    "method", [automine_once, mine_once, increase_time_once, set_timestamp_once, send_at_timestamp_once, revert_once]
)
def test_method_takes_effect_once_if_the_leader_is_killed_before_during_or_after_it(method, blocks):
    async def scenario(chain):
        for kill_after_s in (0.0, 0.005, 0.008, 0.011, 0.02, 0.04, 0.5):
            if blocks == "on demand":
                await chain.call("evm_mine")
            head = await chain.block()
            before = await chain.received()
            chain.kill_leader(kill_after_s)
            transfers, jump_s = await method(chain, head)
            await asyncio.sleep(7)
            await chain.assert_groups_agree()
            assert await chain.received() == before + transfers, kill_after_s
            elapsed_s = (await chain.block())["timestamp"] - head["timestamp"] - jump_s
            assert 0 < elapsed_s < 20, (kill_after_s, elapsed_s)

    run_on_dev_chain(scenario, groups=3, subsecond=blocks == "200ms")


@pytest.mark.release
@BOTH_BLOCK_TIMES
def test_clock_continues_from_the_head_after_a_restart_of_everything(subsecond):
    async def scenario(chain):
        jumped = await mined_time(chain, GENESIS_TIME_S + 4 * YEAR_S)
        slots = [slot for name, slot in chain.cluster.network.slots.items() if name != CLIENTS]
        for slot in slots:
            slot.kill()
        await asyncio.sleep(10)
        for slot in slots:
            slot.start()
        await asyncio.sleep(8)
        assert 0 < (await chain.block_of(await chain.transfer()))["timestamp"] - jumped < 20
        assert await mined_time(chain, jumped + YEAR_S) == jumped + YEAR_S
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario, groups=3, subsecond=subsecond)


def test_followers_keep_up_with_a_long_series_of_mined_blocks():
    async def scenario(chain):
        mining = asyncio.create_task(chain.call("anvil_mine", 100))
        clients = [chain.component(f"{group}/fallback-el").client.live.chain for group in chain.cluster.groups]
        while not (await asyncio.wait([mining], timeout=0.02))[0]:
            heads = [each.head.number for each in clients]
            assert max(heads) - min(heads) < ENGINE_SYNC_GAP_BLOCKS, (
                "beyond that, blocks are fetched and executed again"
            )
        await mining
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario)
