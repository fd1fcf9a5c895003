"""Tests that no rpc-node offers a nonce that an accepted transaction has used, whatever happens to the ingresses.

The chain stands still, so every transaction stays in the pools.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.outbox.journal import JOURNAL_FILE
from flashblocks.actors.outbox.service import POOL_READ_ATTEMPTS_MAX, RELINK_S_MAX
from flashblocks.actors.outbox.targets import RESPONSE_S_MAX
from flashblocks.rpc_node.nonce_rules import DOUBT_S_MAX
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import (
    CONNECT_S,
    PORT,
    announce_builder,
    client_of,
    spawn_ingress,
    url_of,
)
from tests.actors.ingress.wallet import Wallet
from tests.support.virtual_clock import World, on_virtual_clock


@pytest.mark.extended
@pytest.mark.parametrize(("fail", "recover"), [("kill", "start"), ("pause", "wake")])
@on_virtual_clock
async def test_ingress_fails_and_recovers(world: World, tmp_path: Path, fail: str, recover: str) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes(data_dir=str(tmp_path))
    await wallet.send_in_turn(4)
    getattr(ingress, fail)()
    await wallet.send_in_turn(4)
    getattr(ingress, recover)()
    await wallet.send_in_turn(20)


@on_virtual_clock
async def test_journal_tail_is_lost_and_rpc_nodes_restart(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes(data_dir=str(tmp_path))
    await wallet.send_in_turn(4)
    assert [len(pool.component.pool) for pool in wallet.pools] == [0, 4, 0]
    journal = tmp_path / "outbox" / JOURNAL_FILE
    for slot in (ingress, *wallet.nodes):
        slot.kill()
    journal.write_bytes(journal.read_bytes()[:200])
    for slot in (ingress, *wallet.nodes):
        slot.start()
    await asyncio.sleep(CONNECT_S)
    assert ingress.component.status()["held"] == 1
    assert await wallet.pending_nonce(wallet.nodes[0]) == 4, "from all pools, while no builder is known"
    await announce_builder(wallet.builder)
    await wallet.send_in_turn(4)


async def lose_journal_and_change_builder(wallet: Wallet, directory: Path, unanswered_reads: int) -> None:
    """Leave the only copy of a transaction in a former builder's pool, which ignores the ingress's first reads."""
    ingress = await wallet.add_ingress_and_two_nodes(data_dir=str(directory))
    await wallet.send_in_turn(1)
    assert [len(pool.component.pool) for pool in wallet.pools] == [0, 1, 0]
    delays_s = iter([2 * RESPONSE_S_MAX] * unanswered_reads)

    async def export() -> dict[str, Any]:
        await asyncio.sleep(next(delays_s, 0))
        return {"transactions": [signed_transfer_hex(0)]}

    wallet.builder.component.server.methods["admin_exportTxpool"] = export
    ingress.kill()
    (directory / "outbox" / JOURNAL_FILE).write_bytes(b"")
    ingress.start()
    await asyncio.sleep(RELINK_S_MAX)
    await announce_builder(wallet.pools[0])


@on_virtual_clock
async def test_pool_that_is_still_being_read_counts(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await lose_journal_and_change_builder(wallet, tmp_path, unanswered_reads=1)
    assert await wallet.pending_nonce(wallet.nodes[1]) == 1


@on_virtual_clock
async def test_unanswered_read_of_a_pool_is_repeated(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await lose_journal_and_change_builder(wallet, tmp_path, unanswered_reads=1)
    await asyncio.sleep(RESPONSE_S_MAX)
    assert len(wallet.pools[0].component.pool) == 1
    assert await wallet.pending_nonce(wallet.nodes[1]) == 1


@on_virtual_clock
async def test_unreadable_pool_does_not_delay_queries_for_ever(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await lose_journal_and_change_builder(wallet, tmp_path, unanswered_reads=100)
    await asyncio.sleep(POOL_READ_ATTEMPTS_MAX * RESPONSE_S_MAX)
    await announce_builder(wallet.pools[0])
    wallet.builder.pause()
    started_at = world.time()
    await wallet.pending_nonce(wallet.nodes[1])
    assert world.time() - started_at < 0.05


@on_virtual_clock
async def test_one_node_cannot_reach_the_ingress(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_node(url_of(await spawn_ingress(world, wallet.pools)))
    await wallet.add_node(f"http://ingress:{PORT + 1}")
    await announce_builder(wallet.builder)
    send = wallet.builder.component.send

    async def send_slowly(raw: str) -> str:
        await asyncio.sleep(0.1)
        return await send(raw)

    wallet.builder.component.server.methods["eth_sendRawTransaction"] = send_slowly
    await wallet.send_in_turn(8)


@on_virtual_clock
async def test_nodes_without_an_ingress(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_node()
    await wallet.add_node()
    await wallet.send_in_turn(4)


@on_virtual_clock
async def test_nonces_alternate_between_ingresses_and_no_pool_responds(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    urls = [url_of(await spawn_ingress(world, wallet.pools, name)) for name in ("ingress-0", "ingress-1")]
    await wallet.add_node(*urls)
    await wallet.add_node(*reversed(urls))
    await wallet.add_node(*urls)
    for pool in wallet.pools:
        pool.kill()
    await wallet.send_in_turn(6, wallet.nodes[:2])
    assert await wallet.pending_nonce(wallet.nodes[2]) == 6


@on_virtual_clock
async def test_active_builder_hangs(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_ingress_and_two_nodes()
    await wallet.send_in_turn(1)
    wallet.builder.pause()
    await wallet.send_in_turn(3, wallet.nodes[::-1])


@on_virtual_clock
async def test_hung_ingress_delays_only_the_first_query(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes()
    ingress.pause()
    await wallet.pending_nonce(wallet.nodes[0])
    started_at = world.time()
    await wallet.pending_nonce(wallet.nodes[0])
    assert world.time() - started_at < 0.05


@on_virtual_clock
async def test_healthy_cluster_asks_only_the_active_builder(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    await wallet.add_ingress_and_two_nodes()
    for pool in wallet.pools[::2]:
        pool.pause()
    started_at = world.time()
    assert await wallet.pending_nonce(wallet.nodes[0]) == 0
    assert world.time() - started_at < 0.05


@on_virtual_clock
async def test_nonce_is_not_guessed_when_nothing_responds(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes()
    await wallet.send_in_turn(1)
    for slot in (ingress, *wallet.pools):
        slot.kill()
    with pytest.raises(RpcRejected, match="the pending nonce is unknown"):
        await wallet.pending_nonce(wallet.nodes[1])


@on_virtual_clock
async def test_standby_pools_have_a_transaction_behind_a_gap(world: World, tmp_path: Path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes()
    await wallet.send_in_turn(1)
    ingress.kill()
    wallet.builder.kill()
    await client_of(world, wallet.nodes[1]).call("eth_sendRawTransaction", signed_transfer_hex(1))
    await asyncio.sleep(DOUBT_S_MAX)
    assert await wallet.pending_nonce(wallet.nodes[0]) == 2


@on_virtual_clock
async def test_ingress_and_builder_restart_before_a_standby_hands_over(world, tmp_path) -> None:
    wallet = Wallet(world, tmp_path)
    ingress = await wallet.add_ingress_and_two_nodes()
    ingress.kill()
    await wallet.send_in_turn(1)
    wallet.nodes[0].pause()
    wallet.builder.kill()
    wallet.builder.start()
    ingress.start()
    await asyncio.sleep(0.5)
    await announce_builder(wallet.builder)
    assert await wallet.pending_nonce(wallet.nodes[1]) == 1
