"""Counting the clients that answer a ping, on real sockets."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.server import ExtraPaths, RpcServer
from flashblocks.actors.links.websocket.connections import READ_BYTES_MAX
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.pings import parse_ping_params
from flashblocks.actors.links.websocket.transaction_link import (
    ForwardingClient,
    ForwardingEndpoint,
)
from flashblocks.wire.frames import HealthFrame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.transactions import PATH, ForwardedTransaction
from tests.actors.links.websocket.helpers import Inbox, start_server
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")

SECRET = bytes(range(32))


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


async def subscribe(stack, *names_and_secrets):
    server = FrameServer("127.0.0.1", 0, own_secret=SECRET)
    url = await start_server(server)
    stack.push_async_callback(server.close)
    clients = [FrameClient(url, Inbox(), name=name, secret=secret) for name, secret in names_and_secrets]
    for client in clients:
        await client.start()
        stack.push_async_callback(client.close)
    await until(lambda: len(server.peers) == len(clients) and all(client.connected for client in clients))
    return server, clients


async def test_stream_counts_each_authenticated_name_once(stack):
    server, _ = await subscribe(stack, ("a", SECRET), ("a", SECRET), ("b", SECRET), ("c", None), ("d", bytes(32)))
    assert await server.pings.count(5) == 2


async def test_silent_subscriber_does_not_count(stack):
    server, (silent, _) = await subscribe(stack, ("a", SECRET), ("b", SECRET))
    silent._connection.transport.pause_reading()
    assert await server.pings.count(0.05) == 1
    assert await asyncio.wait_for(server.pings.count(60, enough=1), 2) == 1
    silent._connection.transport.resume_reading()
    assert await server.pings.count(5) == 2


async def test_subscriber_counts_while_it_reads_the_data_ahead_of_a_ping(stack):
    server, _ = await subscribe(stack, ("a", SECRET))
    server.pings.add(server.peers[0], "a", lambda: None)  # the ping does not arrive in time
    server.publish(HealthFrame(200, "x" * READ_BYTES_MAX))
    assert await server.pings.count(0.2) == 1


async def test_pool_counts_authenticated_links_also_while_it_handles_a_batch(stack):
    started = asyncio.Event()
    finish = asyncio.Event()

    async def on_batch(*_):
        started.set()
        await finish.wait()

    endpoint = ForwardingEndpoint(on_batch, SECRET)
    server = RpcServer(
        "127.0.0.1", 0, {}, name="pool", log=structlog.get_logger(), paths=ExtraPaths(links={PATH: endpoint})
    )
    await server.start()
    stack.push_async_callback(server.close)
    stack.callback(finish.set)
    clients = [ForwardingClient(server.url, Inbox(), secret=secret) for secret in (SECRET, None)]
    for client in clients:
        client.start()
        stack.push_async_callback(client.close)
    await until(lambda: all(client.connected for client in clients))
    assert await endpoint.pings.count(5) == 1
    for client in clients:
        client.forward([ForwardedTransaction(0, b"raw", b"")])
    await started.wait()
    assert await endpoint.pings.count(0.05) == 1


@pytest.mark.parametrize("params", [(), (0.4,), ("0.4", 1), (0, 1), (60, 1), (0.4, "1")])
def test_invalid_parameters_are_rejected(params):
    with pytest.raises(WireError):
        parse_ping_params(params)
