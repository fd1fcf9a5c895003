import asyncio
import logging
import secrets
import time
import urllib.error
import urllib.request
from itertools import pairwise

import msgspec
import orjson
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.frames import CloseCode

from flashblocks.actors.links.websocket import connections, frame_server
from flashblocks.actors.links.websocket.connections import (
    ACCEPT,
    FRAGMENT_BYTES,
    FRAGMENTS_MAX,
    LinkClientConnection,
    json_reply,
)
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS, FrameServer
from flashblocks.actors.links.websocket.stream_server import HANDSHAKE_TIMEOUT_S
from flashblocks.tracing.context import TraceContext
from flashblocks.wire.flashblock import (
    decode_body,
)
from flashblocks.wire.flashblock_json import decode_json, encode_json
from flashblocks.wire.frames import (
    FRAME_SIZE_BYTES_MAX,
    HealthFrame,
    LeadershipFrame,
    RewindFrame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.jwt import bearer_header
from tests.actors.links.websocket.helpers import Inbox, flashblock_frame, start_server
from tests.support.waiting import until
from tests.wire.additions import frame_with_additions


async def get(server, path):
    def fetch():
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{server.port}{path}") as reply:
                return reply.status, reply.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()

    return await asyncio.to_thread(fetch)


async def test_frames_travel_both_ways_unchanged():
    received_frames = Inbox()
    peer_changes = Inbox()
    changes = Inbox()
    server = FrameServer(
        "127.0.0.1", 0, on_frame=lambda peer, frame: received_frames(frame), on_peer=lambda p, up: peer_changes(up)
    )
    client = FrameClient(await start_server(server), incoming := Inbox(), changes)
    await client.start()
    assert await changes.wait_for(1) == [True]
    assert client.connected
    frame = flashblock_frame()
    server.publish(frame)
    server.publish(HealthFrame(206, "no builder"))
    assert await incoming.wait_for(2) == [frame, HealthFrame(206, "no builder")]
    assert client.send(frame)
    assert await received_frames.wait_for(1) == [frame]
    await client.close()
    assert await peer_changes.wait_for(2) == [True, False]
    assert not client.send(frame)
    await server.close()


async def test_appended_fields_reach_the_subscribers():
    frame = frame_with_additions(flashblock_frame())
    server = FrameServer("127.0.0.1", 0, greet=lambda _: [frame])
    async with connect(await start_server(server), subprotocols=["flashblocks.frame.v4"]) as client:
        received = [await client.recv()]
        server.publish(frame)
        received.append(await client.recv())
    await server.close()
    assert all(b"added" in message for message in received)


async def test_subscriber_without_subprotocol_gets_only_flashblock_json():
    server = FrameServer("127.0.0.1", 0, None)
    await server.start()
    async with connect(f"ws://127.0.0.1:{server.port}/whatever") as listener:
        server.publish(HealthFrame(200, ""))
        frame = flashblock_frame()
        server.publish(frame)
        text = await listener.recv()
        assert isinstance(text, str)
        assert text.encode() == encode_json(decode_body(frame.body))
        await listener.send("this message is ignored")
        server.publish(flashblock_frame(index=1))
        assert orjson.loads(await listener.recv())["index"] == 1
    await server.close()


async def test_json_includes_traceparent_when_enabled():
    server = FrameServer("127.0.0.1", 0, None, traceparent_in_metadata=True)
    await server.start()
    own = TraceContext(7 << 64, 9).traceparent
    traced = msgspec.structs.replace(flashblock_frame(), traceparent=f"{own} {'ab' * 32}")
    async with connect(f"ws://127.0.0.1:{server.port}/whatever") as listener:
        server.publish(traced)
        server.publish(flashblock_frame(index=1))
        with_trace, without_trace = [await listener.recv() for _ in range(2)]
    assert orjson.loads(with_trace)["metadata"]["traceparent"] == own
    assert decode_json(with_trace) == decode_body(traced.body)
    assert "traceparent" not in orjson.loads(without_trace)["metadata"]
    await server.close()


async def test_backlog_precedes_newly_published_frames():
    starts = []

    def greet(query):
        starts.append(query.start)
        return [flashblock_frame(index=0), flashblock_frame(index=1)]

    server = FrameServer("127.0.0.1", 0, greet=greet)
    incoming = Inbox()
    client = FrameClient(await start_server(server), incoming, start=lambda: (7, 1))
    await client.start()
    await incoming.wait_for(1)
    server.publish(flashblock_frame(index=2))
    assert [frame.index for frame in await incoming.wait_for(3)] == [0, 1, 2]
    async with connect(f"ws://127.0.0.1:{server.port}/ws?from=7") as listener:
        assert orjson.loads(await listener.recv())["index"] == 0
    assert starts == [(7, 1), (7, 0)]
    await client.close()
    await server.close()


async def test_large_backlog_does_not_starve_the_event_loop():
    old = [flashblock_frame(index=index) for index in range(1000)]
    server = FrameServer("127.0.0.1", 0, greet=lambda query: old if query.start else [])
    turns = 0

    async def others():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    await server.start()
    # Start first: the backlog may be fully written by the time `connect` returns.
    served = asyncio.create_task(others())
    async with connect(f"ws://127.0.0.1:{server.port}/ws?from=1.0") as listener:
        server.publish(flashblock_frame(index=1000))
        assert [orjson.loads(await listener.recv())["index"] for _ in range(1001)] == list(range(1001))
        served.cancel()
    assert turns >= len(old) // connections.WRITE_BATCH_MESSAGES
    await server.close()


async def test_costly_backlog_gets_a_small_share_of_the_cpu_time(monkeypatch):
    cost_s = 0.003
    encoded_at = []

    def encode_slowly(*arguments):
        encoded_at.append(time.monotonic())
        until_s = time.thread_time() + cost_s
        while time.thread_time() < until_s:
            pass
        return encode_json(*arguments)

    monkeypatch.setattr(frame_server, "encode_json", encode_slowly)
    server = FrameServer("127.0.0.1", 0, greet=lambda query: [flashblock_frame(index=index) for index in range(5)])
    async with connect(await start_server(server)) as listener:
        assert [orjson.loads(await listener.recv())["index"] for _ in range(5)] == list(range(5))
    await server.close()
    assert min(later - earlier for earlier, later in pairwise(encoded_at)) > 3 * cost_s


async def test_backlog_ends_when_its_connection_breaks(monkeypatch):
    encoded = []

    def encode_and_break(*arguments):
        encoded.append(arguments)
        for connection in server._server._tracker._connections:
            connection.transport.abort()
        return encode_json(*arguments)

    monkeypatch.setattr(frame_server, "encode_json", encode_and_break)
    server = FrameServer("127.0.0.1", 0, greet=lambda query: [flashblock_frame(index=index) for index in range(5)])
    async with connect(await start_server(server)) as listener:
        await listener.wait_closed()
    await server.close()
    assert len(encoded) == 1


@pytest.mark.extended
async def test_large_flashblock_reaches_everyone_in_order_and_is_not_copied_for_a_stalled_subscriber():
    server = FrameServer("127.0.0.1", 0)
    url = await start_server(server)
    client = FrameClient(url, incoming := Inbox(), changes := Inbox())
    await client.start()
    await changes.wait_for(1)
    frames = [flashblock_frame(index=n + 1, transaction=bytes(size)) for n, size in enumerate((1, 8_000_000, 1))]
    async with connect(url, max_size=None) as stalled:
        await until(lambda: len(server.peers) == 2)
        stalled.transport.pause_reading()
        for frame in frames:
            server.publish(frame)
        assert await incoming.wait_for(3) == frames
        assert max(peer._connection.transport.get_write_buffer_size() for peer in server.peers) < 2 * FRAGMENT_BYTES
        stalled.transport.resume_reading()
        assert [decode_json(await stalled.recv()) for _ in frames] == [decode_body(each.body) for each in frames]
    await client.close()
    await server.close()


@pytest.mark.parametrize("excess_bytes", [-1, 0, 1])
def test_message_is_divided_at_the_boundaries_of_its_frames(excess_bytes):
    payload = bytes(FRAGMENT_BYTES - connections.LONG_HEADER_BYTES + excess_bytes)
    message = connections.binary_message(payload)
    assert (message[0], message[FRAGMENT_BYTES:]) == ((0x02, b"\x80\x01\x00") if excess_bytes > 0 else (0x82, b""))


async def test_slow_subscriber_is_closed_with_1013_without_delaying_others():
    server = FrameServer("127.0.0.1", 0, queue_messages_max=4)
    url = await start_server(server)
    client = FrameClient(url, incoming := Inbox(), changes := Inbox())
    await client.start()
    await changes.wait_for(1)
    slow = await connect(url, max_queue=1, max_size=None, ping_interval=None)
    published = 0
    while server.counters.shed == 0:
        assert published < 200, "a full queue must shed its reader"
        server.publish(flashblock_frame(index=1, transaction=bytes(1_000_000)))
        published += 1
        await incoming.wait_for(published)
    received = 0
    with pytest.raises(ConnectionClosed) as closed:
        while True:
            await slow.recv()
            received += 1
    assert closed.value.rcvd is not None and closed.value.rcvd.code == 1013
    assert "too slow" in closed.value.rcvd.reason
    assert 0 < received < published
    assert client.connected
    await client.close()
    await server.close()


async def test_stalled_handshake_blocks_neither_clients_nor_shutdown():
    server = FrameServer("127.0.0.1", 0)
    url = await start_server(server)
    _, stalled = await asyncio.open_connection("127.0.0.1", server.port)
    stalled.write(b"GET /ws HTTP/1.1\r\nHost: x\r\n")
    await stalled.drain()
    async with connect(url) as listener:
        await listener.ping()
    async with asyncio.timeout(HANDSHAKE_TIMEOUT_S / 2):
        await server.close()  # must not wait for the stalled handshake
    stalled.close()
    await stalled.wait_closed()


async def test_plain_http_on_the_same_port():
    ready = {"ready": False}
    routes = {"/readyz": lambda: json_reply(200 if ready["ready"] else 503, ready)}
    server = FrameServer("127.0.0.1", 0, routes=routes, peers_max=1)
    url = await start_server(server)
    assert await get(server, "/readyz") == (503, b'{"ready":false}')
    ready["ready"] = True
    assert await get(server, "/readyz") == (200, b'{"ready":true}')
    assert (await get(server, "/nothing"))[0] == 404
    assert await get(server, "/ws?from=seven") == (400, b'{"message":"from must be <block number>.<index>"}')
    async with connect(url):
        with pytest.raises(InvalidStatus) as rejected:
            await connect(url)
        assert rejected.value.response.status_code == 429
    assert server.counters.refused == 1
    await server.close()


async def test_internal_peers_have_a_separate_connection_limit():
    server = FrameServer("127.0.0.1", 0, peers_max=1, own_secret=bytes(32))
    url, token = await start_server(server), bearer_header(bytes(32), time.time())
    async with connect(url), connect(url, additional_headers=token):
        for headers in ({}, token):
            with pytest.raises(InvalidStatus):
                await connect(url, additional_headers=headers)
    await server.close()


async def test_a_malformed_frame_closes_its_sender_and_is_counted():
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: None)
    url = await start_server(server)
    good = encode_frame(flashblock_frame())
    async with connect(url, subprotocols=OFFERED_SUBPROTOCOLS) as peer:
        await peer.send(good[:-1] + b"\xff")
        with pytest.raises(ConnectionClosed) as closed:
            await peer.recv()
        assert closed.value.rcvd is not None and closed.value.rcvd.code == 1007
    assert server.counters.malformed == 1
    await server.close()


