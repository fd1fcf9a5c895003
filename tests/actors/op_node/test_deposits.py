"""Tests that dropped deposits stay dropped, across restarts and at an op-node that was down when they were dropped."""

import asyncio
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.op_node.deposits import DepositRegistry
from flashblocks.op_node import l1 as l1_module
from flashblocks.op_node.deposits import UserDeposit
from flashblocks.op_node.l1 import SimulatedL1
from tests.virtual_clock import START_UNIX_S, World, on_virtual_clock

LOG = structlog.get_logger()
DEPOSIT = UserDeposit(sender=b"\x11" * 20, to=b"\x22" * 20, mint=1)


def restart(world: World, directory: Path, *peer_urls: str) -> DepositRegistry:
    peers = [world.platform.rpc_client(url) for url in peer_urls]
    registry = DepositRegistry(SimulatedL1(b"seed", START_UNIX_S), peers, str(directory), world.time, id, LOG)
    registry.load()
    return registry


async def serve(world: World, registry: DepositRegistry) -> str:
    async def deposits(number: str) -> list[dict]:
        return registry.list_from_block(int(number, 16))

    methods = {**registry.methods(), "flashblocks_deposits": deposits}
    return (await world.start(world.platform.rpc_server("127.0.0.1", 0, methods))).url


def ids(registry: DepositRegistry) -> list[str]:
    return [deposit["id"] for deposit in registry.list_from_block(0)]


@on_virtual_clock
async def test_dropped_deposit_does_not_return(world: World, tmp_path: Path) -> None:
    up = restart(world, tmp_path / "up")
    kept = (await up.inject(DEPOSIT))["id"]
    dropped = (await up.inject(DEPOSIT))["id"]
    down = restart(world, tmp_path / "down", await serve(world, up))
    await down.catch_up()
    assert set(ids(down)) == {kept, dropped}

    client = world.platform.rpc_client(await serve(world, up))
    with pytest.raises(RpcRejected, match="array of deposit ids"):
        await client.call("flashblocks_dropDeposits", dropped)
    await client.call("flashblocks_dropDeposits", [dropped])
    assert await client.call("flashblocks_depositIds") == [kept]

    up = restart(world, tmp_path / "up", await serve(world, down))
    await up.catch_up()
    assert ids(up) == [kept], "a peer that missed the drop does not bring the deposit back"
    await restart(world, tmp_path / "down", await serve(world, up)).catch_up()
    assert ids(restart(world, tmp_path / "down")) == [kept]


@pytest.mark.parametrize("rewindable", [False, True])
@on_virtual_clock
async def test_finalized_deposits_make_room_for_new_ones(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rewindable: bool
) -> None:
    monkeypatch.setattr(l1_module, "DEPOSITS_TOTAL_BYTES_MAX", 6 * l1_module.DEPOSIT_OVERHEAD_BYTES)
    registry = restart(world, tmp_path)
    for count in range(20):
        newest = await registry.inject(DEPOSIT)
        registry.prune(int(newest["l1BlockNumber"], 16) - 1, rewindable=rewindable)
        assert len(ids(registry)) == (1 + count % 2 if rewindable else 1)
        assert ids(restart(world, tmp_path))[-1] == newest["id"]
        await asyncio.sleep(l1_module.L1_BLOCK_TIME_S)
    assert ids(restart(world, tmp_path)) == ids(registry)
