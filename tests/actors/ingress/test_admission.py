"""Tests of the ingress's limits and routing, which depend on time and so run on the virtual clock."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.websocket.transaction_link import RelayedTransaction
from flashblocks.admission.core import HOLD_S
from flashblocks.admission.places import Places
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.ingress.routing import BROADCAST_AFTER_S
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import (
    announce_builder,
    client_of,
    rejections_by_cause,
    spawn_ingress,
    spawn_pools,
)
from tests.support.virtual_clock import World, on_virtual_clock

SEND = "eth_sendRawTransaction"
NEWCOMER = data(
    sign_transaction(
        TEST_ACCOUNTS[1].private_key,
        chain_id=901,
        nonce=0,
        to=bytes(20),
        value=1,
        gas_limit=21_000,
        max_fee_per_gas=10**9,
        max_priority_fee_per_gas=1,
        data=b"",
    )
)


def transfer(account: int, nonce: int, tip: int = 100) -> str:
    fees = {"max_fee_per_gas": tip * 10**7, "max_priority_fee_per_gas": tip}
    return data(sign_transaction(TEST_ACCOUNTS[account].private_key, chain_id=901, nonce=nonce, to=bytes(20), **fees))


@pytest.mark.parametrize("linked", [True, False])
@on_virtual_clock
async def test_linked_active_builder_receives_transaction_first(world: World, linked: bool) -> None:
    other, builder = pools = spawn_pools(world, linked=linked)
    wallet = client_of(world, await spawn_ingress(world, pools))
    await announce_builder(builder)
    tx_hash = to_bytes(await wallet.call(SEND, signed_transfer_hex()))
    await asyncio.sleep(BROADCAST_AFTER_S - 0.1)
    assert tx_hash in builder.component.pool
    assert (tx_hash in other.component.pool) is not linked
    await asyncio.sleep(0.3)
    assert tx_hash in other.component.pool


@pytest.mark.parametrize("linked", [True, False])
@pytest.mark.parametrize("fault", ["kill", "pause"])
@on_virtual_clock
async def test_failed_target_does_not_delay_other_targets(world: World, fault: str, linked: bool) -> None:
    failed, healthy = pools = spawn_pools(world, linked=linked)
    wallet = client_of(world, await spawn_ingress(world, pools))
    await wallet.call(SEND, signed_transfer_hex(0))
    getattr(failed, fault)()
    started_at = world.time()
    assert to_bytes(await wallet.call(SEND, signed_transfer_hex(1))) in healthy.component.pool
    assert world.time() - started_at < 0.05


async def overload(world: World, ingress: ComponentSlot) -> str:
    """Send more than flashblocks include until the ingress rejects a transaction, and return that one."""
    wallet = client_of(world, ingress)
    hashes: list[bytes] = []
    with pytest.raises(RpcRejected, match="the chain is busy") as rejected:
        for nonce in range(200):
            hashes.append(to_bytes(await wallet.call(SEND, raw := transfer(0, nonce))))
            if nonce % 12 == 11:
                await asyncio.sleep(0.15)
                index = nonce // 12
                ingress.process.run_inside(
                    partial(ingress.component.service.on_preconfirmed, "", 1, index, [hashes[index]])
                )
    assert rejected.value.code == -32005
    return raw


@on_virtual_clock
async def test_overload_rejects_senders_with_queued_transactions(world: World) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world))
    wallet = client_of(world, ingress)
    assert await wallet.call("ingress_suggestedTip") == "0x0"
    await overload(world, ingress)
    assert await wallet.call(SEND, NEWCOMER)
    assert rejections_by_cause(ingress) == {"overload": 1}
    assert await wallet.call("ingress_suggestedTip") == hex(110)


@on_virtual_clock
async def test_overload_rejects_a_relayed_transaction_unless_it_outbids(world: World) -> None:
    pools = spawn_pools(world)
    ingress = await spawn_ingress(world, pools)
    for raw in await overload(world, ingress), transfer(1, 0, tip=200):
        pools[0].process.run_inside(partial(pools[0].component.forwarding.relay, RelayedTransaction(to_bytes(raw), 0)))
    await asyncio.sleep(0.05)
    assert rejections_by_cause(ingress) == {"overload": 2}
    assert pools[1].component.pool.next_nonce(TEST_ACCOUNTS[1].address) == 1


@pytest.mark.parametrize("arrival", ["before", "during the hold", "never"])
@on_virtual_clock
async def test_gap_is_reported_only_if_no_other_ingress_has_filled_it(world: World, arrival: str) -> None:
    pools = spawn_pools(world)
    ingress, other = [await spawn_ingress(world, pools, name) for name in ("ingress", "other")]
    await overload(world, ingress)
    if arrival == "before":
        await client_of(world, other).call(SEND, transfer(1, 0, tip=200))
    started_at = world.time()
    second = asyncio.create_task(client_of(world, ingress).call(SEND, transfer(1, 1, tip=200)))
    if arrival == "during the hold":
        await asyncio.sleep(HOLD_S / 2)
        await client_of(world, other).call(SEND, transfer(1, 0, tip=200))
    if arrival == "never":
        with pytest.raises(RpcRejected, match="an earlier nonce of this sender is missing"):
            await second
        return
    assert await second
    assert await client_of(world, ingress).call(SEND, transfer(1, 2, tip=200))
    assert world.time() - started_at < (0.1 if arrival == "before" else HOLD_S + 0.1)


@on_virtual_clock
async def test_nonce_that_one_ingress_has_rejected_and_another_accepted_is_no_gap(world: World) -> None:
    pools = spawn_pools(world)
    wallet = client_of(world, await spawn_ingress(world, pools, per_sender_burst=1, per_sender_rate=1.0))
    other = client_of(world, await spawn_ingress(world, pools, "other"))
    await wallet.call(SEND, transfer(0, 0))
    with pytest.raises(RpcRejected, match="rate limit exceeded"):
        await wallet.call(SEND, transfer(0, 1))
    await other.call(SEND, transfer(0, 1))
    await asyncio.sleep(1.1)
    assert await wallet.call(SEND, transfer(0, 2))


@on_virtual_clock
async def test_long_gap_can_be_filled_during_overload_with_the_lowest_tip(world: World) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world))
    wallet = client_of(world, ingress)
    await wallet.call(SEND, transfer(1, 100))
    await overload(world, ingress)
    for nonce in range(100):
        assert await wallet.call(SEND, transfer(1, nonce, tip=1))


@on_virtual_clock
async def test_sender_without_room_or_a_place_costs_no_account_fetch(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, pools)
    wallet = client_of(world, ingress)
    await overload(world, ingress)
    monkeypatch.setattr(Places, "has_place", lambda *_, is_new_sender: False)
    pool.pause()
    started_at = world.time()
    with pytest.raises(RpcRejected, match="the chain is busy"):
        await wallet.call(SEND, transfer(1, 0))
    assert world.time() - started_at < 0.05


@on_virtual_clock
async def test_executable_transaction_does_not_expire_during_overload(world: World) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world), lifetime_s=2)
    wallet = client_of(world, ingress)
    waiting, gapped = [await wallet.call(SEND, each) for each in (NEWCOMER, transfer(2, 5))]
    await overload(world, ingress)
    await asyncio.sleep(2.0)
    assert await wallet.call("ingress_getTransaction", waiting) is not None
    assert await wallet.call("ingress_getTransaction", gapped) is None


@on_virtual_clock
async def test_transaction_behind_a_gap_is_no_backlog_before_or_after_a_restart(world: World, tmp_path: Path) -> None:
    def sample(name: str) -> float:
        return ingress.component.server.registry.get_sample_value(name)

    ingress = await spawn_ingress(world, spawn_pools(world, 1), data_dir=str(tmp_path))
    await client_of(world, ingress).call(SEND, transfer(1, 5))
    for _ in range(2):
        await asyncio.sleep(3.0)
        assert (sample("ingress_transactions_held"), sample("ingress_backlog_wait_seconds")) == (1, 0)
        ingress.kill()
        ingress.start()
    await asyncio.sleep(1.0)
    await client_of(world, ingress).call(SEND, transfer(2, 0))
    await asyncio.sleep(3.0)
    assert sample("ingress_backlog_wait_seconds") == pytest.approx(3.0, abs=0.1)


@on_virtual_clock
async def test_bid_and_replacement_reach_a_restarted_pool_first(world: World) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, pools)
    wallet = client_of(world, ingress)
    await wallet.call(SEND, transfer(2, 0))
    await overload(world, ingress)
    bids = [to_bytes(await wallet.call(SEND, transfer(account, 0, tip=110))) for account in (1, 2)]
    pool.kill()
    pool.start()
    await asyncio.sleep(2.0)
    assert [transaction.hash for transaction in pool.component.pool.transactions()][:2] == bids


@pytest.mark.parametrize(
    ("settings", "second", "code", "text", "cause"),
    [
        ({"per_ip_burst": 1, "per_ip_rate": 0.01}, NEWCOMER, -32005, "from this address", "rate"),
        (
            {"per_sender_burst": 1, "per_sender_rate": 0.01},
            signed_transfer_hex(1),
            -32005,
            "this sender",
            "sender_rate",
        ),
        ({"per_sender_max": 1}, signed_transfer_hex(1), -32000, "account limit exceeded", "sender_limit"),
        ({"size_bytes_per_sender_max": 150}, signed_transfer_hex(1), -32000, "account limit exceeded", "sender_limit"),
        ({"transactions_max": 1}, NEWCOMER, -32000, "txpool is full", "capacity"),
        ({}, signed_transfer_hex(0), -32000, "already known", "ingress"),
        ({}, signed_transfer_hex(0, value=6), -32000, "replacement transaction underpriced", "ingress"),
        ({}, signed_transfer_hex(1, chainId=1), -32000, "invalid chain id", "ingress"),
    ],
    ids=lambda value: value if isinstance(value, str) and not value.startswith("0x") else "",
)
@on_virtual_clock
async def test_own_rejection_is_counted_under_its_cause(
    world: World, settings: dict[str, Any], second: str, code: int, text: str, cause: str
) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world), **settings)
    wallet = client_of(world, ingress)
    await wallet.call(SEND, signed_transfer_hex(0))
    with pytest.raises(RpcRejected, match=text) as rejected:
        await wallet.call(SEND, second)
    assert rejected.value.code == code
    assert rejections_by_cause(ingress) == {cause: 1}


@pytest.mark.parametrize("limit", ["per_ip", "per_sender"])
@on_virtual_clock
async def test_nonce_after_a_rate_limited_one_is_rejected_until_that_is_resent(world: World, limit: str) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world), **{f"{limit}_burst": 1, f"{limit}_rate": 1.0})
    wallet = client_of(world, ingress)
    await wallet.call(SEND, signed_transfer_hex(0))
    with pytest.raises(RpcRejected, match="rate limit exceeded"):
        await wallet.call(SEND, signed_transfer_hex(1))
    await asyncio.sleep(1.1)
    with pytest.raises(RpcRejected, match="an earlier nonce of this sender is missing"):
        await wallet.call(SEND, signed_transfer_hex(2))
    for nonce in (1, 2):
        await asyncio.sleep(1.1)
        assert await wallet.call(SEND, signed_transfer_hex(nonce))


@on_virtual_clock
async def test_nonces_after_a_rejected_one_are_held_while_it_is_resent(world: World) -> None:
    ingress = await spawn_ingress(world, spawn_pools(world), per_sender_burst=4, per_sender_rate=1.0)
    wallet = client_of(world, ingress)
    with pytest.raises(RpcRejected, match="rate limit exceeded"):
        for nonce in range(5):
            await wallet.call(SEND, signed_transfer_hex(nonce))
    await asyncio.sleep(4.0)
    later = [asyncio.create_task(wallet.call(SEND, signed_transfer_hex(nonce))) for nonce in (6, 5)]
    await asyncio.sleep(0.3)
    assert not any(task.done() for task in later)
    assert all(await asyncio.gather(wallet.call(SEND, signed_transfer_hex(4)), *later))
    assert rejections_by_cause(ingress) == {"sender_rate": 1}


@on_virtual_clock
async def test_rejection_by_the_pools_is_counted_as_target(world: World) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, pools)
    await client_of(world, pool).call(SEND, signed_transfer_hex(0))
    with pytest.raises(RpcRejected, match="replacement transaction underpriced"):
        await client_of(world, ingress).call(SEND, signed_transfer_hex(0, value=6))
    assert rejections_by_cause(ingress) == {"target": 1}


@on_virtual_clock
async def test_transaction_is_backlog_again_after_the_pools_reject_its_replacement(world: World) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, pools)
    await client_of(world, ingress).call(SEND, transfer(0, 0))
    await client_of(world, pool).call(SEND, transfer(0, 0, tip=300))
    with pytest.raises(RpcRejected, match="replacement transaction underpriced"):
        await client_of(world, ingress).call(SEND, transfer(0, 0, tip=200))
    await asyncio.sleep(1.0)
    assert ingress.component.server.registry.get_sample_value("ingress_backlog_wait_seconds") >= 1.0


@on_virtual_clock
async def test_rejection_without_an_execution_client_is_counted_as_unavailable(world: World) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    await asyncio.sleep(0.1)
    pool.kill()
    ingress = await spawn_ingress(world, pools)
    with pytest.raises(RpcRejected, match="no execution client responds"):
        await client_of(world, ingress).call(SEND, signed_transfer_hex())
    assert rejections_by_cause(ingress) == {"unavailable": 1}


@on_virtual_clock
async def test_concurrent_admissions_are_bounded(world: World) -> None:
    pools = spawn_pools(world)
    ingress = await spawn_ingress(world, pools, admissions_max=1)
    wallet = client_of(world, ingress)
    for pool in pools:
        pool.pause()
    first = asyncio.create_task(wallet.call(SEND, signed_transfer_hex()))
    await asyncio.sleep(0.1)
    with pytest.raises(RpcRejected, match="the ingress is busy: 1 transactions are being admitted") as rejected:
        await wallet.call(SEND, signed_transfer_hex(1))
    assert rejected.value.code == -32005
    assert await first, "with the account unknown, validation is left to the pools"
    assert rejections_by_cause(ingress) == {"busy": 1}


@on_virtual_clock
async def test_large_transactions_use_more_rate_tokens(world: World) -> None:
    wallet = client_of(world, await spawn_ingress(world, spawn_pools(world), per_ip_burst=20, per_ip_rate=0.1))
    await wallet.call(SEND, signed_transfer_hex(0, data="0x" + "00" * 70_000, gas=1_000_000))
    await wallet.call(SEND, signed_transfer_hex(1))
    with pytest.raises(RpcRejected, match="rate limit exceeded"):
        await wallet.call(SEND, signed_transfer_hex(2, data="0x" + "00" * 70_000, gas=1_000_000))


@pytest.mark.parametrize("limit", [{"admissions_max": 1}, {"admissions_size_bytes_max": 150}])
@on_virtual_clock
async def test_transaction_counts_toward_the_admission_limits_until_its_reply(
    world: World, limit: dict[str, int]
) -> None:
    (pool,) = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, [pool], **limit)
    wallet = client_of(world, ingress)
    pool.pause()
    first = asyncio.create_task(client_of(world, ingress).call(SEND, signed_transfer_hex()))
    await asyncio.sleep(0.05)
    with pytest.raises(RpcRejected, match="the ingress is busy"):
        await wallet.call(SEND, NEWCOMER)
    pool.wake()
    await first
    assert to_bytes(await wallet.call(SEND, NEWCOMER)) in pool.component.pool