async def test_oversized_message_closes_only_its_connection():
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: None)
    url = await start_server(server)
    plain = {"create_connection": LinkClientConnection}
    async with connect(url, subprotocols=OFFERED_SUBPROTOCOLS, **plain) as peer, connect(url) as other:
        with pytest.raises(ConnectionClosed):
            await peer.send(bytes(FRAME_SIZE_BYTES_MAX + 1))
            await peer.recv()
        server.publish(flashblock_frame())
        assert await other.recv()
    assert server.counters.received == 0
    await server.close()


@pytest.mark.parametrize("side", ["server", "client"])
async def test_callback_exception_propagates_from_run(side):
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: logged.append(context))

    def broken(*_):
        raise ZeroDivisionError

    server = FrameServer("127.0.0.1", 0, on_frame=broken)
    url = await start_server(server)
    client = FrameClient(url, broken, changes := Inbox())
    await client.start()
    await changes.wait_for(1)
    if side == "server":
        client.send(HealthFrame(200, ""))
        with pytest.raises(ZeroDivisionError):
            await server.run()
    else:
        server.publish(HealthFrame(200, ""))
        with pytest.raises(ZeroDivisionError):
            await client.run()
    assert logged
    await client.close()
    await server.close()


def test_frame_encoding_round_trips():
    frame = flashblock_frame()
    assert decode_frame(encode_frame(frame)) == frame


