"""The builder on the virtual clock, driven through the Engine API and observed by a subscriber."""

import asyncio
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from flashblocks.actors.builder.publisher import FlashblockPublisher
from flashblocks.actors.component.clock import SLEW_RATE, SlewingClock
from flashblocks.actors.links.jsonrpc.engine_client import EngineRejected
from flashblocks.builder.core import JobPhase
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import decode_body
from tests.actors.builder.builder_driver import Driver, running_builder
from tests.actors.execution.execution_driver import with_slow_processor
from tests.execution.bytecode import SPIN
from tests.support.virtual_clock import World, on_virtual_clock
from tests.support.waiting import until


def foreign_block(driver: Driver, attributes: PayloadAttributes) -> Envelope:
    """Return another block with the same parent and timestamp."""
    frames = driver.foreign_frames(driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\5" * 32))
    return assemble([decode_body(frame.body) for frame in frames])


@on_virtual_clock
async def test_every_streamed_prefix_is_a_valid_block(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        raw = await driver.send(0)
        identifier = await driver.start_block()
        await driver.streamed(3)
        late = await driver.send(1)
        envelope = await driver.finish_block(identifier)
        assert [one.diff.transactions for one in driver.frames] == [(), (raw,), (), (late,), (), ()]
        validator = driver.validator()
        assert {validator.apply(one).status for one in driver.frames} == {"VALID"}
        assert envelope == assemble(driver.frames), "getPayload returns exactly the streamed flashblocks"


@pytest.mark.parametrize(("flashblock_time_ms", "expected"), [(200, 5), (250, 4)])
@on_virtual_clock
async def test_an_on_time_block_has_its_full_number_of_flashblocks(
    world: World, tmp_path: Path, flashblock_time_ms: int, expected: int
) -> None:
    async with running_builder(tmp_path, world.platform, flashblock_time_ms=flashblock_time_ms) as driver:
        await driver.build_block()
        assert driver.indexes == list(range(expected + 1))
        gaps_s = [later - earlier for earlier, later in pairwise(driver.arrivals_s[1:-1])]
        assert gaps_s == pytest.approx([flashblock_time_ms / 1000] * (expected - 2), abs=0.002)


@on_virtual_clock
async def test_flashblocks_continue_when_the_wall_clock_jumps_back(world: World, tmp_path: Path) -> None:
    jump_s = 0.0
    slewing = SlewingClock(lambda: world.time() + jump_s, world.platform.monotonic)
    async with running_builder(tmp_path, replace(world.platform, schedule_time=slewing), block_time_s=2) as driver:
        identifier = await driver.start_block()
        await driver.streamed(3)
        jump_s = -9.0
        await driver.finish_block(identifier)
        assert driver.indexes == list(range(11))
        assert max(later - earlier for earlier, later in pairwise(driver.arrivals_s)) < 0.2 / (1 - SLEW_RATE) + 0.002


@on_virtual_clock
async def test_get_payload_ends_the_stream_and_repeated_update_does_not_restart_it(
    world: World, tmp_path: Path
) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        attributes = await driver.on_time_attributes()
        identifier = await driver.build(attributes)
        await driver.streamed(2)
        assert await driver.build(attributes) == identifier
        envelope = await driver.engine.get_payload(identifier)
        assert await driver.build(attributes) == identifier
        await asyncio.sleep(1)
        assert driver.builder.source.core.phase is JobPhase.IDLE
        assert await driver.engine.get_payload(identifier) == envelope
        assert driver.indexes == [0, 1]


@on_virtual_clock
async def test_a_new_update_cancels_the_old_job(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        attributes = await driver.on_time_attributes()
        first = await driver.build(attributes)
        second = await driver.build(driver.attributes(timestamp=attributes.timestamp, prev_randao=b"\1" * 32))
        await driver.finish_block(second)
        assert [(one.payload_id, one.index) for one in driver.frames] == [(first, 0), *((second, n) for n in range(6))]
        assert driver.builder.metrics.value("payload_job_cancellation_new_fcu") == 1


@on_virtual_clock
async def test_no_tx_pool_streams_nothing_and_ignores_the_pool(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.send(0)
        identifier = await driver.start_block(no_tx_pool=True)
        await asyncio.sleep(1)
        assert (await driver.engine.get_payload(identifier)).payload.transactions == ()
        assert driver.frames == []


@on_virtual_clock
async def test_rejects_invalid_attributes_without_changing_state(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        with pytest.raises(EngineRejected, match="-38003"):
            await driver.start_block(transactions=(b"\x05\x05",))
        assert driver.builder.source.core.phase is JobPhase.IDLE
        await driver.build_block()
        assert driver.indexes == list(range(6))


@on_virtual_clock
async def test_committed_flashblocks_of_another_builder_are_continued_not_repeated(
    world: World, tmp_path: Path
) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        attributes = await driver.on_time_attributes()
        frames = driver.foreign_frames(attributes, [driver.transfer(0)], [driver.transfer(1)])
        for frame in frames:
            await driver.apply(frame)
        ours = await driver.send(2)
        await asyncio.sleep(0.4)
        envelope = await driver.finish_block(await driver.build(attributes))
        assert [(one.index, one.diff.transactions) for one in driver.frames] == [(3, (ours,)), (4, ()), (5, ())]
        assert envelope == assemble([*(decode_body(frame.body) for frame in frames), *driver.frames])


@on_virtual_clock
async def test_running_job_continues_after_foreign_commit(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        attributes = await driver.on_time_attributes()
        identifier = await driver.build(attributes)
        frames = driver.foreign_frames(attributes, [driver.transfer(0)], [driver.transfer(1)])
        for frame in frames:
            await driver.apply(frame)
        envelope = await driver.finish_block(identifier)
        assert driver.indexes == [0, 3, 4, 5, 6, 7]
        assert envelope == assemble([*(decode_body(frame.body) for frame in frames), *driver.frames[1:]])


@on_virtual_clock
async def test_foreign_block_at_the_same_height_ends_the_job(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        attributes = await driver.on_time_attributes()
        await driver.build(attributes)
        await driver.set_head(envelope := foreign_block(driver, attributes))
        await asyncio.sleep(1)
        assert (driver.builder.source.core.phase, driver.indexes) == (JobPhase.IDLE, [0])
        assert driver.builder.client.live.chain.head.hash == envelope.payload.block_hash


@on_virtual_clock
async def test_announces_building_unless_the_previous_block_was_foreign(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        announced: list[bytes] = []
        core = driver.builder.source.core
        monkeypatch.setattr(
            driver.builder.client.forwarding, "notify_building", lambda: announced.append(core.payload_id)
        )
        attributes = await driver.on_time_attributes()
        first = await driver.build(attributes)
        await driver.set_head(foreign_block(driver, attributes))
        await driver.build_block()
        third = await driver.start_block()
        assert announced == [first, third]


@on_virtual_clock
async def test_builder_survives_the_chain_passing_the_block_being_built(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.start_block()
        await driver.streamed(2)
        driver.builder.client.live.executor.prune_below(100)  # as when blocks derived from L1 become the head
        await asyncio.sleep(1)
        assert driver.indexes == [0, 1]
        await driver.build_block()
        assert driver.indexes == [0, 1, *range(6)]


@on_virtual_clock
async def test_late_subscriber_receives_the_open_block(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        identifier = await driver.start_block()
        await driver.streamed(2)
        received: list[int] = []
        await world.start(world.platform.frame_client(driver.ws_url, lambda frame: received.append(frame.index)))
        await driver.finish_block(identifier)
        assert received == list(range(6))


@pytest.mark.extended
@on_virtual_clock
async def test_long_running_transaction_delays_a_flashblock_after_a_health_frame(world: World, tmp_path: Path) -> None:
    async with running_builder(
        tmp_path, with_slow_processor(world.platform), block_time_s=10, flashblock_time_ms=100
    ) as driver:
        long = await driver.send(0, to=None, value=0, gas_limit=16_777_216, data=bytes.fromhex(SPIN))
        await driver.start_block()
        await driver.streamed(5)
        assert driver.positions(long) == [(1, 3)], (
            "above the gas share of index 1, aborted in 2, and without a deadline in 3"
        )
        assert [frame.stream_idle for frame in driver.health] == [True]


@on_virtual_clock
async def test_arrival_wakes_a_builder_that_had_nothing_to_execute(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.start_block()
        await asyncio.sleep(0.2)  # index 2 is due in 90 ms
        included = driver.builder.source._candidates._builder.packer.included
        await driver.send(0)
        await asyncio.sleep(0.06)
        assert len(included) == 1
        await driver.send_bundle(driver.transfer(1))
        await asyncio.sleep(0.01)
        assert len(included) == 2


@on_virtual_clock
async def test_transaction_above_the_gas_maximum_is_dropped(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform, max_gas_per_txn=20_000) as driver:
        await driver.send(0)
        assert (await driver.build_block()).payload.transactions == ()
        assert len(driver.builder.client.live.pool) == 0


@on_virtual_clock
async def test_gas_limit_throttles_filling(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        await driver.authenticated.call("miner_setGasLimit", hex(5 * 21_000))
        for account in range(8):
            await driver.send(account)
        await driver.build_block()
        assert [len(one.diff.transactions) for one in driver.frames] == [0, 1, 1, 1, 1, 1]
        assert driver.frames[0].base.gas_limit == driver.head.gas_limit, "the header keeps the attributes' limit"


@on_virtual_clock
async def test_minimum_tip_holds_back_pooled_transactions_and_bundles(world: World, tmp_path: Path) -> None:
    async with running_builder(tmp_path, world.platform) as driver:
        pooled = await driver.send(0, tip=99)
        await driver.send_bundle(bundled := driver.transfer(1, tip=98))
        await driver.authenticated.call("miner_setGasPrice", hex(100))
        enough = await driver.send(2, tip=100)
        assert (await driver.build_block()).payload.transactions == (enough,)
        await driver.authenticated.call("miner_setGasPrice", "0x0")
        assert (await driver.build_block()).payload.transactions == (pooled, bundled)


@on_virtual_clock
async def test_flashblock_whose_parent_was_discarded_while_it_was_built_is_dropped(world, tmp_path, monkeypatch):
    async with running_builder(tmp_path, world.platform) as driver:
        live, publish = driver.builder.client.live, FlashblockPublisher.publish
        genesis = live.chain.head
        await driver.build_block()
        late = []
        monkeypatch.setattr(FlashblockPublisher, "publish", lambda *arguments: late.append(arguments))
        await driver.start_block()
        await until(lambda: late)
        live.chain.restart_at(genesis)  # as in a rewind below the blocks in memory
        live.executor.prune_below(3)
        streamed = len(driver.frames)
        publish(*late[0])
        await asyncio.sleep(1)
        assert len(driver.frames) == streamed
