"""A proxy and its subscribers catch up with full blocks over links of three times the chain's rate."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import structlog
from websockets.asyncio.client import ClientConnection, connect

from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.settings import Settings
from flashblocks.wire.frames import FlashblockFrame, decode_frame
from tests.actors.websocket_proxy.upstreams import FakeConductor, flashblock_frame, last_index
from tests.support.idle_clock import IdleClock
from tests.support.narrow_link import NarrowLink
from tests.support.waiting import until

FLASHBLOCK_BYTES = 100_000
INTERVAL_S = 0.2
MBIT_PER_S = 12


class Edge:
    """Three conductors, of which the first leads, and a proxy."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.conductors = [FakeConductor() for _ in range(3)]
        self.frames: list[FlashblockFrame] = []
        self._stack = stack

    async def start_proxy(self, mbit_per_s: float, **settings: int) -> None:
        urls = [await each.start() for each in self.conductors]
        for each in self.conductors:
            self._stack.push_async_callback(each.server.close)
        self.link = await self._stack.enter_async_context(NarrowLink(mbit_per_s))
        own = Settings(port=0, upstream_ws=[await self.link.to(url) for url in urls], **settings)
        self.proxy = WebsocketProxy(own, structlog.get_logger())
        await self.proxy.start()
        self._stack.push_async_callback(self.proxy.close)
        await until(lambda: all(each["connected"] for each in self.proxy.status()["upstreams"]))

    def commit(self, count: int, size: int = FLASHBLOCK_BYTES) -> None:
        """Commit flashblocks that the proxy does not receive."""
        for _ in range(count):
            number, index = divmod(len(self.frames), last_index + 1)
            self.frames.append(flashblock_frame(100 + number, index, size=size))
            for each in self.conductors:
                each.committed.append(self.frames[-1])

    async def publish(self, count: int, size: int = FLASHBLOCK_BYTES) -> None:
        for _ in range(count):
            self.commit(1, size)
            self.conductors[0].server.publish(self.frames[-1])
            await asyncio.sleep(INTERVAL_S)

    async def subscribe(self, mbit_per_s: float, start: tuple[int, int] | None = None) -> ClientConnection:
        link = await self._stack.enter_async_context(NarrowLink(mbit_per_s))
        url = await link.to(f"ws://127.0.0.1:{self.proxy.port}/ws")
        url += "" if start is None else f"?from={start[0]}.{start[1]}"
        return await self._stack.enter_async_context(
            connect(url, subprotocols=["flashblocks.frame.v4"], max_size=None, max_queue=None)
        )

    async def expect_stream(self, subscriber: ClientConnection, first: int = 0) -> None:
        """Assert that the subscriber receives every flashblock from the `first` on, and nothing else."""
        for frame in self.frames[first:]:
            received = decode_frame(await asyncio.wait_for(subscriber.recv(), 60))
            assert isinstance(received, FlashblockFrame), received
            assert received.key == frame.key


@pytest.fixture
async def edge(idle_clock: IdleClock) -> AsyncIterator[Edge]:
    idle_clock.speed = 20
    async with AsyncExitStack() as stack:
        yield Edge(stack)


@pytest.mark.parametrize(
    ("missed", "size"), [pytest.param(20, FLASHBLOCK_BYTES, marks=pytest.mark.extended), (1, 2_000_000)]
)
async def test_proxy_fills_a_gap_for_as_long_as_the_replay_arrives(edge, missed, size):
    await edge.start_proxy(MBIT_PER_S)
    subscriber = await edge.subscribe(1000)
    await edge.publish(3)
    edge.commit(missed, size)
    await edge.publish(10)
    await edge.expect_stream(subscriber)


async def test_proxy_announces_a_gap_once_its_replay_stalls(edge):
    await edge.start_proxy(MBIT_PER_S)
    await edge.publish(3)
    edge.commit(1, 2_000_000)
    await edge.publish(3)
    edge.link.mbit_per_s = 0.01
    await until(lambda: edge.proxy.status()["stream"]["gaps_announced"], wait_s_max=1.5)


@pytest.mark.extended
async def test_subscriber_that_resumes_is_not_closed_while_it_gains_on_the_stream(edge):
    await edge.start_proxy(1000, backlog_blocks=50)
    await edge.publish(150)
    subscriber = await edge.subscribe(MBIT_PER_S, edge.frames[0].key)
    await edge.publish(50)
    await edge.expect_stream(subscriber)


@pytest.mark.extended
async def test_subscriber_is_not_closed_when_the_proxy_catches_up_faster_than_it_can_read(edge):
    await edge.start_proxy(1000)
    subscriber = await edge.subscribe(MBIT_PER_S)
    await edge.publish(3)
    edge.commit(100)
    await asyncio.sleep(100 * INTERVAL_S)
    await edge.link.disconnect()
    await edge.publish(40)
    await edge.expect_stream(subscriber)


@pytest.mark.release
async def test_subscriber_below_the_chains_rate_is_closed_after_a_burst_too(edge):
    await edge.start_proxy(1000)
    await edge.subscribe(1)
    await edge.publish(3)
    await asyncio.sleep(2)
    await edge.publish(130)
    assert edge.proxy.status()["serving"]["lagged_connections"] == 1


@pytest.mark.extended
async def test_subscriber_resumes_at_a_new_proxy_whose_history_takes_long_to_fetch(edge):
    edge.commit(45)
    await edge.start_proxy(MBIT_PER_S)
    subscriber = await edge.subscribe(1000, edge.frames[1].key)
    await edge.publish(20)
    await edge.expect_stream(subscriber, 1)


@pytest.mark.extended
async def test_subscriber_ahead_of_a_proxy_that_is_catching_up_gets_no_duplicates(edge):
    await edge.start_proxy(MBIT_PER_S)
    await edge.publish(3)
    edge.commit(30)
    await asyncio.sleep(30 * INTERVAL_S)
    await edge.link.disconnect()
    subscriber = await edge.subscribe(1000, edge.frames[-1].key)
    await edge.publish(10)
    await edge.expect_stream(subscriber, 32)
