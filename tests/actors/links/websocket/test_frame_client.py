import asyncio
from contextlib import suppress

import pytest
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.frames import Frame, Opcode
from websockets.utils import accept_key

from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.wire.sizes import JSON_BYTES_MAX
from tests.actors.links.websocket.helpers import Inbox, start_server
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")


async def test_reconnects_and_resumes_from_last_position():
    first = FrameServer("127.0.0.1", 0)
    url = await start_server(first)
    incoming = Inbox()
    changes = Inbox()
    last = [(0, 0)]
    client = FrameClient(url, incoming, changes, start=lambda: last[0])
    await client.start()
    await changes.wait_for(1)
    port = first.port
    await first.close()
    assert await changes.wait_for(2) == [True, False]
    assert not client.connected
    last[0] = (9, 4)
    starts = []
    second = FrameServer("127.0.0.1", port, greet=lambda query: starts.append(query.start) or [])
    await second.start()
    assert await changes.wait_for(3) == [True, False, True]
    assert starts == [(9, 4)]
    await client.close()
    await second.close()


@pytest.mark.extended
async def test_detects_hung_peer_by_pong_timeout():
    async def hang(reader, writer):
        request = await reader.readuntil(b"\r\n\r\n")
        key = request.partition(b"Sec-WebSocket-Key: ")[2].partition(b"\r\n")[0].decode()
        upgrade = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        writer.write(f"{upgrade}Sec-WebSocket-Accept: {accept_key(key)}\r\n\r\n".encode())
        await reader.read()
        writer.close()

    async with await asyncio.start_server(hang, "127.0.0.1", 0) as hung:
        url = f"ws://127.0.0.1:{hung.sockets[0].getsockname()[1]}/"
        client = FrameClient(url, Inbox(), changes := Inbox(), ping_interval_s=0.01, pong_timeout_s=0.05)
        await client.start()
        assert (await changes.wait_for(2))[:2] == [True, False]
        await client.close()


async def test_foreign_stream_messages_are_delivered_raw():
    async def send_messages(connection):
        await connection.send("text")
        await connection.send(b"binary")
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0, compression=None) as foreign:
        url = f"ws://127.0.0.1:{foreign.sockets[0].getsockname()[1]}/"
        client = FrameClient(url, frames := Inbox(), on_foreign=(raw := Inbox()))
        await client.start()
        assert await raw.wait_for(2) == ["text", b"binary"]
        assert frames.items == []
        await client.close()


@pytest.mark.extended
async def test_foreign_json_may_exceed_a_frame_and_the_log_names_a_message_that_is_too_large(caplog):
    async def send_messages(connection):
        with suppress(ConnectionClosed):
            await connection.send("x" * JSON_BYTES_MAX)
            await connection.send("x" * (JSON_BYTES_MAX + 1))

    async with serve(send_messages, "127.0.0.1", 0, compression=None) as foreign:
        server = f"127.0.0.1:{foreign.sockets[0].getsockname()[1]}"
        client = FrameClient(f"ws://{server}/ws/key", Inbox(), on_foreign=(raw := Inbox()))
        await client.start()
        await until(lambda: f"closed the stream of ws://{server} at a message that is too large" in caplog.text)
        await client.close()
    assert set(map(len, raw.items)) == {JSON_BYTES_MAX}


class PingCounter(ServerConnection):
    pings = 0

    def process_event(self, event):
        self.pings += isinstance(event, Frame) and event.opcode is Opcode.PING
        super().process_event(event)


async def test_pings_only_after_an_idle_interval(monkeypatch):
    loop = asyncio.get_running_loop()
    ahead_s = []
    monkeypatch.setattr(loop, "time", lambda real=loop.time: real() + sum(ahead_s))
    async with serve(
        PingCounter.wait_closed, "127.0.0.1", 0, ping_interval=None, create_connection=PingCounter
    ) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = FrameClient(url, Inbox(), changes := Inbox(), on_foreign=(received := Inbox()), ping_interval_s=100.0)
        await client.start()
        await changes.wait_for(1)
        (other_end,) = server.connections
        pings = []
        for silent_s in (40, 40, 40, 100, 10, 100, 111):
            ahead_s.append(silent_s)
            await asyncio.sleep(0.01)
            await other_end.send("here")
            await received.wait_for(len(ahead_s))
            await (await other_end.ping())  # the pong follows any ping of the client
            pings.append(other_end.pings)
        await client.close()
    assert pings == [0, 0, 0, 0, 0, 0, 1]


async def test_unfragmented_messages_do_not_overtake_fragmented_ones():
    sent = ["a", ["b", "c"], "d", "ü", b"e", [b"f", b"g"], b"h"]
    received = []

    async def send_messages(connection):
        await until(lambda: client.connected, "the client is connected")
        for message in sent:
            await connection.send(message)
        await connection.wait_closed()

    async with serve(send_messages, "127.0.0.1", 0) as server:
        client = FrameClient(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}", print, on_foreign=received.append)
        await client.start()
        await until(lambda: len(received) == len(sent), "all messages are received")
        await client.close()
    assert received == ["a", "bc", "d", "ü", b"e", b"fg", b"h"]
