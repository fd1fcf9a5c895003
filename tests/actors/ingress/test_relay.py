"""What an ingress does with a transaction that a pool relays from its own port."""

import asyncio
from functools import partial

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.websocket.transaction_link import RelayedTransaction
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.actors.ingress.ingress_harness import IngressHarness, hash_of, transfer
from tests.support.virtual_clock import on_virtual_clock


async def relay(harness, nonce, era=0, *, is_repeat=False):
    pool = harness.pools[0]
    relayed = RelayedTransaction(to_bytes(transfer(nonce)), era, is_repeat)
    pool.process.run_inside(partial(pool.component.forwarding.relay, relayed))
    await asyncio.sleep(0.1)


@on_virtual_clock
async def test_relayed_transactions_reach_the_pools_and_the_journal_up_to_the_capacity(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, transactions_max=2)
    for nonce in range(3):
        await relay(harness, nonce)
    assert harness.pooled() == [[0, 1], [0, 1]]
    await harness.restart()
    assert await harness.queued() == [0, 1]


@pytest.mark.parametrize(("era", "queued"), [(0, []), (1, [0])])
@on_virtual_clock
async def test_relay_from_before_a_revert_is_ignored(world, tmp_path, era, queued):
    harness = await IngressHarness.start(world, tmp_path, rewindable=True)
    await harness.rewind(0)
    await relay(harness, 0, era)
    assert await harness.queued() == queued


@pytest.mark.parametrize(("is_repeat", "queued"), [(True, []), (False, [0])])
@on_virtual_clock
async def test_dropped_transaction_returns_only_if_it_is_sent_again(world, tmp_path, is_repeat, queued):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0)
    await harness.call("admin_dropTransaction", data(hash_of(0)))
    await relay(harness, 0, is_repeat=is_repeat)
    assert await harness.queued() == queued


@on_virtual_clock
async def test_sender_that_also_uses_the_ingress_gets_the_hash_once(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await relay(harness, 0)
    await harness.send(0)
    with pytest.raises(RpcRejected, match="already known"):
        await harness.send(0)


@pytest.mark.parametrize(
    "limit",
    [{"per_sender_max": 1}, {"per_sender_rate": 1, "per_sender_burst": 1}, {"per_ip_rate": 1, "per_ip_burst": 1}],
    ids=str,
)
@on_virtual_clock
async def test_relayed_transaction_is_subject_to_the_limits_until_a_repeat_passes(world, tmp_path, limit):
    harness = await IngressHarness.start(world, tmp_path, **limit)
    for nonce in range(2):
        await relay(harness, nonce)
    assert await harness.queued() == [0]
    await harness.seal(0)
    await relay(harness, 1, is_repeat=True)
    assert await harness.queued() == [1]


@pytest.mark.parametrize(("is_also_sent", "pooled"), [(False, [1]), (True, [])])
@on_virtual_clock
async def test_pools_keep_an_expired_transaction_that_only_they_accepted(world, tmp_path, is_also_sent, pooled):
    harness = await IngressHarness.start(world, tmp_path, lifetime_s=2.0)
    await relay(harness, 1)
    if is_also_sent:
        await harness.send(1)
    assert await harness.queued() == [1]
    await asyncio.sleep(5.0)
    assert await harness.queued() == []
    assert harness.pooled() == [pooled, pooled]
    assert bool(harness.reported_drops) == is_also_sent
    await relay(harness, 1, is_repeat=True)
    assert await harness.queued() == pooled


@on_virtual_clock
async def test_pools_keep_an_evicted_transaction_that_only_they_accepted(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path, transactions_max=1)
    await relay(harness, 2)
    other = sign_transaction(TEST_ACCOUNTS[1].private_key, chain_id=901, nonce=0, to=bytes(20))
    await harness.call("eth_sendRawTransaction", data(other))
    await asyncio.sleep(0.1)
    assert await harness.queued() == []
    assert harness.pooled() == [[2], [2]]
