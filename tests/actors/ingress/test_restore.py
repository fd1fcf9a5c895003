"""Tests that a restarted ingress restores exactly the transactions that were in its outbox."""

import asyncio
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import SEND, client_of, restored_by, spawn_ingress, spawn_pools
from tests.support.virtual_clock import World, on_virtual_clock


@on_virtual_clock
async def test_sealed_transactions_do_not_displace_unsealed_ones(world: World, tmp_path: Path) -> None:
    (pool,) = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, [pool], data_dir=str(tmp_path), per_sender_max=2)
    wallet = client_of(world, ingress)
    pool.component.blocks.append([await wallet.call(SEND, signed_transfer_hex(nonce)) for nonce in range(2)])
    await asyncio.sleep(1)
    await wallet.call(SEND, signed_transfer_hex(2))
    assert await restored_by(ingress, pool) == [signed_transfer_hex(2)]


@on_virtual_clock
async def test_rejected_transaction_does_not_displace_the_accepted_one(world: World, tmp_path: Path) -> None:
    (pool,) = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, [pool], data_dir=str(tmp_path))
    wallet = client_of(world, ingress)
    await client_of(world, pool).call(SEND, signed_transfer_hex(0))
    with pytest.raises(RpcRejected, match="underpriced"):
        await wallet.call(SEND, signed_transfer_hex(0, value=6))
    await wallet.call(SEND, signed_transfer_hex(0))
    assert await restored_by(ingress, pool) == [signed_transfer_hex(0)]