async def test_frame_subprotocol_requires_a_valid_token():
    secret = secrets.token_bytes(32)
    received_frames = Inbox()
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: received_frames(frame), secret=secret)
    url = await start_server(server)
    for headers in ({}, bearer_header(secrets.token_bytes(32), time.time()), bearer_header(secret, time.time() - 61)):
        with pytest.raises(InvalidStatus) as rejected:
            await connect(url, subprotocols=["flashblocks.frame.v4"], additional_headers=headers)
        assert rejected.value.response.status_code == 401
    async with connect(url) as listener:  # a JSON subscriber may connect, but its frames are ignored
        await listener.send(encode_frame(LeadershipFrame(9, True)))
        client = FrameClient(url, lambda frame: None, changes := Inbox(), secret=secret)
        await client.start()
        await changes.wait_for(1)
        client.send(LeadershipFrame(1, True))
        assert await received_frames.wait_for(1) == [LeadershipFrame(1, True)]
    await client.close()
    await server.close()


async def test_bad_requests_do_not_stop_the_server():
    def greet(query):
        raise ZeroDivisionError

    server = FrameServer("127.0.0.1", 0, greet=greet, routes={"/healthz": lambda: json_reply(200, ACCEPT.get())})
    url = await start_server(server)
    async with connect(url) as untrusted:
        with pytest.raises(ConnectionClosed):
            await untrusted.recv()
    for headers in ({"Origin": "https://evil"}, {"Host": "rebound.evil"}):
        with pytest.raises(InvalidStatus) as rejected:
            await connect(url, additional_headers=headers)
        assert rejected.value.response.status_code == 403
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: a\r\nAccept: a\r\nAccept: b\r\n\r\n")
    assert (await reader.read()).endswith(b'"a, b"')
    writer.close()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await server.run()
    await server.close()


