"""Internal links use the highest protocol version that both ends speak, and reject a peer that has none in common."""

import aiohttp
import pytest
import structlog
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from flashblocks.actors.links.jsonrpc.server import ExtraPaths, RpcServer
from flashblocks.actors.links.websocket import frame_client, transaction_link
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.wire.protocol import PROTOCOL, Subprotocols, VersionRange
from flashblocks.wire.transactions import PATH
from tests.actors.links.websocket.helpers import start_server
from tests.support.waiting import until

NEXT = VersionRange(PROTOCOL.highest, PROTOCOL.highest + 1)
DISTANT = VersionRange(PROTOCOL.highest + 1, PROTOCOL.highest + 2)
SERVER_MESSAGE = f"the client speaks protocol version {DISTANT}, but this process speaks version {PROTOCOL};"
CLIENT_MESSAGE = f"speaks protocol version {PROTOCOL}, but this process speaks version {DISTANT};"


async def test_frame_link(monkeypatch, caplog):
    server = FrameServer("127.0.0.1", 0)
    url = await start_server(server)
    async with connect(url, subprotocols=Subprotocols("flashblocks.frame", NEXT).names) as newer:
        assert newer.subprotocol == f"flashblocks.frame.v{PROTOCOL.highest}"
    distant = Subprotocols("flashblocks.frame", DISTANT)
    with pytest.raises(InvalidStatus) as rejected:
        await connect(url, subprotocols=distant.names)
    assert SERVER_MESSAGE in rejected.value.response.body.decode()

    monkeypatch.setattr(frame_client, "FRAME_SUBPROTOCOLS", distant)
    monkeypatch.setattr(frame_client, "OFFERED_SUBPROTOCOLS", distant.names)
    client = frame_client.FrameClient(url, lambda frame: None)
    await client.start()
    await until(lambda: client.counters.attempts > 2)
    await client.close()
    await server.close()
    assert client.counters.connects == 0
    assert caplog.text.count(f"{url} {CLIENT_MESSAGE}") == 1


async def test_transaction_link(monkeypatch, caplog):
    endpoint = transaction_link.ForwardingEndpoint(lambda *_: None)
    server = RpcServer(
        "127.0.0.1", 0, {}, name="builder", log=structlog.get_logger(), paths=ExtraPaths(links={PATH: endpoint})
    )
    await server.start()
    url = f"http://127.0.0.1:{server.port}"
    distant = Subprotocols("flashblocks.transactions", DISTANT)
    async with aiohttp.ClientSession() as session:
        async with session.ws_connect(
            url + PATH, protocols=Subprotocols("flashblocks.transactions", NEXT).names
        ) as newer:
            assert newer.protocol == f"flashblocks.transactions.v{PROTOCOL.highest}"
        async with session.get(url + PATH, headers={"Sec-WebSocket-Protocol": ",".join(distant.names)}) as response:
            assert SERVER_MESSAGE in await response.text()

    monkeypatch.setattr(transaction_link, "TRANSACTION_SUBPROTOCOLS", distant)
    client = transaction_link.ForwardingClient(url, lambda up: None)
    client.start()
    await until(lambda: f"{url} {CLIENT_MESSAGE}" in caplog.text)
    assert not client.connected
    await client.close()
    await server.close()
