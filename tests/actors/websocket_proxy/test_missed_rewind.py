"""A subscriber that was disconnected during a rewind receives the rebuilt blocks, or is told of the gap."""

import asyncio
from contextlib import AsyncExitStack, aclosing

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from flashblocks.client import stream
from flashblocks.websocket_proxy.actions import AnnounceGapAction, DeliverAction, RequestReplayAction
from flashblocks.websocket_proxy.conversion import event_from_frame
from flashblocks.websocket_proxy.ordering import StreamMerger
from flashblocks.wire.frames import RewindFrame
from tests.actors.websocket_proxy.upstreams import ProxyHarness, block_hash, flashblock_frame, last_index, position_of
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")

REWIND = RewindFrame(2, 7, block_hash(7, last_index), 1, "test")


def blocks(*numbers, epoch):
    return [flashblock_frame(number, index, epoch=epoch) for number in numbers for index in range(last_index + 1)]


async def rewind_and_rebuild(cluster):
    cluster.conductors[0].server.publish(REWIND)
    cluster.conductors[0].publish(*blocks(8, 9, epoch=2))
    await until(lambda: cluster.proxy.core.ordering.next_position == (9, last_index + 1))


@pytest.mark.parametrize(
    ("query", "first"),
    [
        ("from=8.2&rewind_epoch=0", (8, 0)),
        ("from=20.0&rewind_epoch=1", (8, 0)),
        ("from=7.1&rewind_epoch=0", (7, 1)),
        ("from=8.2&rewind_epoch=2", (8, 2)),
        ("from=8.2", (8, 2)),
    ],
)
async def test_proxy_resumes_after_the_target_of_a_missed_rewind(query, first):
    async with ProxyHarness() as cluster:
        cluster.conductors[0].publish(*blocks(7, 8, epoch=1))
        await rewind_and_rebuild(cluster)
        async with connect(f"{cluster.url}?{query}") as subscriber:
            assert position_of(await subscriber.recv()) == first


@pytest.mark.parametrize("epoch", ["-1", "x", "1" * 20])
async def test_malformed_rewind_epoch_is_rejected(epoch):
    async with ProxyHarness() as cluster:
        with pytest.raises(InvalidStatus, match="400"):
            await connect(f"{cluster.url}?from=8.0&rewind_epoch={epoch}")


async def test_client_receives_the_blocks_that_were_rebuilt_while_it_was_disconnected():
    gaps = []
    async with ProxyHarness() as cluster:
        cluster.conductors[0].publish(*blocks(7, 8, epoch=1))
        async with aclosing(stream(cluster.url, (7, 0), on_gap=lambda *gap: gaps.append(gap))) as flashblocks:
            for _ in blocks(7, 8, epoch=1):
                await anext(flashblocks)
            for connection in list(cluster.proxy._subscribers._announcement_subscribers):
                connection.transport.abort()
            await rewind_and_rebuild(cluster)  # the client reconnects only when it is iterated again
            first = await asyncio.wait_for(anext(flashblocks), 30)
    assert (first.number, first.index, gaps) == (8, 0, [])


@pytest.mark.parametrize("restored_head", [8, 30])
async def test_client_is_told_of_a_restore_and_receives_every_later_block(restored_head):
    notices = []
    restore = RewindFrame(1_800_000_000, 7, block_hash(7, last_index), 0, "restored")
    rebuilt = blocks(*range(8, restored_head + 1), epoch=restore.epoch + 1)
    async with ProxyHarness() as restored, AsyncExitStack() as original:
        cluster = await original.enter_async_context(ProxyHarness())
        restored.conductors[0].server.publish(restore)
        restored.conductors[0].publish(*rebuilt)
        await until(lambda: restored.proxy.core.ordering.next_position == (restored_head, last_index + 1))
        cluster.conductors[0].server.publish(RewindFrame(50, 9, block_hash(9, last_index), 3, "earlier"))
        cluster.conductors[0].publish(*blocks(10, epoch=50))
        callbacks = dict.fromkeys(("on_gap", "on_rewind"), lambda *notice: notices.append(notice))
        async with aclosing(stream([cluster.url, restored.url], **callbacks)) as flashblocks:
            for _ in blocks(10, epoch=50):
                await anext(flashblocks)
            await original.aclose()
            received = [await anext(flashblocks) for _ in rebuilt]
    assert [(each.number, each.index) for each in received] == [each.key for each in rebuilt]
    assert notices == [(7, "restored")]


async def test_client_is_told_of_consecutive_rewinds_below_its_first_block():
    targets = []
    async with ProxyHarness() as cluster:
        cluster.conductors[0].publish(flashblock_frame(12, 0))
        async with aclosing(stream(cluster.url, on_rewind=lambda number, _: targets.append(number))) as flashblocks:
            await anext(flashblocks)
            cluster.conductors[0].server.publish(RewindFrame(2, 9, block_hash(9, last_index), 1, "first"))
            cluster.conductors[0].server.publish(RewindFrame(3, 7, block_hash(7, last_index), 2, "second"))
            cluster.conductors[0].publish(*blocks(8, epoch=3))
            assert (await anext(flashblocks)).number == 8
    assert targets == [9, 7]


@pytest.mark.parametrize("resumable", [False, True])
def test_merger_fills_or_announces_the_rebuilt_block_after_a_rewind_discards_all_it_delivered(resumable):
    merger = StreamMerger()
    merger.on_upstream_up(0, resumable)
    merger.on_flashblock(event_from_frame(0, flashblock_frame(8, 0)), 0.0)
    merger.on_rewind(REWIND, 0.0)
    assert merger.next_position == (8, 0)
    later = event_from_frame(0, flashblock_frame(9, 0, epoch=2))
    expected = [RequestReplayAction(0, (8, 0))] if resumable else [AnnounceGapAction(8, 0, 0), DeliverAction(later)]
    assert merger.on_flashblock(later, 0.0) == expected
    if resumable:
        for frame in blocks(8, epoch=2):
            merger.on_flashblock(event_from_frame(0, frame), 0.0)
        assert (merger.last.key, merger.counters.gaps_filled) == ((9, 0), 1)
    merger.check()
