"""A full ingress, and a sender at its limits: what is evicted, what is refused, and that a gap can be filled."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.pool.pool import PoolLimits
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.ingress.outbox import RESEND_AFTER_S
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256
from tests.actors.ingress.simulated import CONNECT_S, SEND, client_of, spawn_ingress, spawn_pools
from tests.support.virtual_clock import World, on_virtual_clock

THREE_IN_ALL = [{"transactions_max": 3}, {"size_bytes_max": 400}]
THREE_PER_SENDER = [{"per_sender_max": 3}, {"size_bytes_per_sender_max": 400}]


def transfer(account: int, nonce: int, tip: int = 100, value: int = 0) -> str:
    fields = {"max_fee_per_gas": tip * 10**7, "max_priority_fee_per_gas": tip, "value": value}
    return data(sign_transaction(TEST_ACCOUNTS[account].private_key, chain_id=901, nonce=nonce, to=bytes(20), **fields))


async def send(wallet: RpcClient, *raws: str) -> list[str]:
    return [await wallet.call(SEND, raw) for raw in raws]


async def queued(wallet: RpcClient, hashes: list[str]) -> list[bool]:
    return [await wallet.call("ingress_getTransaction", each) is not None for each in hashes]


@pytest.mark.parametrize("limit", THREE_IN_ALL, ids=str)
@on_virtual_clock
async def test_full_ingress_evicts_what_cannot_run_and_then_refuses_any_tip(world: World, limit: Any) -> None:
    wallet = client_of(world, await spawn_ingress(world, spawn_pools(world), **limit))
    hashes = await send(wallet, transfer(0, 0), transfer(1, 1, tip=900), transfer(2, 1, tip=900))
    with pytest.raises(RpcRejected, match="txpool is full"):
        await send(wallet, transfer(3, 1, tip=9_000))
    hashes += await asyncio.gather(*(wallet.call(SEND, transfer(account, 0)) for account in (3, 4)))
    with pytest.raises(RpcRejected, match="txpool is full"):
        await send(wallet, transfer(5, 0, tip=9_000))
    assert await queued(wallet, hashes) == [True, False, False, True, True]


@pytest.mark.parametrize("cause", ["another ingress", "restart", "silent pools"])
@on_virtual_clock
async def test_full_ingress_keeps_what_only_seems_unable_to_run(world: World, tmp_path: Path, cause: str) -> None:
    pools = spawn_pools(world)
    ingress = await spawn_ingress(world, pools, transactions_max=2, data_dir=str(tmp_path))
    wallet = client_of(world, ingress)
    nonce = int(cause != "restart")
    if nonce:
        await send(client_of(world, await spawn_ingress(world, pools, "other")), transfer(0, 0))
    hashes = await send(wallet, transfer(0, nonce), transfer(1, 0))
    if cause == "restart":
        ingress.kill()
        ingress.start()
        await asyncio.sleep(CONNECT_S)
    for pool in pools if cause == "silent pools" else ():
        pool.pause()
    with pytest.raises(RpcRejected, match="txpool is full"):
        await send(wallet, transfer(1, 1))
    assert await queued(wallet, hashes) == [True, True]


@pytest.mark.parametrize(("nonce", "expected"), [(0, [True] * 4 + [False, True]), (1, [True] * 5 + [False])])
@on_virtual_clock
async def test_large_sender_loses_a_transaction_only_if_all_can_run(world: World, nonce: int, expected: Any) -> None:
    wallet = client_of(world, await spawn_ingress(world, spawn_pools(world), transactions_max=6))
    hashes = await send(wallet, *(transfer(0, each) for each in range(5)), transfer(1, nonce))
    with pytest.raises(RpcRejected, match="txpool is full"):
        await send(wallet, transfer(2, 1))
    await send(wallet, transfer(2, 0))
    assert await queued(wallet, hashes) == expected


@pytest.mark.parametrize("first", [0, 1], ids=["one ingress", "after a nonce at another ingress"])
@pytest.mark.parametrize("limit", THREE_IN_ALL + THREE_PER_SENDER, ids=str)
@on_virtual_clock
async def test_gap_can_be_filled_at_every_limit_without_a_loss(world: World, limit: Any, first: int) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    wallet = client_of(world, await spawn_ingress(world, pools, **limit))
    hashes = await send(wallet, *(transfer(0, first + step) for step in (4, 3, 2)))
    if first:
        await send(client_of(world, await spawn_ingress(world, pools, "other")), transfer(0, 0))
    with pytest.raises(RpcRejected, match=r"account limit exceeded|txpool is full"):
        await send(wallet, transfer(0, first + 1))  # it could not run either
    hashes += await send(wallet, transfer(0, first), transfer(0, first + 1))
    assert await queued(wallet, hashes) == [True] * 5
    assert pool.component.pool.next_nonce(TEST_ACCOUNTS[0].address) == first + 5
    assert await wallet.call(SEND, transfer(0, first, tip=200)), "it can still be replaced"


@on_virtual_clock
async def test_gap_can_be_filled_although_later_transactions_claim_the_balance(world: World) -> None:
    (pool,) = pools = spawn_pools(world, 1)
    wallet = client_of(world, await spawn_ingress(world, pools))
    most = pool.component.state.balance(TEST_ACCOUNTS[0].address) * 2 // 3
    await send(wallet, transfer(0, 1, value=most), transfer(0, 0, value=most))
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await send(wallet, transfer(0, 2))


@on_virtual_clock
async def test_transaction_that_a_full_pool_has_evicted_returns_when_there_is_room(world: World) -> None:
    (slot,) = pools = spawn_pools(world, 1)
    wallet = client_of(world, await spawn_ingress(world, pools, lifetime_s=2))
    pool = slot.component.pool
    pool.limits = PoolLimits(transactions_max=1)
    low = keccak256(to_bytes(transfer(0, 0)))
    await send(wallet, transfer(0, 0), transfer(1, 0, tip=200))
    await asyncio.sleep(3 * RESEND_AFTER_S)
    assert low not in pool
    pool.limits = PoolLimits()
    await asyncio.sleep(RESEND_AFTER_S + 1)
    assert low in pool
