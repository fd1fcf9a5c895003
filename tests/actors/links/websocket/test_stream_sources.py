"""Every reader of a stream leaves a silent server in time, and stays with one whose chain is idle."""

import asyncio
from contextlib import AsyncExitStack, aclosing

import pytest
from websockets.asyncio.server import broadcast, serve

from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.actors.links.websocket.connections import parse_query
from flashblocks.actors.links.websocket.stream_sources import Progress
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.chaos.history import ConnectionChanged
from flashblocks.cli.stream import follow_stream
from flashblocks.client import stream
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import RewindFrame, SealedFrame, encode_frame
from tests.actors.links.websocket.helpers import SUBPROTOCOL, flashblock_frame

every_reader = pytest.mark.parametrize("reader", [stream, follow_stream])


class Server:
    """Serves the first `count` flashblocks of block 7."""

    def __init__(self, count, speaks_frames):
        self.count = count
        self.speaks_frames = speaks_frames
        self.connections = []
        self.url = ""

    async def serve(self, connection):
        self.connections.append(connection)
        for index in range((parse_query(connection.request.path).start or (7, 0))[1], self.count):
            await connection.send(self._encode(index))
        await connection.wait_closed()

    def publish(self):
        broadcast(self.connections, self._encode(self.count))
        self.count += 1

    def _encode(self, index):
        frame = flashblock_frame(7, index)
        return encode_frame(frame) if self.speaks_frames else encode_json(decode_body(frame.body)).decode()


@pytest.fixture
async def start(idle_clock):
    idle_clock.speed = 50

    async def start(count, *, speaks_frames=True, **options):
        server = Server(count, speaks_frames)
        options |= {"subprotocols": [SUBPROTOCOL] if speaks_frames else None, "ping_interval": None, "close_timeout": 0}
        listener = await servers.enter_async_context(serve(server.serve, "127.0.0.1", 0, **options))
        server.url = f"ws://127.0.0.1:{listener.sockets[0].getsockname()[1]}/ws"
        return server

    async with AsyncExitStack() as servers:
        yield start


async def next_index(flashblocks, within_s=1):
    async with asyncio.timeout(within_s):
        return (await anext(flashblocks)).index


@every_reader
async def test_reader_resumes_after_its_only_connection_falls_silent(start, reader):
    server = await start(1)
    async with aclosing(reader([server.url])) as flashblocks:
        assert await next_index(flashblocks) == 0
        server.connections[0].transport.pause_reading()
        server.count = 2
        assert await next_index(flashblocks, within_s=9) == 1


@every_reader
async def test_reader_skips_a_server_that_hangs_in_the_handshake(start, reader):
    hung = await start(1, process_request=lambda connection, request: connection.wait_closed())
    async with aclosing(reader([hung.url, (await start(1)).url])) as flashblocks:
        assert await next_index(flashblocks, within_s=6) == 0


@every_reader
@pytest.mark.parametrize("delivered", [0, 2])
async def test_reader_moves_straight_to_the_server_that_is_ahead(start, reader, delivered):
    hung = await start(4, process_request=lambda connection, request: connection.wait_closed())
    servers = [await start(delivered), hung, await start(delivered), await start(4)]
    head = encode_frame(SealedFrame(6, bytes(32), 1))  # other messages do not hide the stall
    asyncio.get_running_loop().call_later(2, broadcast, servers[0].connections, head)
    async with aclosing(reader([each.url for each in servers])) as flashblocks:
        assert [await next_index(flashblocks, within_s=5) for _ in range(4)] == [0, 1, 2, 3]


async def test_reader_leaves_a_stalled_server_of_another_program(start):
    urls = [(await start(count, speaks_frames=False)).url for count in (1, 1, 2)]
    async with aclosing(stream_messages(urls, resume=True)) as flashblocks:
        assert [await next_index(flashblocks, within_s=5) for _ in range(3)] == [0, 0, 1]


@every_reader
async def test_reader_stays_while_the_chain_is_idle_and_when_it_resumes(start, reader):
    own, other = await start(1), await start(1)
    for delay_s, server in ((15, other), (15.5, own), (17, own)):
        asyncio.get_running_loop().call_later(delay_s, server.publish)
    async with aclosing(reader([own.url, other.url])) as flashblocks:
        assert [await next_index(flashblocks, within_s=20) for _ in range(3)] == [0, 1, 2]
        assert len(own.connections) == len(other.connections) == 1
        assert other.connections[0].close_code is not None


@every_reader
async def test_slow_consumer_is_not_taken_for_a_silent_server(start, reader):
    own, other = await start(30), await start(31)
    async with aclosing(reader([own.url, other.url])) as flashblocks:
        assert await next_index(flashblocks) == 0
        await asyncio.sleep(10)
        own.publish()
        assert [await next_index(flashblocks) for _ in range(30)] == list(range(1, 31))
    assert (len(own.connections), len(other.connections)) == (1, 0)


@pytest.mark.parametrize("speaks_frames", [True, False])
async def test_subscriber_records_a_silent_connection_as_lost(start, speaks_frames):
    server = await start(1, speaks_frames=speaks_frames)
    events = []

    def fall_silent():
        server.connections[0].transport.pause_reading()

    asyncio.get_running_loop().call_later(1, fall_silent)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(Subscriber("test", [server.url], events.append, frames=True).run(), 10)
    changes = [(each.up, each.resumes) for each in events if isinstance(each, ConnectionChanged)]
    assert changes[1:] == [(False, speaks_frames), (True, speaks_frames)]


def test_only_a_new_rewind_shows_that_a_server_is_ahead():
    lacks = [Progress((9, 0), 4).lacks(RewindFrame(epoch, 6, bytes(32), 1, "test")) for epoch in (4, 5)]
    assert lacks == [False, True]
