"""The builder on real sockets: its JSON stream, subscriber limit and metrics. Only eventual outcomes are asserted."""

import asyncio
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock_json import decode_json
from tests.actors.builder.builder_driver import running_builder
from tests.support.waiting import WAIT_S_MAX, until

BLOCK_TIME_S = 60  # outlasts any stall of this process


async def test_json_and_binary_subscribers_receive_the_payload(tmp_path: Path) -> None:
    async with (
        running_builder(tmp_path, REAL_PLATFORM, block_time_s=BLOCK_TIME_S) as driver,
        connect(driver.ws_url) as subscriber,
    ):
        await until(lambda: len(driver.builder.stream.peers) == 2, "both subscribers are connected")
        raw = await driver.send(0)
        identifier = await driver.build()
        await until(lambda: driver.positions(raw), "the transaction is streamed")
        envelope = await driver.engine.get_payload(identifier)
        await driver.streamed(len(driver.builder.source.publisher.published))
        assert envelope == assemble(driver.frames)
        async with asyncio.timeout(WAIT_S_MAX):
            assert [decode_json(await subscriber.recv()) for _ in driver.frames] == driver.frames


async def test_subscriber_limit_of_zero_means_no_limit(tmp_path: Path) -> None:
    async with running_builder(tmp_path, REAL_PLATFORM, ws_subscriber_limit=0) as driver, connect(driver.ws_url):
        await until(lambda: len(driver.builder.stream.peers) == 2, "both subscribers are connected")


async def test_rejects_subscribers_above_the_limit(tmp_path: Path) -> None:
    async with running_builder(tmp_path, REAL_PLATFORM, ws_subscriber_limit=2) as driver, connect(driver.ws_url):
        await until(lambda: len(driver.builder.stream.peers) == 2, "both subscribers are connected")
        with pytest.raises(InvalidStatus, match="429"):
            await connect(driver.ws_url)


async def test_metrics_use_op_rbuilder_names(tmp_path: Path) -> None:
    async with running_builder(tmp_path, REAL_PLATFORM, block_time_s=BLOCK_TIME_S) as driver:
        await driver.build()
        await driver.streamed(2)
        text = (await driver.rpc.get("/metrics"))[1] + (await driver.authenticated.get("/metrics"))[1]
        for name in (
            b"op_rbuilder_messages_sent_count ",
            b"op_rbuilder_flashblock_build_duration_count",
            b"op_rbuilder_flashblock_byte_size_histogram_sum",
            b'op_rbuilder_flashblock_publish_timing_milliseconds{flashblock_index="1",quantile="0.5"}',
            b"op_rbuilder_state_root_calculation_duration_sum",
            b"op_rbuilder_fcu_arrival_delay",
        ):
            assert name in text
