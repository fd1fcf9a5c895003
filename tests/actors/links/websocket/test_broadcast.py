"""Every connection in a broadcast group receives each message intact and in order, whatever else it is doing."""

import asyncio
import os
import socket
import struct

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve

from flashblocks.actors.links.websocket.broadcast import BroadcastGroup
from flashblocks.actors.links.websocket.connections import LinkClientConnection, SubscriberConnection, binary_message
from tests.support.waiting import until


@pytest.fixture
async def group_of_three():
    """Yield a broadcast group, its three server connections, and their clients."""
    group = BroadcastGroup()
    connections = []

    async def hold(connection):
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        connection.send_timeout_s = 100
        group.add(connection)
        connections.append(connection)
        await connection.wait_closed()

    async with serve(hold, "127.0.0.1", 0, compression=None, create_connection=SubscriberConnection) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        readers = [await connect(url, create_connection=LinkClientConnection) for _ in range(3)]
        await until(lambda: len(group) == 3, "all subscribers are connected")
        group.broadcast(binary_message(b"first"))
        assert [await reader.recv() for reader in readers] == [b"first"] * 3
        yield group, connections, readers
        for reader in readers:
            reader.transport.abort()


async def test_full_sockets_and_pings_do_not_corrupt_messages(group_of_three):
    group, connections, readers = group_of_three
    for _ in range(3):  # the readers catch up between rounds
        sent = [os.urandom(size) for size in (5, 70_001, 900_000, 1, 300_000)]
        for message in sent:
            assert group.broadcast(binary_message(message)) == []
            connections[1].protocol.send_ping(b"")
            connections[1].send_data()
        assert all(connection.idle_socket() is None for connection in connections)
        for reader in readers:
            assert [await reader.recv() for _ in sent] == sent


async def test_reset_socket_does_not_block_later_subscribers(group_of_three):
    group, _, readers = group_of_three
    readers[1].transport.get_extra_info("socket").setsockopt(
        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
    )
    readers[1].transport.abort()
    await asyncio.sleep(0)
    for message in (b"a", b"b"):
        group.broadcast(binary_message(message))
    assert [await readers[at].recv() for at in (0, 0, 2, 2)] == [b"a", b"b"] * 2


async def test_closed_file_descriptor_is_not_written_to(group_of_three, monkeypatch):
    group, connections, _ = group_of_three
    connections[0].transport.abort()
    await connections[0].wait_closed()
    group.discard(connections[1])
    written = []
    with monkeypatch.context() as patched:
        patched.setattr(os, "write", lambda file, data: written.append(file) or len(data))
        group.broadcast(binary_message(b"a"))
    assert written == [connections[2].idle_socket()]
