"""The transaction forwarding link, with both ends on real sockets."""

import asyncio
from collections.abc import AsyncIterator

import aiohttp
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.transaction_link import (
    IN_FLIGHT_MAX,
    ForwardingClient,
)
from flashblocks.wire.transactions import MESSAGE_BYTES_MAX, PATH
from tests.actors.links.websocket.transaction_receiver import LOG, SECRET, Receiver, outgoing, start_server


@pytest.fixture
async def receiver() -> Receiver:
    return Receiver()


@pytest.fixture
async def server(receiver: Receiver) -> AsyncIterator[RpcServer]:
    instance = await start_server(receiver)
    yield instance
    await instance.close()


class Sender:
    """A `ForwardingClient` with a queue of its link state changes."""

    def __init__(self, url: str, secret: bytes | None = SECRET) -> None:
        self.changes: asyncio.Queue[bool] = asyncio.Queue()
        self.client = ForwardingClient(url, self.changes.put_nowait, secret=secret)

    async def __aenter__(self) -> Sender:
        self.client.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.client.close()

    async def expect_link(self, up: bool) -> None:
        async with asyncio.timeout(10):
            assert await self.changes.get() is up


async def test_batches_transactions_of_one_loop_iteration(server: RpcServer, receiver: Receiver) -> None:
    async with Sender(server.url) as sender:
        await sender.expect_link(True)
        pending = [
            sender.client.forward([outgoing(b"one"), outgoing(b"bad")]),
            sender.client.forward([outgoing(b"three")]),
        ]
        first, last = await asyncio.wait_for(asyncio.gather(*pending), 10)
        outcomes = [*first, *last]
    assert [(each.code, each.message) for each in outcomes] == [(0, ""), (-32000, "bad"), (0, "")]
    assert [[each.raw for each in message] for message in receiver.messages] == [[b"one", b"bad", b"three"]]
    assert receiver.trusted == [True]


async def test_splits_oversized_batch_into_several_messages(server: RpcServer, receiver: Receiver) -> None:
    """256 transactions of 128 KiB in one message would exceed the size limit and close the link on every retry."""
    large = [outgoing(bytes(128 * 1024))] * (MESSAGE_BYTES_MAX // (128 * 1024) + 1)
    async with Sender(server.url) as sender:
        await sender.expect_link(True)
        outcomes = await asyncio.wait_for(sender.client.forward(large), 20)
    assert {outcome.code for outcome in outcomes} == {0}
    assert len(receiver.messages) > 1


@pytest.mark.parametrize("secret", [None, SECRET], ids=["no secret", "a secret"])
async def test_claimed_senders_are_trusted_only_with_a_valid_token(secret: bytes | None) -> None:
    taker = Receiver()
    server = await start_server(taker, secret)
    async with Sender(server.url, None if secret else SECRET) as sender:
        await sender.expect_link(True)
        await asyncio.wait_for(sender.client.forward([outgoing()]), 10)
    assert taker.trusted == [False]
    await server.close()


async def test_wrong_token_gets_401(server: RpcServer) -> None:
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
            await session.ws_connect(server.url + PATH, headers={"Authorization": "Bearer nonsense"})
    assert rejected.value.status == 401


async def test_malformed_message_closes_the_link(server: RpcServer, receiver: Receiver) -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect(server.url + PATH) as websocket:
        await websocket.send_str("text is read and dropped")
        await websocket.send_bytes(b"\xff")
        message = await asyncio.wait_for(websocket.receive(), 10)
    assert (message.type, message.data) == (aiohttp.WSMsgType.CLOSE, 1007)
    assert not receiver.messages


async def test_link_loss_fails_in_flight_transactions_and_reconnects() -> None:
    taker = Receiver(at_once=False)
    server = await start_server(taker)
    async with Sender(server.url) as sender:
        await sender.expect_link(True)
        pending = sender.client.forward([outgoing()])
        async with asyncio.timeout(10):
            while not taker.messages:  # noqa: ASYNC110 – the receiver has no event to await
                await asyncio.sleep(0.01)
        await server.close()
        with pytest.raises(RpcNoResponse, match="link lost"):
            await asyncio.wait_for(pending, 10)
        await sender.expect_link(False)
        with pytest.raises(RpcNoResponse, match="link is down"):
            sender.client.forward([outgoing()])
        again = await start_server(Receiver(), port=server.port)
        await sender.expect_link(True)
        assert [each.code for each in await asyncio.wait_for(sender.client.forward([outgoing()]), 10)] == [0]
    await again.close()


async def test_a_peer_without_the_path_is_never_connected() -> None:
    server = RpcServer("127.0.0.1", 0, {}, name="plain", log=LOG)
    await server.start()
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
            await session.ws_connect(server.url + PATH)
    assert rejected.value.status == 404
    async with Sender(server.url) as sender:
        assert not sender.client.connected
        with pytest.raises(RpcNoResponse, match="link is down"):
            sender.client.forward([outgoing()])
    await server.close()


async def test_both_ends_enforce_the_in_flight_limit() -> None:
    taker = Receiver(at_once=False)
    server = await start_server(taker)
    async with Sender(server.url) as sender:
        await sender.expect_link(True)
        pending = [sender.client.forward([outgoing()]) for _ in range(IN_FLIGHT_MAX)]
        with pytest.raises(RpcNoResponse, match="busy"):
            sender.client.forward([outgoing(b"one too many")])
        async with asyncio.timeout(20):
            while taker.count() < IN_FLIGHT_MAX:  # noqa: ASYNC110 – the receiver has no event to await
                await asyncio.sleep(0.01)
        # The receiver disconnects a sender that ignores the limit or does not read outcomes.
        sender.client._in_flight = dict(list(sender.client._in_flight.items())[1:])
        beyond = sender.client.forward([outgoing(b"one too many")])
        for lost in (beyond, pending[-1]):
            with pytest.raises(RpcNoResponse, match="link lost"):
                await asyncio.wait_for(lost, 10)
    await server.close()
