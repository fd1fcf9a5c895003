"""The GET-only server, and the proxy's separate metrics port."""

import asyncio

import aiohttp
import pytest
import structlog

from flashblocks.actors.links.websocket.connections import HttpReply
from flashblocks.actors.links.websocket.stream_server import HttpRoutesServer
from flashblocks.actors.websocket_proxy.actor import WebsocketProxy
from flashblocks.actors.websocket_proxy.metrics import add_global_labels
from flashblocks.actors.websocket_proxy.settings import Settings
from tests.support.ports import CLOSED_ADDRESS


async def test_routes_server_serves_gets_and_rejects_upgrades() -> None:
    port = HttpRoutesServer("127.0.0.1", 0, {"/metrics": lambda: HttpReply(200, b"up 1\n", "text/plain")})
    await port.start()
    async with aiohttp.ClientSession() as session:
        async with session.get(f"http://127.0.0.1:{port.port}/metrics?name=up") as answer:
            assert (answer.status, await answer.text()) == (200, "up 1\n")
        async with session.get(f"http://127.0.0.1:{port.port}/other") as answer:
            assert answer.status == 404
        with pytest.raises(aiohttp.WSServerHandshakeError):
            await session.ws_connect(f"http://127.0.0.1:{port.port}/ws")
    await port.close()


@pytest.mark.parametrize(
    "rest", [b"HTTP/1.0", b"HTTP/1.1\r\nContent-Length: 0", b"HTTP/1.0\r\ncontent-length: 0\r\nHost: localhost"]
)
async def test_routes_server_answers_health_checks_and_our_own_client(rest: bytes) -> None:
    server = HttpRoutesServer("127.0.0.1", 0, {"/readyz": lambda: HttpReply(200, b"ready")})
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /readyz %b\r\n\r\n" % rest)
    answer = await reader.read()
    writer.close()
    await server.close()
    assert answer.startswith(b"HTTP/1.1 200") and answer.endswith(b"ready")


def test_labels_are_added_to_every_sample() -> None:
    text = b'# TYPE a counter\na 1\nb{app="x"} 2.5\n\n'
    assert add_global_labels(text, {}) == text
    expected = b'# TYPE a counter\na{env="t\\"",zone="z"} 1\nb{env="t\\"",zone="z",app="x"} 2.5\n\n'
    assert add_global_labels(text, {"env": 't"', "zone": "z"}) == expected


async def test_proxy_serves_metrics_on_both_ports() -> None:
    settings = Settings(
        upstream_ws=[f"ws://{CLOSED_ADDRESS}/ws"],
        port=0,
        metrics_addr="127.0.0.1:0",
        metrics_global_labels={"env": "test"},
        metrics_host_label=True,
    )
    proxy = WebsocketProxy(settings, structlog.get_logger())
    await proxy.start()
    assert proxy.metrics_port is not None
    async with aiohttp.ClientSession() as session:
        for port in (proxy.port, proxy.metrics_port):
            async with session.get(f"http://127.0.0.1:{port}/metrics") as answer:
                text = await answer.text()
            assert 'websocket_proxy_active_connections{env="test",hostname="' in text
        async with session.get(f"http://127.0.0.1:{proxy.metrics_port}/ws") as answer:
            assert answer.status == 404
    await proxy.close()
