"""A cluster's streams are read directly, whatever the proxy variables say."""

import asyncio
from contextlib import aclosing

from websockets.asyncio.server import serve

from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.wire.frames import SUBPROTOCOL, RewindFrame, encode_frame
from tests.actors.links.websocket.helpers import flashblock_frame
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_S_MAX


async def test_loopback_stream_bypasses_the_proxy(monkeypatch):
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_ports(1)[0]}")
    links = []
    async with serve(lambda connection: connection.send("{}"), "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with aclosing(stream_messages([url], on_link=links.append)) as messages, asyncio.timeout(WAIT_S_MAX):
            await anext(messages)
    assert True in links


async def test_new_connection_resumes_after_the_last_flashblock_or_rewind():
    rewind = RewindFrame(4, 6, bytes(32), 1, "test")
    script = iter([[flashblock_frame(7, 3)], [rewind], [rewind, flashblock_frame(7, 0)], [rewind]])
    paths = []

    async def send_and_close(connection):
        paths.append(connection.request.path)
        for frame in next(script):
            await connection.send(encode_frame(frame))

    async with serve(send_and_close, "127.0.0.1", 0, subprotocols=[SUBPROTOCOL]) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws"
        async with aclosing(stream_messages([url], resume=True)) as messages:
            for _ in range(5):
                await anext(messages)
    assert paths == ["/ws", *(f"/ws?from=7.{index}&rewind_epoch={epoch}" for index, epoch in ((4, 0), (0, 4), (1, 4)))]
