"""Waiting for a CPU delays the builder and the fallback EL, but takes no transaction out of what they build."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from flashblocks.actors.links.platform import Platform
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.wire.hexadecimal import to_bytes
from tests.actors.builder.builder_driver import running_builder
from tests.actors.execution.execution_driver import running_fallback_el
from tests.execution.block_factory import BlockFactory
from tests.support.virtual_clock import on_virtual_clock

FORGE = BlockFactory()
WAIT_S = 0.25
CPU_S = 0.001
CALL_PRECOMPILE = bytes.fromhex("5f5f5f5f60045afa")  # before which the EVM checks its deadline


def short_of_cpu(platform: Platform, monkeypatch: pytest.MonkeyPatch) -> Platform:
    """Return a platform on which each transaction takes `WAIT_S`, of which `CPU_S` is CPU time."""
    append = OpenBlock.append
    started = 0

    def slow_append(*arguments, **options):
        nonlocal started
        started += 1
        return append(*arguments, **options)

    monkeypatch.setattr(OpenBlock, "append", slow_append)
    return replace(
        platform,
        monotonic=lambda: platform.monotonic() + started * WAIT_S,
        schedule_time=lambda: platform.schedule_time() + started * WAIT_S,
        cpu_time=lambda: started * CPU_S,
    )


@pytest.mark.parametrize("fields", [{}, {"to": None, "data": CALL_PRECOMPILE, "gas_limit": 5_000_000}])
@on_virtual_clock
async def test_builder_includes_the_pool_in_its_next_flashblock(world, tmp_path, monkeypatch, fields):
    async with running_builder(tmp_path, short_of_cpu(world.platform, monkeypatch)) as driver:
        sent = [await driver.send(0, **fields) for _ in range(4)]
        await driver.start_block()
        await driver.streamed(2)
        assert list(driver.frames[1].diff.transactions) == sent
        assert not driver.builder.client.live.pool.long_running_hashes()


@on_virtual_clock
async def test_fallback_el_includes_the_pool_in_a_flashblock_and_in_a_payload(world, tmp_path, monkeypatch):
    platform = short_of_cpu(world.platform, monkeypatch)
    async with running_fallback_el(tmp_path, FORGE, platform=platform) as (component, driver):
        sent = tuple(FORGE.transfer(0, nonce) for nonce in range(4))
        await driver.send(*sent)
        payload_id = to_bytes((await driver.forkchoice_updated(*await driver.next_attributes()))["payloadId"])
        source = component.client.source
        await source.build_fallback_flashblock(payload_id, 0)
        assert (await source.build_fallback_flashblock(payload_id, 1)).diff.transactions == sent
        assert (await source.get(payload_id)).payload.transactions[1:] == sent


@on_virtual_clock
async def test_fallback_el_executes_nothing_for_a_block_that_the_chain_has_passed(world, tmp_path, monkeypatch):
    platform = short_of_cpu(world.platform, monkeypatch)
    async with running_fallback_el(tmp_path, FORGE, platform=platform) as (_, driver):
        head, attributes = await driver.next_attributes()
        await driver.forkchoice_updated(head, msgspec.structs.replace(attributes, prev_randao=b"\5" * 32))
        await driver.build_block()
        used_s = platform.cpu_time()
        await driver.send(FORGE.transfer(0, 0))
        await asyncio.sleep(1)
        assert platform.cpu_time() == used_s
