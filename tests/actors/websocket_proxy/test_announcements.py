"""Every subscriber learns of gaps and rewinds, live or from the backlog, and gets nothing of a discarded chain."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import orjson
import pytest
import structlog
from websockets.asyncio.client import connect

from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.chaos.simulation.kernel import running_process
from flashblocks.chaos.simulation.proxy import PUBLIC_PORT, Subscribers
from flashblocks.wire.frames import AnnounceGapFrame, RewindFrame, SealedFrame, decode_frame
from flashblocks.wire.hexadecimal import data
from tests.actors.websocket_proxy.upstreams import ProxyHarness, block_hash, flashblock_frame, last_index
from tests.support.virtual_clock import on_virtual_clock

DELIVERY_S = 0.05
TIMEOUTS_S = 10.0
REWIND = RewindFrame(2, 7, block_hash(7, last_index), 1, "test")


def blocks(*numbers, epoch=1):
    return [flashblock_frame(number, index, epoch=epoch) for number in numbers for index in range(last_index + 1)]


async def start_proxy(world, **options):
    """Start a proxy on the virtual clock, and return its upstream, which replays nothing."""
    upstream = await world.start(world.platform.frame_server("127.0.0.1", 0))
    settings = Settings(port=PUBLIC_PORT, upstream_ws=[f"ws://127.0.0.1:{upstream.port}"], **options)

    def create(platform):
        return WebsocketProxy(settings, structlog.get_logger(), platform, partial(Subscribers, running_process()))

    world.spawn("proxy", create)
    await asyncio.sleep(1)
    return upstream


async def publish(upstream, *frames, link=0, wait_s=TIMEOUTS_S):
    for frame in frames:
        upstream.send(upstream.peers[link], frame)
    await asyncio.sleep(wait_s)


async def subscribe(world, start=None):
    """Return the list that receives a new subscriber's frames."""
    received = []
    await world.start(world.platform.frame_client(f"ws://proxy:{PUBLIC_PORT}", received.append, start=lambda: start))
    await asyncio.sleep(TIMEOUTS_S)
    return received


def without_lineage(frames):
    return [frame for frame in frames if not isinstance(frame, RewindFrame | SealedFrame)]


@on_virtual_clock
async def test_gaps_are_announced_live_and_at_the_same_place_in_the_backlog(world):
    upstream = await start_proxy(world)
    live = await subscribe(world)
    before, after = blocks(7)[:2], blocks(8)[1:]
    await publish(upstream, *before, *after)
    gaps = [AnnounceGapFrame(7, 2, 2), AnnounceGapFrame(8, 0, 0)]
    assert live == [*before, *gaps, *after]
    assert await subscribe(world, (7, 0)) == live
    assert await subscribe(world, (7, 2)) == [*gaps, *after]
    assert await subscribe(world, (8, 1)) == after
    assert await subscribe(world, (6, 1)) == [AnnounceGapFrame(6, 1, 1), *live]
    assert len(upstream.peers) == 1, "the links for the replay and the history are closed"


@on_virtual_clock
async def test_rewind_is_announced_and_its_discarded_blocks_leave_the_backlog(world):
    upstream = await start_proxy(world)
    live = await subscribe(world)
    await publish(upstream, *blocks(7, 8, 9), REWIND)
    assert live == [*blocks(7, 8, 9), REWIND]
    late = await subscribe(world, (7, 0))
    assert late[:2] == [REWIND, SealedFrame(7, REWIND.block_hash, 2)]
    assert without_lineage(late) == blocks(7)


@pytest.mark.parametrize("rebuilt", [(8,), (8, 9, 10)])
@on_virtual_clock
async def test_history_that_a_rewind_has_overtaken_is_not_served(world, rebuilt):
    upstream = await start_proxy(world)
    await publish(upstream, *blocks(10), wait_s=DELIVERY_S)
    live, history = upstream.peers
    await publish(upstream, REWIND, *blocks(*rebuilt, epoch=2), wait_s=DELIVERY_S)
    for frame in blocks(8, 9):
        upstream.send(history, frame)
    assert without_lineage(await subscribe(world, (8, 0))) == blocks(*rebuilt, epoch=2)
    assert upstream.peers == [live]


