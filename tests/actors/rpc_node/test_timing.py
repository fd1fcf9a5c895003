"""Tests of the rpc-node's timeouts and grace periods, on the virtual clock."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.rpc_node.actor import RECEIPT_FLASHBLOCKS_MAX, RpcNode
from flashblocks.actors.rpc_node.sender import ETHERS_NONCE_CACHE_S
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.evm import backend
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import SealedFrame
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import LOG, SingleSequencer
from tests.actors.rpc_node.following_node import start_node
from tests.support.virtual_clock import World, on_virtual_clock

SETTLE_S = 0.01  # enough for all messages in flight, and less than any timer of the node


async def send_transfer(sequencer: SingleSequencer, client: RpcClient) -> str:
    return await client.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 0)))


@on_virtual_clock
async def test_reuses_validator_result_for_long_transaction(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reused = []
    take = backend.apply_result
    monkeypatch.setattr(backend, "apply_result", lambda *args, **how: reused.append(args) or take(*args, **how))
    sequencer, _, client = await start_node(world, tmp_path)
    sequencer.withheld.add((1, 1))
    frame = sequencer.publish_flashblock(sequencer.forge.long_transaction(0, 0, gas=LONG_RUNNING_GAS_MIN))
    for each in sequencer.frames:
        await sequencer.el.client.live.apply(decode_body(each.body), committed=False)
    sequencer.proxy.publish(frame)
    await asyncio.sleep(SETTLE_S)
    assert len(reused) == 1
    (_, mined) = (await client.call("eth_getBlockByNumber", "pending", False))["transactions"]
    receipt = await client.call("eth_getTransactionReceipt", mined)
    assert (receipt["status"], len(receipt["logs"])) == ("0x1", 1)


@on_virtual_clock
async def test_concurrent_sync_sends_wait_for_earlier_nonces(world: World, tmp_path: Path) -> None:
    """Arrival order does not matter. A timeout above the maximum is capped, and an invalid one is the default."""
    sequencer, _, client = await start_node(world, tmp_path)
    sent = []
    for nonce, timeout in ((2, 10**6), (1, None), (0, "soon")):
        raw = data(sequencer.forge.transfer(0, nonce))
        sent.append(asyncio.create_task(client.call("eth_sendRawTransactionSync", raw, timeout)))
        await asyncio.sleep(SETTLE_S)
    await asyncio.sleep(0.2)
    assert len(sequencer.el.client.live.pool) == 3
    sequencer.publish_flashblock()
    assert [receipt["transactionIndex"] for receipt in await asyncio.gather(*sent)] == ["0x3", "0x2", "0x1"]


@on_virtual_clock
async def test_early_receipt_request_waits_for_flashblock(world: World, tmp_path: Path) -> None:
    sequencer, _, client = await start_node(world, tmp_path)
    tx_hash = await send_transfer(sequencer, client)
    started_at = world.time()
    request = asyncio.create_task(client.call("eth_getTransactionReceipt", tx_hash))
    assert await client.call("eth_getTransactionReceipt", data(bytes(32))) is None
    assert world.time() - started_at < SETTLE_S, "an unknown transaction returns null without waiting"
    await asyncio.sleep(1.0)
    sequencer.publish_flashblock()
    assert (await request)["transactionHash"] == tx_hash
    assert world.time() - started_at == pytest.approx(1.0, abs=SETTLE_S)


@on_virtual_clock
async def test_receipt_wait_is_bounded_from_send_time(world: World, tmp_path: Path) -> None:
    sequencer, _, client = await start_node(world, tmp_path, flashblock_time_ms=100)
    tx_hash = await send_transfer(sequencer, client)
    sent_at = world.time()
    await asyncio.sleep(0.4)
    for _ in range(2):
        assert await client.call("eth_getTransactionReceipt", tx_hash) is None
        assert world.time() - sent_at == pytest.approx(RECEIPT_FLASHBLOCKS_MAX * 0.1, abs=SETTLE_S)


@on_virtual_clock
async def test_ethers_receipt_is_delayed_until_its_nonce_cache_expires(world: World, tmp_path: Path) -> None:
    sequencer, node, client = await start_node(world, tmp_path)

    async def receipt_for(user_agent: str) -> tuple[Any, float]:
        CALLER.set(CALLER.get()._replace(user_agent=user_agent))
        return await node.server.methods["eth_getTransactionReceipt"](tx_hash), world.time() - queried_at

    queried_at = world.time()
    await client.call("eth_getTransactionCount", data(TEST_ACCOUNTS[0].address), "pending")
    await asyncio.sleep(0.1)
    tx_hash = await send_transfer(sequencer, client)
    sequencer.publish_flashblock()
    (ethers, ethers_s), (other, other_s) = await asyncio.gather(receipt_for(""), receipt_for("viem"))
    assert ethers == other and other["transactionHash"] == tx_hash
    assert (other_s, ethers_s) == pytest.approx((0.1, ETHERS_NONCE_CACHE_S), abs=SETTLE_S)


@on_virtual_clock
async def test_receipt_waiters_are_bounded_per_client(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flashblocks.actors.rpc_node.inclusion_waiters.RECEIPT_WAITERS_PER_CLIENT_MAX", 2)
    sequencer, _, client = await start_node(world, tmp_path)
    tx_hash = await send_transfer(sequencer, client)
    requests = [asyncio.create_task(client.call("eth_getTransactionReceipt", tx_hash)) for _ in range(3)]
    done, waiting = await asyncio.wait(requests, timeout=SETTLE_S)
    assert ([task.result() for task in done], len(waiting)) == ([None], 2)
    sequencer.publish_flashblock()
    assert [receipt["status"] for receipt in await asyncio.gather(*waiting)] == ["0x1", "0x1"]


@on_virtual_clock
async def test_node_is_syncing_while_the_stream_replays_older_blocks(world: World, tmp_path: Path) -> None:
    sequencer, _, client = await start_node(world, tmp_path, stale_after_ms=60_000)
    sequencer.proxy.publish(SealedFrame(4, bytes(32), 1))
    for number in range(4):
        await asyncio.sleep(SETTLE_S)
        progress = {"startingBlock": "0x0", "currentBlock": hex(number), "highestBlock": "0x4"}
        assert await client.call("eth_syncing") == progress
        await sequencer.seal()
        sequencer.start_block()
    await asyncio.sleep(SETTLE_S)
    assert await client.call("eth_syncing") is False


@on_virtual_clock
async def test_new_node_is_syncing_before_it_has_heard_from_a_proxy(world: World, tmp_path: Path) -> None:
    sequencer, first, _ = await start_node(world, tmp_path)
    for _ in range(2):
        await sequencer.seal()
        sequencer.start_block()
    await sequencer.proxy.close()
    node = RpcNode(first.settings, LOG, world.platform)
    world.cleanup.push_async_callback(node.close)
    await node.start()
    assert (await world.platform.rpc_client(node.server.url).call("eth_syncing"))["highestBlock"] == "0x2"
