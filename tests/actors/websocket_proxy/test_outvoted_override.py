"""What subscribers see when a quorum replaces, or adopts, the flashblocks of a leader override."""

import asyncio
from contextlib import aclosing

import orjson
import pytest
from msgspec.structs import replace
from websockets.asyncio.client import connect

from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.client import stream
from flashblocks.wire.frames import OUTVOTED_REASON
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import LOG
from tests.actors.websocket_proxy.upstreams import ProxyHarness, block_hash, flashblock_frame, last_index, position_of
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")

BASE = (7, block_hash(7, last_index))


def blocks(*numbers, **fields):
    return [flashblock_frame(number, index, **fields) for number in numbers for index in range(last_index + 1)]


def on_other_branch(frame):
    parent_hash = frame.parent_hash if frame.number == 8 else frame.parent_hash[::-1]
    return replace(frame, parent_hash=parent_hash, block_hash=frame.block_hash[::-1])


ALONE = list(map(on_other_branch, blocks(8, 9, 10, transaction=b"\x02alone")))
OVERRIDE = [replace(each, override_base=BASE) for each in ALONE[:-3]]


def announcement(epoch):
    return {"rewind": {"block_number": 7, "block_hash": data(BASE[1]), "epoch": epoch, "reason": OUTVOTED_REASON}}


async def lead_alone(cluster):
    cluster.conductors[0].publish(*blocks(7), *OVERRIDE)
    cluster.conductors[0].committed.clear()
    await until(lambda: cluster.proxy.core.ordering.next_position == (9, last_index + 1))


async def receive(subscriber, count):
    return [await asyncio.wait_for(subscriber.recv(), 30) for _ in range(count)]


async def take(flashblocks, count):
    return [
        (each.number, each.index) for each in [await asyncio.wait_for(anext(flashblocks), 30) for _ in range(count)]
    ]


@pytest.mark.parametrize("epoch", [1, 2])
@pytest.mark.parametrize("dialect", ["flashblocks", "subblocks"])
async def test_json_subscribers_get_a_rewind_and_then_the_quorums_blocks(dialect, epoch):
    quorum = blocks(8, 9, epoch=epoch)
    async with ProxyHarness(2, stream_dialect=dialect) as cluster:
        await lead_alone(cluster)
        resume_url = f"{cluster.url}?announce=true&from=9.3&rewind_epoch=0"
        async with connect(resume_url) as live:
            await until(lambda: cluster.proxy.status()["subscribers"])
            cluster.conductors[1].publish(*quorum[:2])
            received = await receive(live, 3)
            cluster.conductors[0].publish(OVERRIDE[2])  # it still leads alone
            await until(lambda: cluster.proxy.core.ordering.counters.stale_epochs)
            cluster.conductors[1].publish(*quorum[2:])
            received += await receive(live, len(quorum) - 2)
        assert orjson.loads(received[0]) == announcement(epoch)
        assert list(map(position_of, received[1:])) == [each.key for each in quorum]
        assert not any(b"alone".hex() in each for each in received)
        async with connect(resume_url) as resumed:
            assert await receive(resumed, len(received)) == received


async def test_rewind_is_not_replayed_to_a_subscriber_far_beyond_the_override():
    async with ProxyHarness(2, backlog_blocks=1) as cluster:
        await lead_alone(cluster)
        cluster.conductors[1].publish(*blocks(*range(8, 21), epoch=2))
        await until(lambda: cluster.proxy.core.ordering.next_position == (20, last_index + 1))
        async with connect(f"{cluster.url}?announce=true&from=20.1&rewind_epoch=0") as subscriber:
            assert position_of(await subscriber.recv()) == (20, 1)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_adopted", [False, True])
async def test_client_reports_a_rewind_unless_the_blocks_are_adopted(is_adopted, is_restarted):
    reported = []
    quorum = [replace(each, epoch=2) for each in blocks(7) + (ALONE if is_adopted else blocks(8, 9, 10))]
    callbacks = dict.fromkeys(("on_gap", "on_rewind"), lambda *arguments: reported.append(arguments))
    async with ProxyHarness(2) as cluster:
        await lead_alone(cluster)
        async with aclosing(stream(cluster.url, (7, 0), **callbacks)) as flashblocks:
            await take(flashblocks, 9)
            if is_restarted:
                settings = replace(cluster.proxy._settings, port=cluster.proxy.port)
                await cluster.proxy.close()
                await until(lambda: not cluster.conductors[1].server.peers)
                for conductor in cluster.conductors:
                    conductor.committed = quorum[:-3]
                cluster.proxy = WebsocketProxy(settings, LOG)
                await cluster.proxy.start()
                await cluster.conductors[1].wait_for_peers(1)
            cluster.conductors[1].publish(*quorum[-3 if is_restarted else 0 :])
            expected = [each.key for each in quorum if each.number >= (10 if is_adopted else 8)]
            assert await take(flashblocks, len(expected)) == expected
    assert reported == ([] if is_adopted else [(7, OUTVOTED_REASON)])
