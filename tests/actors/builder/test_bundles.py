"""Bundles at a running builder, on the virtual clock."""

from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.assembly import assemble
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import INVALID_PARAMS
from tests.actors.builder.builder_driver import running_builder
from tests.support.virtual_clock import World, on_virtual_clock


@on_virtual_clock
async def test_bundles_are_included_in_their_range_or_reported_as_dropped(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.send_bundle(ranged := driver.transfer(0), minFlashblockNumber="0x2")
        await driver.send_bundle(targeted := driver.transfer(1), blockNumber="0x2")
        never = await driver.send_bundle(driver.transfer(2), maxBlockNumber="0x2", minFlashblockNumber="0x9")
        await driver.build_block()
        assert await driver.rpc.call("eth_getTransactionReceipt", never) is None
        await driver.build_block()
        assert (driver.positions(ranged), driver.positions(targeted)) == ([(1, 2)], [(2, 1)])
        assert len(driver.builder.bundles) == 0
        with pytest.raises(RpcRejected, match="dropped from the pool"):
            await driver.rpc.call("eth_getTransactionReceipt", never)


@on_virtual_clock
async def test_rejects_bundles_that_cannot_be_included(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.build_block()
        await driver.authenticated.call("miner_setGasPrice", hex(100))
        for raw, fields, reason in (
            (driver.transfer(0), {"blockNumber": "0x1"}, "is a past block"),
            (driver.transfer(1), {"maxTimestamp": 1}, "is in the past"),
            (driver.transfer(2, chain_id=5), {}, "invalid chain id"),
            (driver.transfer(3, tip=99), {}, "minimum needed 100"),
        ):
            with pytest.raises(RpcRejected, match=reason) as rejected:
                await driver.send_bundle(raw, **fields)
            assert rejected.value.code == INVALID_PARAMS
        assert len(driver.builder.bundles) == 0


@on_virtual_clock
async def test_bundle_of_an_uncommitted_flashblock_is_included_in_the_next_block(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.send_bundle(raw := driver.transfer(0))
        await driver.start_block()
        await driver.streamed(3)
        await driver.set_head(assemble(driver.frames[:1]))
        await driver.build_block()
        assert driver.positions(raw) == [(1, 1), (2, 1)]


@on_virtual_clock
async def test_operator_drops_bundles_unless_they_are_preconfirmed(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        operator = driver.authenticated
        preconfirmed = await driver.send_bundle(first := driver.transfer(0))
        identifier = await driver.start_block()
        await driver.streamed(2)
        raws = [driver.transfer(account) for account in (1, 2, 3, 4)]
        hashes = [await driver.send_bundle(raw) for raw in raws]
        await world.sleep_until(world.time() + 0.1)  # they are now in the candidate
        assert await operator.call("admin_dropTransaction", preconfirmed) is False
        assert await operator.call("admin_dropTransaction", hashes[0]) is True
        assert await operator.call("admin_dropSenderTransactions", data(TEST_ACCOUNTS[2].address)) == [hashes[1]]
        assert await operator.call("admin_clearTxpool") == 2
        await driver.send_bundle(raws[3])
        assert (await driver.finish_block(identifier)).payload.transactions == (first, raws[3])


@on_virtual_clock
async def test_rewind_drops_bundles_and_exported_ones_can_be_sent_again(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform, rewindable=True) as driver:
        await driver.build_block()
        pooled = await driver.send(0)
        await driver.send_bundle(before := driver.transfer(1), blockNumber="0x3", minFlashblockNumber="0x4")
        exported = await driver.authenticated.call("admin_exportTxpool")
        assert (exported["era"], exported["transactions"]) == (0, [data(pooled)])
        await driver.send_bundle(after := driver.transfer(2))
        identifier = await driver.start_block(era=1)
        assert await driver.authenticated.call("admin_exportTxpool") == {"era": 1, "transactions": [], "bundles": []}
        await driver.rpc.call("eth_sendBundle", *exported["bundles"])
        await driver.finish_block(identifier)
        await driver.build_block(era=1)
        assert [driver.positions(raw) for raw in (pooled, before, after)] == [[], [(3, 4)], []]
