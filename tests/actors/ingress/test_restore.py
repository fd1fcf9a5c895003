"""Tests that a restarted ingress restores exactly the transactions that were in its outbox."""

import asyncio
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.wire.hexadecimal import data
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import CONNECT_S, client_of, spawn_ingress, spawn_pools
from tests.virtual_clock import World, on_virtual_clock

SEND = "eth_sendRawTransaction"


async def restored_by(ingress: ComponentSlot, pool: ComponentSlot) -> list[str]:
    """Restart the ingress without a pool that could correct it, and return the raw transactions in its outbox."""
    pool.kill()
    ingress.kill()
    ingress.start()
    await asyncio.sleep(CONNECT_S)
    assert ingress.component._outbox.drop_reasons == {}
    return [data(entry.transaction.raw) for entry in ingress.component._outbox.table]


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