@on_virtual_clock
async def test_history_is_served_after_rewinds_that_keep_the_first_flashblock(world):
    upstream = await start_proxy(world)
    shallow = RewindFrame(3, 10, block_hash(10, last_index), 2, "test")
    await publish(upstream, REWIND, *blocks(10, epoch=2), shallow, wait_s=DELIVERY_S)
    await publish(upstream, *blocks(8, 9, epoch=2), link=1)
    assert without_lineage(await subscribe(world, (8, 0))) == blocks(8, 9, 10, epoch=2)


@on_virtual_clock
async def test_restarted_chain_replaces_the_backlog(world):
    upstream = await start_proxy(world)
    await publish(upstream, *blocks(100, epoch=9))
    for number in range(1, 6):
        await publish(upstream, *blocks(number), wait_s=2)
    assert await subscribe(world, (4, 0)) == blocks(4, 5)


@pytest.mark.usefixtures("idle_clock")
async def test_each_kind_of_subscriber_gets_each_rewind_once_whether_it_connects_before_or_after():
    rewinds = [REWIND, RewindFrame(3, 8, block_hash(8, last_index), 2, "test")]
    as_json = [
        {
            "rewind": {
                "block_number": each.number,
                "block_hash": data(each.block_hash),
                "epoch": each.epoch,
                "reason": "test",
            }
        }
        for each in rewinds
    ]
    rebuilt = flashblock_frame(9, 0, epoch=3)
    async with ProxyHarness() as cluster, AsyncExitStack() as stack:

        async def join(query="", **options):
            return await stack.enter_async_context(connect(cluster.url + query, **options))

        for frames in ([*rewinds, rebuilt], []):
            plain = await join()
            opted_in = await join("?announce=true")
            native = await join(subprotocols=["flashblocks.frame.v4"])
            for frame in frames:
                cluster.conductors[0].server.publish(frame)
            assert orjson.loads(await plain.recv())["index"] == 0
            assert [orjson.loads(await opted_in.recv()) for _ in rewinds] == as_json
            received = []
            while (frame := decode_frame(await native.recv())) != rebuilt:
                received.append(frame)
            assert [each for each in received if isinstance(each, RewindFrame)] == rewinds


@pytest.mark.usefixtures("idle_clock")
async def test_rebuilt_block_that_is_shorter_than_the_discarded_one_is_named_as_the_predecessor():
    async with ProxyHarness() as cluster, connect(cluster.url) as subscriber:
        for frame in (*blocks(7, 8), flashblock_frame(8, last_index + 1), REWIND, *blocks(8, 9, epoch=2)):
            cluster.conductors[0].server.publish(frame)
        while (metadata := orjson.loads(await subscriber.recv())["metadata"])["block_number"] < 9:
            pass
    assert metadata["prev_flashblock_id"] == f"8-{last_index}"


@on_virtual_clock
async def test_flashblock_that_fills_a_gap_is_sent_in_the_current_epoch(world):
    upstream = await start_proxy(world)
    live = await subscribe(world)
    first, _, last = blocks(7, epoch=2)
    await publish(upstream, first)
    await publish(upstream, last, wait_s=DELIVERY_S)
    await publish(upstream, flashblock_frame(7, 1, epoch=1), link=1)
    assert live == blocks(7, epoch=2)


