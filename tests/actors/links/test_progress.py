"""On a narrow link, no timeout ends a transfer that makes progress."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.conductor.edge import PROBE_S
from tests.actors.links.websocket.helpers import Inbox, flashblock_frame, start_server
from tests.support.idle_clock import IdleClock
from tests.support.narrow_link import NarrowLink
from tests.support.waiting import until

SECRET = bytes(range(32))
BLOCK = "ab" * 2_000_000
UNCOMPRESSED = {"Accept-Encoding": "identity"}
HOSTS = pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])  # a name selects the other HTTP client


@pytest.fixture
async def stack(idle_clock: IdleClock) -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def block_client(stack: AsyncExitStack, link: NarrowLink, host: str) -> RpcClient:
    async def block() -> str:
        return BLOCK

    server = RpcServer("127.0.0.1", 0, {"block": block}, name="peer", log=structlog.get_logger())
    await server.start()
    stack.push_async_callback(server.close)
    await stack.enter_async_context(link)
    client = RpcClient((await link.to(server.url)).replace("127.0.0.1", host), timeout_s=2)
    stack.push_async_callback(client.close)
    await client.get("/healthz", timeout_s=60)  # a name is resolved in a thread, which takes real time
    return client


@HOSTS
async def test_response_may_take_longer_than_the_timeout(stack, idle_clock, host):
    client = await block_client(stack, NarrowLink(12), host)
    idle_clock.speed = 20
    assert await client.call("block", headers=UNCOMPRESSED) == BLOCK


@HOSTS
async def test_response_that_slows_to_a_trickle_times_out(stack, idle_clock, host):
    link = NarrowLink(12)
    client = await block_client(stack, link, host)
    idle_clock.speed = 20
    call = asyncio.create_task(client.call("block", headers=UNCOMPRESSED))
    await until(lambda: link.received_bytes > 500_000)
    link.mbit_per_s = 0.02
    with pytest.raises(RpcNoResponse, match="timed out"):
        await asyncio.wait_for(call, 3)


async def subscribe(stack: AsyncExitStack, link: NarrowLink, server: FrameServer, *clients: dict) -> list[Inbox]:
    stack.push_async_callback(server.close)
    await stack.enter_async_context(link)
    url = await link.to(await start_server(server))
    inboxes = [Inbox() for _ in clients]
    for inbox, options in zip(inboxes, clients, strict=True):
        client = FrameClient(url, inbox, **options)
        await client.start()
        stack.push_async_callback(client.close)
    await until(lambda: len(server.peers) == len(clients))
    return inboxes


@pytest.mark.extended
async def test_subscriber_without_a_secret_is_not_closed_while_a_ping_waits_behind_a_backlog(stack, idle_clock):
    idle_clock.speed = 20
    backlog = [flashblock_frame(7, index, bytes(200_000)) for index in range(20)]
    server = FrameServer("127.0.0.1", 0, greet=lambda query: backlog)
    (inbox,) = await subscribe(stack, NarrowLink(12 / 5), server, {})  # one of a proxy's five links
    await until(lambda: len(inbox.items) >= len(backlog) or server.counters.losses)
    assert server.counters.losses == 0
    assert inbox.items == backlog


@pytest.mark.extended
async def test_subscriber_is_not_closed_while_it_reads_a_message_for_longer_than_the_send_timeout(stack, idle_clock):
    idle_clock.speed = 20
    server = FrameServer("127.0.0.1", 0)
    (inbox,) = await subscribe(stack, NarrowLink(6), server, {"name": "a", "secret": SECRET})
    for index in range(50):
        server.publish(flashblock_frame(7, index, bytes(10 if index > 1 else 5_000_000)))
        await asyncio.sleep(0.3)
    assert server.counters.shed == 0
    await asyncio.wait_for(inbox.wait_for(50), 60)


async def test_proxies_count_as_reachable_while_a_new_leader_republishes(stack, idle_clock):
    idle_clock.speed = 20
    server = FrameServer("127.0.0.1", 0, own_secret=SECRET)
    link = NarrowLink(12 / 4)  # what the followers' replication leaves of the leader's uplink
    inboxes = await subscribe(stack, link, server, *({"name": name, "secret": SECRET} for name in "ab"))
    for index in range(10):
        server.publish(flashblock_frame(7, index, bytes(100_000)), known=True)
    counts = []
    while len(inboxes[0].items) < 10:
        count, _ = await asyncio.gather(server.pings.count(PROBE_S), asyncio.sleep(PROBE_S))
        counts.append(count)
    assert set(counts) == {2}
