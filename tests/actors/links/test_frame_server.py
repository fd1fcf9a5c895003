import asyncio
import secrets
import time
import urllib.error
import urllib.request

import msgspec
import orjson
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from flashblocks.actors.links import fanout
from flashblocks.actors.links.fanout import ACCEPT, LinkClientConnection, json_reply
from flashblocks.actors.links.frame_client import FrameClient
from flashblocks.actors.links.frame_server import FRAME_SUBPROTOCOL, FrameServer
from flashblocks.actors.links.stream_server import HANDSHAKE_TIMEOUT_S
from flashblocks.tracing.context import TraceRoot
from flashblocks.wire.flashblock import (
    decode_body,
)
from flashblocks.wire.flashblock_json import decode_json, encode_json
from flashblocks.wire.frames import FRAME_SIZE_BYTES_MAX, HealthFrame, LeadershipFrame, decode_frame, encode_frame
from flashblocks.wire.jwt import bearer_header
from tests.actors.links.inbox import Inbox, flashblock_frame, started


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
    heard, offered, changes = Inbox(), Inbox(), Inbox()
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: heard(frame), on_peer=lambda p, up: offered(up))
    client = FrameClient(await started(server), incoming := Inbox(), changes)
    await client.start()
    assert await changes.have(1) == [True]
    assert client.connected
    frame = flashblock_frame()
    server.publish(frame)
    server.publish(HealthFrame(206, "no builder"))
    assert await incoming.have(2) == [frame, HealthFrame(206, "no builder")]
    assert client.send(frame)
    assert await heard.have(1) == [frame]
    await client.close()
    assert await offered.have(2) == [True, False]
    assert not client.send(frame)
    await server.close()


async def test_a_listener_without_our_subprotocol_gets_each_flashblock_as_json_text_only():
    server = FrameServer("127.0.0.1", 0, None)
    await server.start()
    async with connect(f"ws://127.0.0.1:{server.port}/whatever") as listener:
        server.publish(HealthFrame(200, ""))
        frame = flashblock_frame()
        server.publish(frame)
        text = await listener.recv()
        assert isinstance(text, str)
        assert text.encode() == encode_json(decode_body(frame.body))
        await listener.send("listeners have nothing to say")
        server.publish(flashblock_frame(index=1))
        assert orjson.loads(await listener.recv())["index"] == 1
    await server.close()


async def test_where_it_is_wanted_the_json_names_the_flashblocks_trace():
    server = FrameServer("127.0.0.1", 0, None, traceparent_in_metadata=True)
    await server.start()
    own = TraceRoot(7 << 64, 9).traceparent
    traced = msgspec.structs.replace(flashblock_frame(), traceparent=f"{own} {'ab' * 32}")
    async with connect(f"ws://127.0.0.1:{server.port}/whatever") as listener:
        server.publish(traced)
        server.publish(flashblock_frame(index=1))
        told, untold = [await listener.recv() for _ in range(2)]
    assert orjson.loads(told)["metadata"]["traceparent"] == own
    assert decode_json(told) == decode_body(traced.body)
    assert "traceparent" not in orjson.loads(untold)["metadata"]
    await server.close()


async def test_a_new_subscriber_is_greeted_before_anything_published_later():
    asked = []

    def greet(query):
        asked.append(query.start)
        return [flashblock_frame(index=0), flashblock_frame(index=1)]

    server = FrameServer("127.0.0.1", 0, greet=greet)
    incoming = Inbox()
    client = FrameClient(await started(server), incoming, start=lambda: (7, 1))
    await client.start()
    await incoming.have(1)
    server.publish(flashblock_frame(index=2))
    assert [frame.index for frame in await incoming.have(3)] == [0, 1, 2]
    async with connect(f"ws://127.0.0.1:{server.port}/ws?from=7") as listener:
        assert orjson.loads(await listener.recv())["index"] == 0
    assert asked == [(7, 1), (7, 0)]
    await client.close()
    await server.close()


async def test_others_are_served_while_somebody_gets_thousands_of_old_frames():
    old = [flashblock_frame(index=index) for index in range(1000)]
    server = FrameServer("127.0.0.1", 0, greet=lambda query: old if query.start else [])
    turns = 0

    async def others():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    await server.start()
    served = asyncio.create_task(others())  # before the greeting begins, which may be over when `connect` is
    async with connect(f"ws://127.0.0.1:{server.port}/ws?from=1.0") as listener:
        server.publish(flashblock_frame(index=1000))
        assert [orjson.loads(await listener.recv())["index"] for _ in range(1001)] == list(range(1001))
        served.cancel()
    assert turns >= len(old) // fanout.MESSAGES_AT_ONCE
    await server.close()


async def test_a_reader_that_does_not_read_is_shed_with_1013_and_slows_nobody():
    server = FrameServer("127.0.0.1", 0, queue_messages_max=4)
    url = await started(server)
    client = FrameClient(url, incoming := Inbox(), changes := Inbox())
    await client.start()
    await changes.have(1)
    slow = await connect(url, max_queue=1, max_size=None, ping_interval=None)
    published = 0
    while server.counters.shed == 0:
        assert published < 200, "a full queue must shed its reader"
        server.publish(flashblock_frame(index=1, transaction=bytes(1_000_000)))
        published += 1
        await incoming.have(published)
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


