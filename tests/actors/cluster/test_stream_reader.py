"""A cluster's streams are read directly, whatever the proxy variables say."""

import asyncio
from contextlib import aclosing

from websockets.asyncio.server import serve

from flashblocks.actors.cluster.stream_reader import stream_messages
from tests.ports import free_ports
from tests.waiting import WAIT_S_MAX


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
