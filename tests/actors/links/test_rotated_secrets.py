"""Long-lived connections survive a rotation of the JWT secret if their client follows it, and end if it does not."""

import asyncio
import time

import aiohttp
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.jsonrpc.server import Access, RpcServer
from flashblocks.actors.links.websocket import connections
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.wire.jwt import bearer_header
from flashblocks.wire.keys import Keys
from tests.actors.links.websocket import transaction_receiver
from tests.actors.links.websocket.helpers import Inbox, flashblock_frame, start_server

OLD = b"o" * 32
NEW = b"n" * 32


class RotatingSecret:
    def __init__(self) -> None:
        self.keys = Keys(OLD, (OLD,))

    def __call__(self) -> Keys:
        return self.keys


@pytest.mark.parametrize("role", ["secret", "own_secret"])
async def test_frame_link(monkeypatch, role):
    monkeypatch.setattr(connections, "REVOCATION_CHECK_S", 0.01)
    secret = RotatingSecret()
    at_server, at_client, following_changes, stale_changes = (Inbox() for _ in range(4))
    server = FrameServer("127.0.0.1", 0, on_frame=at_server, **{role: secret})
    url = await start_server(server)
    following = FrameClient(url, at_client, following_changes, secret=secret)
    stale = FrameClient(url, Inbox(), stale_changes, secret=OLD)
    for client, changes in ((following, following_changes), (stale, stale_changes)):
        await client.start()
        await changes.wait_for(1)
    while len(server.peers) < 2:  # noqa: ASYNC110
        await asyncio.sleep(0.001)

    secret.keys = Keys(NEW, (NEW, OLD))
    server.publish(flashblock_frame())
    await at_client.wait_for(1)
    following.send(flashblock_frame())  # after the new token
    await at_server.wait_for(1)
    secret.keys = Keys(NEW, (NEW,))

    assert (await stale_changes.wait_for(2))[:2] == [True, False]
    await asyncio.sleep(0.03)
    following.send(flashblock_frame())
    await at_server.wait_for(2)
    assert following_changes.items == [True]
    for each in (following, stale, server):
        await each.close()


async def test_transaction_link():
    secret = RotatingSecret()
    receiver = transaction_receiver.Receiver()
    server = await transaction_receiver.start_server(receiver, secret)
    changes = Inbox()
    following, stale = (ForwardingClient(server.url, changes, secret=each) for each in (secret, OLD))
    following.start()
    stale.start()
    await changes.wait_for(2)
    secret.keys = Keys(NEW, (NEW,))
    await following.forward([transaction_receiver.outgoing()])
    with pytest.raises(RpcNoResponse):
        await stale.forward([transaction_receiver.outgoing()])
    assert receiver.trusted == [True]
    for each in (following, stale, server):
        await each.close()


async def test_json_rpc_session():
    async def ping() -> str:
        return "pong"

    secret = RotatingSecret()
    server = RpcServer(
        "127.0.0.1", 0, {"ping": ping}, name="engine", log=structlog.get_logger(), access=Access(jwt_secret=secret)
    )
    await server.start()
    call = {"jsonrpc": "2.0", "id": 1, "method": "ping"}
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(server.url, headers=bearer_header(OLD, time.time())) as websocket,
    ):
        await websocket.send_json(call)
        assert (await websocket.receive_json())["result"] == "pong"
        secret.keys = Keys(NEW, (NEW,))
        await websocket.send_json(call)
        assert (await websocket.receive()).type is aiohttp.WSMsgType.CLOSE
    await server.close()