async def test_a_stalled_handshake_keeps_nobody_waiting():
    server = FrameServer("127.0.0.1", 0)
    url = await started(server)
    _, stalled = await asyncio.open_connection("127.0.0.1", server.port)
    stalled.write(b"GET /ws HTTP/1.1\r\nHost: x\r\n")
    await stalled.drain()
    async with connect(url) as listener:
        await listener.ping()
    async with asyncio.timeout(HANDSHAKE_TIMEOUT_S / 2):
        await server.close()  # which does not wait for the handshake either
    stalled.close()
    await stalled.wait_closed()


async def test_plain_http_on_the_same_port():
    ready = {"ready": False}
    routes = {"/readyz": lambda: json_reply(200 if ready["ready"] else 503, ready)}
    server = FrameServer("127.0.0.1", 0, routes=routes, peers_max=1)
    url = await started(server)
    assert await get(server, "/readyz") == (503, b'{"ready":false}')
    ready["ready"] = True
    assert await get(server, "/readyz") == (200, b'{"ready":true}')
    assert (await get(server, "/nothing"))[0] == 404
    assert await get(server, "/ws?from=seven") == (400, b'{"message":"from must be <block number>.<index>"}')
    async with connect(url):
        with pytest.raises(InvalidStatus) as refused:
            await connect(url)
        assert refused.value.response.status_code == 429
    assert server.counters.refused == 1
    await server.close()


async def test_strangers_cannot_take_the_places_of_the_clusters_own():
    server = FrameServer("127.0.0.1", 0, peers_max=1, own_secret=bytes(32))
    url, token = await started(server), bearer_header(bytes(32), time.time())
    async with connect(url), connect(url, additional_headers=token):
        for headers in ({}, token):
            with pytest.raises(InvalidStatus):
                await connect(url, additional_headers=headers)
    await server.close()


async def test_a_malformed_frame_closes_its_sender_and_is_counted():
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: None)
    url = await started(server)
    good = encode_frame(flashblock_frame())
    async with connect(url, subprotocols=[FRAME_SUBPROTOCOL]) as peer:
        await peer.send(good[:-1] + b"\xff")
        with pytest.raises(ConnectionClosed) as closed:
            await peer.recv()
        assert closed.value.rcvd is not None and closed.value.rcvd.code == 1007
    assert server.counters.malformed == 1
    await server.close()


async def test_a_message_beyond_the_cap_ends_its_link_only():
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: None)
    url = await started(server)
    plain = {"create_connection": LinkClientConnection}
    async with connect(url, subprotocols=[FRAME_SUBPROTOCOL], **plain) as peer, connect(url) as other:
        with pytest.raises(ConnectionClosed):
            await peer.send(bytes(FRAME_SIZE_BYTES_MAX + 1))
            await peer.recv()
        server.publish(flashblock_frame())
        assert await other.recv()
    assert server.counters.received == 0
    await server.close()


@pytest.mark.parametrize("side", ["server", "client"])
async def test_an_exception_out_of_a_callback_is_our_bug_and_ends_run(side):
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: logged.append(context))

    def broken(*_):
        raise ZeroDivisionError

    server = FrameServer("127.0.0.1", 0, on_frame=broken)
    url = await started(server)
    client = FrameClient(url, broken, changes := Inbox())
    await client.start()
    await changes.have(1)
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


def test_a_frame_survives_its_encoding():
    frame = flashblock_frame()
    assert decode_frame(encode_frame(frame)) == frame


async def test_frames_are_spoken_only_with_those_who_know_the_secret():
    secret, taken = secrets.token_bytes(32), Inbox()
    server = FrameServer("127.0.0.1", 0, on_frame=lambda peer, frame: taken(frame), secret=secret)
    url = await started(server)
    for headers in ({}, bearer_header(secrets.token_bytes(32), time.time()), bearer_header(secret, time.time() - 61)):
        with pytest.raises(InvalidStatus) as refused:
            await connect(url, subprotocols=["flashblocks.frame.v1"], additional_headers=headers)
        assert refused.value.response.status_code == 401
    async with connect(url) as listener:  # of public JSON: may listen, has nothing to say
        await listener.send(encode_frame(LeadershipFrame(9, True)))
        client = FrameClient(url, lambda frame: None, changes := Inbox(), secret=secret)
        await client.start()
        await changes.have(1)
        client.send(LeadershipFrame(1, True))
        assert await taken.have(1) == [LeadershipFrame(1, True)]
    await client.close()
    await server.close()


async def test_no_request_ends_the_server():
    def greet(query):
        raise ZeroDivisionError

    server = FrameServer("127.0.0.1", 0, greet=greet, routes={"/healthz": lambda: json_reply(200, ACCEPT.get())})
    url = await started(server)
    async with connect(url) as stranger:
        with pytest.raises(ConnectionClosed):
            await stranger.recv()
    for headers in ({"Origin": "https://evil"}, {"Host": "rebound.evil"}):
        with pytest.raises(InvalidStatus) as refused:
            await connect(url, additional_headers=headers)
        assert refused.value.response.status_code == 403
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /healthz HTTP/1.1\r\nHost: a\r\nAccept: a\r\nAccept: b\r\n\r\n")
    assert (await reader.read()).endswith(b'"a, b"')
    writer.close()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await server.run()
    await server.close()


async def test_many_who_say_nothing_keep_nobody_out(monkeypatch):
    monkeypatch.setattr(fanout, "HANDSHAKES_MAX", 3)
    server = FrameServer("127.0.0.1", 0)
    await server.start()
    port = server.port
    silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(5)]
    async with connect(f"ws://127.0.0.1:{port}/ws", proxy=None):
        for reader, _ in silent[:3]:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S / 2):
                assert await reader.read() == b"", "the oldest make room"
        assert not silent[-1][0].at_eof()
    for _, writer in silent:
        writer.close()
    await server.close()
