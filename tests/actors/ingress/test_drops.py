"""When the ingress drops an accepted transaction, it notifies the rpc-nodes and every pool, and stores the reason."""

import asyncio

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.outbox.admission import FIRST_RESPONSE_S_MAX
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import DROPPED_PREFIX
from flashblocks.ingress.outbox import RESEND_AFTER_S
from flashblocks.wire.hexadecimal import data
from tests.actors.ingress.ingress_harness import DELIVERY_S, IngressHarness, hash_of, transfer
from tests.support.stubs import raising
from tests.support.virtual_clock import on_virtual_clock

EXPIRED = "not included within 2 s: nonce 0 is missing"


@on_virtual_clock
async def test_expired_transactions_are_reported_and_leave_every_pool(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=2)
    for nonces in ([1, 2], [3]):
        harness.reported_drops.clear()
        await harness.send(*nonces)
        assert harness.pooled() == [nonces, nonces]
        await asyncio.sleep(2.5)
        assert harness.reported_drops == dict.fromkeys(map(hash_of, nonces), EXPIRED)
        assert harness.pooled() == [[], []]


@on_virtual_clock
async def test_drop_is_repeated_until_an_unreachable_pool_responds(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=2)
    await harness.send(1, 2)
    await harness.pools[1].component.server.close()
    await asyncio.sleep(5)
    assert harness.pooled() == [[], [1, 2]]
    await harness.pools[1].component.server.start()
    await asyncio.sleep(2)
    assert harness.pooled() == [[], []]


@on_virtual_clock
async def test_restored_transactions_expire_and_a_restart_does_not_bring_them_back(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=2)
    await harness.send(1, 2)
    await harness.restart()
    await asyncio.sleep(1.5)
    assert await harness.queued() == []

    harness.reported_drops.clear()
    harness.serve("admin_exportTxpool", {"transactions": [transfer(nonce) for nonce in (1, 2, 3)]})
    await harness.restart()
    assert await harness.queued() == [3]
    assert harness.reported_drops == {hash_of(1): EXPIRED, hash_of(2): EXPIRED}


@on_virtual_clock
async def test_replaced_transaction_is_reported(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    raw = transfer(0, maxFeePerGas=2 * 10**9, maxPriorityFeePerGas=2_000)
    replacement = await harness.call("eth_sendRawTransaction", raw)
    await asyncio.sleep(DELIVERY_S)
    assert harness.reported_drops == {hash_of(0): f"replaced by {replacement}"}


@pytest.mark.parametrize(
    ("call", "pool_result", "result", "dropped"),
    [
        (("admin_dropTransaction", data(hash_of(1))), False, True, [1]),
        (
            ("admin_dropSenderTransactions", data(TEST_ACCOUNTS[0].address)),
            ["0x01"],
            [data(hash_of(0)), data(hash_of(1)), "0x01"],
            [0, 1],
        ),
        (("admin_clearTxpool",), 5, 5, [0, 1]),
    ],
)
@on_virtual_clock
async def test_operator_drop_is_reported_and_survives_a_restart(world, tmp_path, call, pool_result, result, dropped):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    harness.serve(call[0], pool_result)
    assert await harness.call(*call) == result
    assert harness.reported_drops == dict.fromkeys(map(hash_of, dropped), "dropped by the operator")
    harness.serve("admin_exportTxpool", {"transactions": [transfer(0), transfer(1)]})
    await harness.restart()
    assert set(await harness.queued()) == {0, 1}.difference(dropped)


@on_virtual_clock
async def test_operator_drop_fails_unless_it_reaches_every_pool_and_the_journal(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    harness.pools[1].kill()
    with pytest.raises(RpcRejected, match="1 of 2 pools; not in http://pool-1"):
        await harness.call("admin_dropTransaction", data(hash_of(1)))
    (tmp_path / "data/outbox/outbox.new").mkdir()
    with pytest.raises(RpcRejected, match="the journal cannot be written"):
        await harness.call("admin_dropTransaction", data(hash_of(0)))


@pytest.mark.parametrize(
    ("next_nonce", "receipt", "queued", "reasons"),
    [
        ("0x0", None, [0], []),
        ("0x1", {"blockNumber": "0x1"}, [], []),
        ("0x1", None, [], ["another transaction has used nonce 0"]),
    ],
    ids=["not sealed", "included", "superseded"],
)
@on_virtual_clock
async def test_sealed_chain_decides_when_the_pools_call_a_nonce_used(
    world, tmp_path, next_nonce, receipt, queued, reasons
):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    await harness.empty_pools()
    for pool in harness.pools:
        pool.component.pool.add = raising(InvalidTransaction("nonce too low"))
    harness.serve("eth_getTransactionCount", next_nonce)
    harness.serve("eth_getTransactionReceipt", receipt)
    await asyncio.sleep(RESEND_AFTER_S + 1)
    assert (await harness.queued(), list(harness.reported_drops.values())) == (queued, reasons)


@on_virtual_clock
async def test_one_pools_report_of_an_unincludable_transaction_is_passed_on_at_once(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    pool = harness.pools[0]
    pool.process.run_inside(pool.component.forwarding.notify_dropped, hash_of(0), DROPPED_PREFIX + "too slow")
    await asyncio.sleep(DELIVERY_S)
    assert "too slow" in harness.reported_drops[hash_of(0)]
    assert harness.pooled() == [[], []]


@on_virtual_clock
async def test_senders_get_the_only_responding_pools_rejection_at_the_deadline(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    harness.pools[0].kill()
    harness.pools[1].component.pool.add = raising(InvalidTransaction("invalid"))
    async with asyncio.timeout(FIRST_RESPONSE_S_MAX + 0.5):
        assert await harness.forward(0, 1) == ["invalid", "invalid"]
    assert await harness.queued() == []
