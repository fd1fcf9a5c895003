"""Every op-node gets and keeps all deposits, and dropped ones stay dropped, across restarts and outages."""

import asyncio
import errno
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.op_node import deposits as deposits_module
from flashblocks.actors.op_node.deposits import DEPOSITS_FILE, MAJORITY_WAIT_S_MAX, DepositRegistry
from flashblocks.op_node import l1 as l1_module
from flashblocks.op_node.deposits import UserDeposit
from flashblocks.op_node.events import DepositsSyncedEvent
from flashblocks.op_node.l1 import L1_BLOCK_TIME_S, SimulatedL1
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.support.virtual_clock import START_UNIX_S, World, on_virtual_clock

LOG = structlog.get_logger()
DEPOSIT = UserDeposit(sender=b"\x11" * 20, to=b"\x22" * 20, mint=1)


def restart(world: World, directory: Path, *peer_urls: str, dispatch=id) -> DepositRegistry:
    peers = [world.platform.rpc_client(url) for url in peer_urls]
    registry = DepositRegistry(SimulatedL1(b"seed", START_UNIX_S), peers, str(directory), world.time, dispatch, LOG)
    registry.load()
    return registry


@asynccontextmanager
async def running(registry: DepositRegistry):
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(registry.run(tasks))
        yield
        task.cancel()


async def catch_up(registry: DepositRegistry) -> None:
    async with running(registry):
        await asyncio.sleep(1.5)


async def serve(world: World, registry: DepositRegistry, is_up=lambda: True) -> str:
    async def deposits(number: str) -> list[dict]:
        if not is_up():
            raise RpcError(SERVER_ERROR, "unavailable")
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
    await catch_up(down)
    assert set(ids(down)) == {kept, dropped}

    client = world.platform.rpc_client(await serve(world, up))
    with pytest.raises(RpcRejected, match="array of deposit ids"):
        await client.call("flashblocks_dropDeposits", dropped)
    await client.call("flashblocks_dropDeposits", [dropped])
    assert await client.call("flashblocks_depositIds") == [kept]

    up = restart(world, tmp_path / "up", await serve(world, down))
    await catch_up(up)
    assert ids(up) == [kept], "a peer that missed the drop does not bring the deposit back"
    await catch_up(restart(world, tmp_path / "down", await serve(world, up)))
    assert ids(restart(world, tmp_path / "down")) == [kept]


@on_virtual_clock
async def test_new_op_node_gets_old_deposits_from_a_peer_that_responds_late(world: World, tmp_path: Path) -> None:
    old = restart(world, tmp_path / "old")
    first = await old.inject(DEPOSIT)
    await asyncio.sleep(20 * L1_BLOCK_TIME_S)
    up_at = world.time() + MAJORITY_WAIT_S_MAX / 2
    url = await serve(world, old, lambda: world.time() > up_at)
    events = []
    new = restart(world, tmp_path / "new", url, dispatch=events.append)
    async with running(new):
        await asyncio.sleep(MAJORITY_WAIT_S_MAX / 2 - 1)
        assert not events, "the sequencer may not use any L1 block yet"
        await asyncio.sleep(3)
        assert ids(new) == [first["id"]]
        assert events[-1] == DepositsSyncedEvent(22)

        unsent = await old.inject(DEPOSIT)  # `old` has no peers to send it to
        await asyncio.sleep(int(unsent["l1Timestamp"], 16) - world.time())
        assert ids(new) == ids(old)
        assert events[-1] == DepositsSyncedEvent(int(unsent["l1BlockNumber"], 16))
    assert ids(restart(world, tmp_path / "new")) == ids(old)


@pytest.mark.parametrize(("responding", "must_wait"), [(1, True), (2, False)])
@on_virtual_clock
async def test_origin_waits_for_a_majority_for_a_limited_time(world, tmp_path, responding, must_wait) -> None:
    peer = restart(world, tmp_path / "peer")
    urls = [await serve(world, peer, lambda index=index: index < responding) for index in range(4)]
    events = []
    async with running(restart(world, tmp_path, *urls, dispatch=events.append)):
        await asyncio.sleep(MAJORITY_WAIT_S_MAX - 1)
        assert (not events) == must_wait
        await asyncio.sleep(1 + L1_BLOCK_TIME_S)
        assert events[-1] == DepositsSyncedEvent(6)


@on_virtual_clock
async def test_peer_without_the_deposit_methods_is_not_awaited(world: World, tmp_path: Path) -> None:
    upstream = await world.start(world.platform.rpc_server("127.0.0.1", 0, {}))
    events = []
    await catch_up(restart(world, tmp_path, upstream.url, dispatch=events.append))
    assert events == [DepositsSyncedEvent(0)]


@on_virtual_clock
async def test_deposits_are_stored_after_a_full_disk_and_a_torn_line(world, tmp_path, monkeypatch) -> None:
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    registry = restart(world, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(deposits_module, "write_file", full)
        await registry.inject(DEPOSIT)
        await catch_up(registry)
        assert ids(registry) and not ids(restart(world, tmp_path))
    await catch_up(registry)
    with (tmp_path / DEPOSITS_FILE).open("ab") as file:
        file.write(b'{"l1BlockNu')
    registry = restart(world, tmp_path)
    await registry.inject(DEPOSIT)
    assert len(ids(restart(world, tmp_path))) == 2


@on_virtual_clock
async def test_finalized_deposits_are_kept_until_new_ones_need_the_memory(world, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(l1_module, "DEPOSITS_TOTAL_BYTES_MAX", 6 * l1_module.DEPOSIT_OVERHEAD_BYTES)
    registry = restart(world, tmp_path)
    for count in range(20):
        newest = await registry.inject(DEPOSIT)
        registry.prune(int(newest["l1BlockNumber"], 16) - 1)
        assert len(ids(registry)) == 1 + count % 2
        assert ids(restart(world, tmp_path))[-1] == newest["id"]
        await asyncio.sleep(L1_BLOCK_TIME_S)
    await registry.save()
    assert ids(restart(world, tmp_path)) == ids(registry)
