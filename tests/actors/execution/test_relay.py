"""Which transactions an execution client relays from its own port, and to whom."""

import asyncio
from pathlib import Path

import pytest

from flashblocks.actors.links.websocket.transaction_link import RelayedTransaction
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.tracing.context import forwarding_traceparent
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import ForwardedTransaction
from tests.actors.execution.execution_driver import SECRET, running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.virtual_clock import World, on_virtual_clock

FORGE = BlockFactory()
USERS_TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


async def link_to(world: World, url: str, relayed: list[RelayedTransaction], secret: bytes | None = SECRET):
    link = world.platform.forwarding_client(url, lambda up: None, secret=secret, on_relayed=relayed.append)
    link.start()
    world.cleanup.push_async_callback(link.close)
    await asyncio.sleep(0.5)
    return link


@on_virtual_clock
async def test_only_a_users_send_is_relayed_and_only_once_per_block(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        relayed: list[RelayedTransaction] = []
        link = await link_to(world, component.client.rpc_server.url, relayed)
        raws = [FORGE.transfer(0, nonce) for nonce in range(5)]
        forwarded = [forwarding_traceparent(keccak256(raws[0]), is_requested=each) for each in (False, True)]
        for raw, traceparent in zip(raws[:3], (*forwarded, USERS_TRACEPARENT), strict=True):
            await driver.rpc.call("eth_sendRawTransaction", data(raw), headers={"traceparent": traceparent})
        await driver.send(raws[3])
        await link.forward([ForwardedTransaction(0, raws[4], b"")])
        await asyncio.sleep(10.0)
        assert [(each.raw, each.is_repeat) for each in relayed] == [(raws[2], False), (raws[3], False)]


@pytest.mark.parametrize("has_token", [True, False])
@on_virtual_clock
async def test_later_link_with_a_token_gets_what_is_still_pooled(world: World, tmp_path: Path, has_token: bool) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        await driver.send(FORGE.transfer(0, 0))
        await driver.build_block()
        await driver.send(before := FORGE.transfer(0, 1))
        relayed: list[RelayedTransaction] = []
        await link_to(world, component.client.rpc_server.url, relayed, SECRET if has_token else None)
        await driver.send(after := FORGE.transfer(0, 2))
        await asyncio.sleep(0.1)
        assert [(each.raw, each.is_repeat) for each in relayed] == [(before, True), (after, False)] * has_token


@pytest.mark.parametrize(("limit", "value"), [("REPEATS_PER_BLOCK_MAX", 2), ("REPEAT_BYTES_PER_BLOCK_MAX", 200)])
@on_virtual_clock
async def test_blocks_repeat_what_is_still_pooled_in_turn(
    world: World, tmp_path: Path, monkeypatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(f"flashblocks.actors.execution.relay.{limit}", value)
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        relayed: list[RelayedTransaction] = []
        await link_to(world, component.client.rpc_server.url, relayed)
        raws = [FORGE.transfer(0, nonce) for nonce in range(3)]
        await driver.send(FORGE.transfer(1, 0))
        await driver.build_block()
        for raw in raws:
            await driver.send(raw)
        for _ in range(2):
            await driver.build_block(no_tx_pool=True)
        await asyncio.sleep(0.1)
        assert [raws.index(each.raw) for each in relayed if each.is_repeat] == [0, 1, 2, 0]


@on_virtual_clock
async def test_transaction_is_repeated_only_once_it_can_run(world: World, tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE, platform=world.platform) as (component, driver):
        relayed: list[RelayedTransaction] = []
        link = await link_to(world, component.client.rpc_server.url, relayed)
        account = TEST_ACCOUNTS[1]
        fees = {"max_fee_per_gas": 1, "max_priority_fee_per_gas": 1}
        cheap = sign_transaction(account.private_key, chain_id=FORGE.spec.chain_id, nonce=0, to=account.address, **fees)
        await driver.send(cheap)
        await driver.send(behind_gap := FORGE.transfer(0, 1))
        await driver.build_block(no_tx_pool=True)
        await link.forward([ForwardedTransaction(0, FORGE.transfer(0, 0))])
        await driver.build_block(no_tx_pool=True)
        await asyncio.sleep(0.1)
        assert [each.raw for each in relayed if each.is_repeat] == [behind_gap]
        later: list[RelayedTransaction] = []
        await link_to(world, component.client.rpc_server.url, later)
        assert [each.raw for each in later] == [behind_gap]
