"""Whatever else happens on a connection, it gets every message of its crowd whole and in order."""

import asyncio
import os
import socket
import struct

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve

from flashblocks.actors.links.crowd import Crowd
from flashblocks.actors.links.fanout import LinkClientConnection, SubscriberConnection, binary_message
from tests.waiting import until


@pytest.fixture
async def three():
    """A crowd, its three connections, and their other ends."""
    crowd, inside = Crowd(), []

    async def hold(connection):
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        connection.send_timeout_s = 100
        crowd.add(connection)
        inside.append(connection)
        await connection.wait_closed()

    async with serve(hold, "127.0.0.1", 0, compression=None, create_connection=SubscriberConnection) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        readers = [await connect(url, create_connection=LinkClientConnection) for _ in range(3)]
        await until(lambda: len(crowd) == 3, "all are there")
        crowd.offer(binary_message(b"first"))
        assert [await reader.recv() for reader in readers] == [b"first"] * 3
        yield crowd, inside, readers
        for reader in readers:
            reader.transport.abort()


async def test_full_sockets_and_pings_tear_no_message(three):
    crowd, inside, readers = three
    for _ in range(3):  # each time they have caught up
        sent = [os.urandom(size) for size in (5, 70_001, 900_000, 1, 300_000)]
        for message in sent:
            assert crowd.offer(binary_message(message)) == []
            inside[1].protocol.send_ping(b"")
            inside[1].send_data()
        assert all(connection.idle_socket() is None for connection in inside)
        for reader in readers:
            assert [await reader.recv() for _ in sent] == sent


async def test_one_that_is_gone_unnoticed_keeps_nothing_from_those_after_it(three):
    crowd, _, readers = three
    readers[1].transport.get_extra_info("socket").setsockopt(
        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
    )
    readers[1].transport.abort()
    await asyncio.sleep(0)
    for message in (b"a", b"b"):
        crowd.offer(binary_message(message))
    assert [await readers[at].recv() for at in (0, 0, 2, 2)] == [b"a", b"b"] * 2


async def test_the_number_of_a_closed_socket_is_written_to_no_more(three, monkeypatch):
    crowd, inside, _ = three
    inside[0].transport.abort()
    await inside[0].wait_closed()
    crowd.discard(inside[1])
    written = []
    with monkeypatch.context() as patched:
        patched.setattr(os, "write", lambda file, data: written.append(file) or len(data))
        crowd.offer(binary_message(b"a"))
    assert written == [inside[2].idle_socket()]
