"""The Python client and `watch` on a filtered stream: every match once, and only real gaps."""

import asyncio
from contextlib import aclosing

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve
from websockets.exceptions import InvalidStatus

from flashblocks.cli.stream import SeenFlashblock, follow_stream
from flashblocks.client import preconfirmed, stream
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.keccak import keccak256
from tests.actors.websocket_proxy.filtered_frames import BY_ADDRESS, BY_TOPIC, frames, publish
from tests.actors.websocket_proxy.upstreams import ProxyHarness, block_hash, flashblock_frame, last_index, text_of
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")


async def read_with_client(url, seen):
    callbacks = {"on_gap": lambda *_: seen.append("gap"), "on_rewind": lambda *_: seen.append("rewind")}
    async with aclosing(stream(url, **callbacks)) as flashblocks:
        async for each in flashblocks:
            seen.append((each.number, each.index))


async def read_with_watch(url, seen):
    async with aclosing(follow_stream([url])) as events:
        async for each in events:
            is_flashblock = isinstance(each, SeenFlashblock)
            seen.append((each.number, each.index) if is_flashblock else type(each).__name__[4:].lower())


@pytest.fixture(params=[read_with_client, read_with_watch])
async def follow(request):
    """Return a function that starts reading a URL, and returns the growing list of what was read."""
    tasks = []

    def start(url):
        tasks.append(asyncio.create_task(request.param(url, seen := [])))
        return seen

    yield start
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("query", [BY_ADDRESS, BY_TOPIC, f"{BY_ADDRESS}&{BY_TOPIC}&match=all"])
async def test_skipped_flashblocks_are_no_gap_but_lost_ones_and_rewinds_are_reported(follow, query):
    async with ProxyHarness() as cluster:
        await publish(cluster, frames([7], [(7, 1)]))
        seen = follow(f"{cluster.url}?{query}")
        await until(lambda: seen)
        await publish(cluster, frames(range(8, 13), [(8, 0), (12, 2)]))
        await publish(cluster, [each for each in frames([13, 14], [(14, 1)]) if each.key != (13, 1)])
        cluster.conductors[0].server.publish(RewindFrame(2, 12, block_hash(12, last_index), 1, "test"))
        await publish(cluster, frames([13], [(13, 2)], epoch=2))
        await until(lambda: (13, 2) in seen)
    assert seen == [(7, 1), (8, 0), (12, 2), "gap", (14, 1), "rewind", (13, 2)]


@pytest.mark.parametrize("earlier", [[], [(7, 1)]], ids=["no match yet", "an old match"])
async def test_reconnect_long_after_the_last_match_loses_nothing_and_is_no_gap(follow, earlier):
    async with ProxyHarness(backlog_blocks=3) as cluster:
        subscribers = cluster.proxy._subscribers
        await publish(cluster, frames([7], earlier))
        seen = follow(f"{cluster.url}?{BY_ADDRESS}")
        await until(lambda: len(subscribers))
        await publish(cluster, frames(range(8, 30)))
        assert cluster.proxy._backlog.oldest > (8, 0)
        (connection,) = subscribers._filtered
        subscribers._unregister(connection)
        await publish(cluster, frames([30, 31], [(30, 1), (31, 2)]))
        await connection.close()
        await until(lambda: (31, 2) in seen)
    assert seen == [*earlier, (30, 1), (31, 2)]


async def test_filtered_stream_of_another_program_has_no_gaps(follow):
    async def send_matches(connection):
        for key in ((7, 1), (9, 2)):
            await connection.send(text_of(flashblock_frame(*key)))
        await connection.wait_closed()

    async with serve(send_matches, "127.0.0.1", 0) as server:
        seen = follow(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws/key/filter?{BY_TOPIC}")
        await until(lambda: (9, 2) in seen)
    assert seen == [(7, 1), (9, 2)]


@pytest.mark.parametrize("query", ["", f"?{BY_ADDRESS}"], ids=["unfiltered", "filtered"])
@pytest.mark.parametrize("number", [7, 14])
async def test_preconfirmed_finds_a_transaction_in_any_retained_block(query, number):
    async with ProxyHarness() as cluster:
        await publish(cluster, frames(range(7, 16), [(number, 1)]))
        found = await preconfirmed(cluster.url + query, keccak256(bytes([2, number, 1])))
    assert (found.number, found.index) == (number, 1)


async def test_repeated_filter_parameter_is_rejected():
    async with ProxyHarness() as cluster:
        with pytest.raises(InvalidStatus) as rejected:
            await connect(f"{cluster.url}?{BY_ADDRESS}&addresses=0x{'12' * 20}")
    assert rejected.value.response.status_code == 400
    assert b"'addresses' is repeated" in rejected.value.response.body