@on_virtual_clock
async def test_subscriber_that_knows_only_the_first_of_two_rewinds_resumes_after_the_second(world):
    upstream = await start_proxy(world)
    second = RewindFrame(3, 8, block_hash(8, last_index), 2, "test")
    await publish(upstream, REWIND, *blocks(8, 9, epoch=2), second, *blocks(9, epoch=3))
    received = await subscribe(world, Query("/ws", (9, 2), {}, rewind_epoch=REWIND.epoch))
    assert without_lineage(received) == blocks(9, epoch=3)


@on_virtual_clock
async def test_stream_resumes_at_an_upstream_that_has_restarted(world):
    upstream = await start_proxy(world)
    live = await subscribe(world)
    await publish(upstream, flashblock_frame(7, 0))
    await upstream.close()

    def replay(query):
        return [frame for frame in blocks(7) if frame.key >= query.start]

    await world.start(world.platform.frame_server("127.0.0.1", upstream.port, greet=replay))
    await asyncio.sleep(TIMEOUTS_S)
    assert live == blocks(7)


@on_virtual_clock
async def test_stream_continues_from_the_upstreams_that_replace_the_old_one(world):
    old = await start_proxy(world)
    live = await subscribe(world)
    new = [await world.start(world.platform.frame_server("127.0.0.1", 0)) for _ in range(2)]
    slot = world.network.slots["proxy"]
    slot.process.spawn(
        slot.component.update_addresses(Settings(upstream_ws=[f"ws://127.0.0.1:{each.port}" for each in new]))
    )
    await asyncio.sleep(1)
    for number, upstream in enumerate(new, 7):
        await publish(upstream, *blocks(number))
    assert (live, old.peers) == (blocks(7, 8), [])


@on_virtual_clock
async def test_proxy_is_ready_only_while_a_connected_upstream_delivers_flashblocks(world):
    upstream = await start_proxy(world)
    status = world.network.slots["proxy"].component.status
    stale_s = Settings(upstream_ws=["ws://upstream"]).stale_after_ms / 1000
    assert not status()["ready"]
    await publish(upstream, *blocks(7), wait_s=stale_s - DELIVERY_S)
    assert status()["ready"]
    await asyncio.sleep(2 * DELIVERY_S)
    assert not status()["ready"]
    await publish(upstream, *blocks(8), wait_s=DELIVERY_S)
    assert status()["ready"]
    await upstream.close()
    await asyncio.sleep(DELIVERY_S)
    assert not status()["ready"]


@on_virtual_clock
async def test_history_of_the_chain_before_a_restart_is_no_longer_fetched(world):
    upstream = await start_proxy(world, history_wait_ms=60_000, resume_wait_ms=60_000)
    await publish(upstream, *blocks(100, epoch=9))
    live, _ = upstream.peers
    for number in range(1, 6):
        await publish(upstream, *blocks(number), wait_s=2)
    assert upstream.peers == [live]


@on_virtual_clock
async def test_change_of_addresses_keeps_the_links_that_stay_and_closes_the_others(world):
    servers = [
        await start_proxy(world),
        *[await world.start(world.platform.frame_server("127.0.0.1", 0)) for _ in range(2)],
    ]
    urls = [f"ws://127.0.0.1:{each.port}" for each in servers]
    slot = world.network.slots["proxy"]
    peers = []
    for count in (3, 2):
        slot.process.spawn(slot.component.update_addresses(Settings(upstream_ws=urls[:count])))
        await asyncio.sleep(1)
        peers.append([peer for each in servers for peer in each.peers])
    assert len(peers[0]) == 3 and peers[1] == peers[0][:2]


@on_virtual_clock
async def test_subscriber_whose_position_may_be_on_a_discarded_branch_is_not_kept_waiting(world):
    upstream = await start_proxy(world, resume_wait_ms=60_000)
    await publish(upstream, *blocks(7, 8, 9), REWIND, *blocks(8, epoch=2))
    received = await subscribe(world, (9, 2))
    await publish(upstream, flashblock_frame(9, 0, epoch=2))
    assert received[-1] == flashblock_frame(9, 0, epoch=2)
