"""Only the time in which a transaction cannot run counts toward its lifetime."""

import asyncio

import pytest

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.ingress.expiry import SYSTEM_GAS
from flashblocks.ingress.outbox import RESEND_AFTER_S
from tests.actors.ingress.ingress_harness import IngressHarness, hash_of, transfer
from tests.actors.ingress.simulated import SEND, client_of
from tests.support.stubs import raising
from tests.support.virtual_clock import on_virtual_clock

LIFETIME_S = 2.0


@pytest.mark.parametrize("event", ["none", "restart", "long stop", "rewind", "discarded flashblock", "full pools"])
@on_virtual_clock
async def test_transaction_that_can_run_does_not_expire(world, tmp_path, event):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(0, 1, 3)
    match event:
        case "restart":
            await harness.restart()
        case "long stop":
            harness.ingress.kill()
            await asyncio.sleep(2 * LIFETIME_S)
            await harness.restart()
        case "rewind":
            await harness.seal(0)
            await harness.rewind(0)
        case "discarded flashblock":
            await harness.preconfirm(0)
            await harness.seal()
        case "full pools":
            await harness.empty_pools()
            for pool in harness.pools:
                pool.component.pool.add = raising(InvalidTransaction("transaction underpriced"))
    await asyncio.sleep(RESEND_AFTER_S + 2 * LIFETIME_S)
    assert (await harness.queued(), list(harness.reported_drops)) == ([0, 1], [hash_of(3)])
    assert harness.ingress.component.server.registry.get_sample_value("ingress_backlog_wait_seconds") > LIFETIME_S


@pytest.mark.parametrize("place", ["pool", "block"])
@on_virtual_clock
async def test_earlier_nonce_that_came_another_way_is_no_gap(world, tmp_path, place):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(1)
    if place == "pool":
        await client_of(world, harness.pools[0]).call(SEND, transfer(0))
    else:
        harness.serve("eth_getTransactionCount", "0x1")
    await asyncio.sleep(2 * LIFETIME_S)
    assert await harness.queued() == [1]


@on_virtual_clock
async def test_preconfirmed_transaction_does_not_expire_and_is_resent_after_a_rewind(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(0)
    await harness.preconfirm(0)
    await asyncio.sleep(2 * LIFETIME_S)
    await harness.seal(0)
    await harness.rewind(0)
    assert (await harness.queued(), harness.reported_drops) == ([0], {})


@on_virtual_clock
async def test_transaction_whose_nonce_is_used_leaves_although_a_pool_is_down(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(0)
    harness.serve("eth_getTransactionCount", "0x1")
    harness.serve("eth_getTransactionReceipt", None)
    harness.pools[1].kill()
    await asyncio.sleep(LIFETIME_S)
    assert harness.reported_drops == {hash_of(0): "another transaction has used nonce 0"}


@on_virtual_clock
async def test_nothing_expires_while_no_client_responds(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(1)
    for pool in harness.pools:
        pool.kill()
    await asyncio.sleep(2 * LIFETIME_S)
    assert await harness.queued() == [1]


@pytest.mark.parametrize("cause", ["balance", "base fee"])
@on_virtual_clock
async def test_lifetime_begins_each_time_that_a_transaction_ceases_to_be_executable(world, tmp_path, cause):
    async def block_with_high_fee(tag, full):
        return await client.block(tag, full) | {"baseFeePerGas": hex(2 * 10**9)}

    async def be_stuck_for(seconds):
        if cause == "balance":
            harness.serve("eth_getBalance", "0x0")
        for pool in harness.pools if cause == "base fee" else ():
            pool.component.server.methods["eth_getBlockByNumber"] = block_with_high_fee
        await asyncio.sleep(seconds)
        for pool in harness.pools:
            pool.component.server.methods.update(eth_getBalance=client.balance, eth_getBlockByNumber=client.block)

    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    client = harness.pools[0].component
    await harness.send(0, 1)
    for _ in range(2):
        await asyncio.sleep(LIFETIME_S)
        await be_stuck_for(0.7 * LIFETIME_S)
    await asyncio.sleep(LIFETIME_S)
    assert await harness.queued() == [0, 1]
    await be_stuck_for(1.5 * LIFETIME_S)
    assert await harness.queued() == []


@on_virtual_clock
async def test_transaction_whose_l1_fee_exceeds_the_funds_expires_with_its_successor(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(0, 1)
    for pool in harness.pools:
        await pool.component.drop("0x" + hash_of(0).hex())
        pool.component.pool.validate_stateless = raising(InvalidTransaction("insufficient funds"))
    await asyncio.sleep(RESEND_AFTER_S + 1.5 * LIFETIME_S)
    assert await harness.queued() == []


@on_virtual_clock
async def test_transaction_that_leaves_no_gas_for_the_system_deposits_expires(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    gas_limit = harness.pools[0].component.genesis.header.gas_limit
    fitting = transfer(0, gas=gas_limit - 2 * SYSTEM_GAS)
    for raw in fitting, transfer(1, gas=gas_limit):
        await harness.call(SEND, raw)
    await asyncio.sleep(1.5 * LIFETIME_S)
    assert await harness.call("admin_queuedTransactions") == [fitting]


@pytest.mark.parametrize(
    "rejection",
    [
        "transaction underpriced: gas tip cap 1, minimum needed 2",
        "transaction priority fee below minimum required priority fee 2",
    ],
)
@on_virtual_clock
async def test_transaction_that_every_pool_rejects_for_its_minimum_tip_expires(world, tmp_path, rejection):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=LIFETIME_S)
    await harness.send(0)
    await harness.empty_pools()
    for pool in harness.pools:
        pool.component.pool.validate_stateless = raising(InvalidTransaction(rejection))
    await asyncio.sleep(RESEND_AFTER_S + 1.5 * LIFETIME_S)
    assert harness.reported_drops == {hash_of(0): "not included within 2 s"}