async def test_oldest_pending_handshakes_are_evicted_at_the_limit(monkeypatch):
    monkeypatch.setattr(connections, "HANDSHAKES_MAX", 3)
    server = FrameServer("127.0.0.1", 0)
    await server.start()
    port = server.port
    silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
    async with connect(f"ws://127.0.0.1:{port}/ws", proxy=None):
        for reader, _ in silent[:3]:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S / 2):
                assert await reader.read() == b"", "the oldest pending handshakes must be evicted"
        assert not silent[-1][0].at_eof()
    for _, writer in silent:
        writer.close()
    await server.close()


async def test_replayed_rewind_keeps_the_predecessors_of_current_blocks():
    server = FrameServer("127.0.0.1", 0, greet=lambda query: [RewindFrame(2, 3, bytes(32), 1, "revert")])
    url = await start_server(server)
    server.publish(flashblock_frame(7, 2))
    async with connect(url) as subscriber:
        await until(lambda: server.peers, "the subscriber is registered")
        server.publish(flashblock_frame(8, 0))
        assert orjson.loads(await subscriber.recv())["metadata"].get("prev_flashblock_id") == "7-2"
    await server.close()


async def test_number_of_fragments_is_limited_for_each_message():
    received = Inbox()
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: received(frame))
    message = encode_frame(flashblock_frame())
    longest = [message, *[b""] * (FRAGMENTS_MAX - 2)]  # `send` adds a final frame
    async with connect(await start_server(server), subprotocols=OFFERED_SUBPROTOCOLS) as client:
        await client.send(longest)
        await client.send(longest)
        await received.wait_for(2)
        with pytest.raises(ConnectionClosed) as closed:
            await client.send([*longest, b""])
            await client.send(message)
            await client.recv()
    await server.close()
    assert (closed.value.rcvd.code, len(received.items)) == (CloseCode.MESSAGE_TOO_BIG, 2)


@pytest.mark.parametrize(
    ("sent", "errors"),
    [(b"", 0), (b"hello\r\n", 0), (b"GET /ws HTTP/1.1\r\n\r\n", 0), (b"GET /bug HTTP/1.1\r\n\r\n", 1)],
)
async def test_failed_handshake_is_logged_only_if_the_server_is_at_fault(sent, errors, caplog):
    server = FrameServer("127.0.0.1", 0, routes={"/bug": lambda: 1 / 0})
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(sent)
    if not sent:
        writer.write_eof()
    await reader.read()
    writer.close()
    await server.close()
    assert sum(record.levelno >= logging.WARNING for record in caplog.records) == errors
