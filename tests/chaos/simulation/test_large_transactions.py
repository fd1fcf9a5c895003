"""Transactions with large results, and full blocks, from the send to the reader on a simulated cluster."""

import asyncio

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.history import FlashblockSeen
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.simulated_chain import run_on_dev_chain
from tests.support.extremes import FULL_BLOCKS, empty_logs, hash_of, random_logs, read_block, transfer
from tests.support.waiting import until

extended, release = pytest.mark.extended, pytest.mark.release


async def send(chain, *raws):
    return [await chain.call("eth_sendRawTransaction", data(raw)) for raw in raws]


async def sealed_receipt(chain, tx_hash):
    while True:
        receipt = await chain.call("eth_getTransactionReceipt", tx_hash)
        if receipt is not None and int(receipt["blockHash"], 16):
            return receipt
        await asyncio.sleep(0.5)


def flashblocks_with(chain, tx_hash):
    seen = (each for each in chain.cluster.history if isinstance(each, FlashblockSeen) and each.edge)
    return {each.transactions for each in seen if tx_hash in each.transactions}


@pytest.mark.parametrize(
    "mode",
    [
        pytest.param("builder", marks=extended),
        pytest.param("fallback building", marks=extended),
        pytest.param("200 ms blocks", marks=release),
        pytest.param("development chain", marks=release),
        pytest.param("development chain with 200 ms blocks", marks=release),
    ],
)
def test_oversized_transaction_gets_a_flashblock_among_better_paying_ones_and_survives_a_failover(mode):
    async def scenario(chain):
        async def pay_more():
            for nonce in range(30):
                sent.extend(await send(chain, transfer(1, nonce, tip=10**9)))
                await asyncio.sleep(0.05)

        if mode == "fallback building":
            for group in chain.cluster.groups:
                chain.kill(chain.cluster.network.slots[f"{group}/builder"], 0.0, 150.0)
            await asyncio.sleep(1.0)
        sent = []
        paying = asyncio.ensure_future(pay_more())
        await asyncio.sleep(0.2)
        large, following = await send(chain, random_logs(0, 15), transfer(0, 1))
        while not flashblocks_with(chain, large):
            assert not paying.done(), "it was not included while higher tips kept coming"
            await asyncio.sleep(0.01)
        leader = chain.leader
        chain.kill(chain.cluster.network.slots[f"{leader}/conductor"], 0.0, 3.0)
        await paying
        for tx_hash in following, sent[-1]:
            await sealed_receipt(chain, tx_hash)
        receipt = await sealed_receipt(chain, large)
        assert (chain.leader != leader, len(receipt["logs"])) == (True, 15)
        (flashblock,) = flashblocks_with(chain, large)
        assert {following, *sent}.isdisjoint(flashblock)

    run_on_dev_chain(scenario, groups=3, subsecond="200 ms" in mode, rewindable="development" in mode)


@pytest.mark.parametrize("is_dev_chain", [pytest.param(False, marks=extended), pytest.param(True, marks=release)])
def test_sender_learns_that_a_result_is_too_large_and_that_its_next_nonce_waits(is_dev_chain):
    """The chain is before Karst, which caps a transaction's gas."""

    async def scenario(chain):
        too_large, following = random_logs(0, 220), transfer(0, 1)
        await send(chain, following)
        with pytest.raises(RpcRejected, match=r"transaction dropped: its result has 88\d{5} bytes, limit 83\d{5}"):
            await chain.call("eth_sendRawTransactionSync", data(too_large))
        with pytest.raises(RpcRejected, match="transaction dropped: its result has"):
            await chain.call("eth_sendRawTransaction", data(too_large))
        for raw in too_large, following:
            assert await chain.call("eth_getTransactionReceipt", hash_of(raw)) is None
        await send(chain, transfer(0, 0))
        assert (await sealed_receipt(chain, hash_of(following)))["status"] == "0x1"

    run_on_dev_chain(scenario, rewindable=is_dev_chain)


@release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("kind", [*FULL_BLOCKS, "largest results"])
def test_gas_of_a_full_block_is_included_across_a_failover_and_synced_by_a_group_that_missed_it(kind):
    async def scenario(chain):
        raws = FULL_BLOCKS[kind]() if kind in FULL_BLOCKS else [random_logs(0, 205), empty_logs(1, 150_000)]
        leader = chain.leader
        hashes = []
        for start in range(0, len(raws), 900):
            hashes += await asyncio.gather(*(retry_while_busy(chain, raw) for raw in raws[start : start + 900]))
            if not start:
                await until(lambda: any(flashblocks_with(chain, hash_of(raw)) for raw in raws[:9]))
                chain.kill_leader(0.0, restart_s=6.0)
        numbers = {int((await sealed_receipt(chain, each))["blockNumber"], 16) for each in hashes[:9] + hashes[-9:]}
        included = {}
        for number in range(min(numbers), max(numbers) + 1):
            included |= await read_block(chain.nodes[0], number)
        assert included.keys() >= set(hashes)
        await until(lambda: chain.component(f"{leader}/conductor"), "the old leader is back")
        await asyncio.sleep(4.0)
        await chain.assert_groups_agree()

    run_on_dev_chain(scenario, groups=3, rewindable=False)


async def retry_while_busy(chain, raw):
    while True:
        try:
            return await chain.call("eth_sendRawTransaction", data(raw))
        except RpcRejected as rejected:
            if rejected.code != -32005:
                raise
            await asyncio.sleep(0.5)
