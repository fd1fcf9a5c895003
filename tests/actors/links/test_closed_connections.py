"""Data from a peer is freed as soon as its connection closes, without the cyclic garbage collector."""

import asyncio
import base64
import gc
import hashlib
import tracemalloc
from contextlib import contextmanager, suppress
from functools import partial

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse
from flashblocks.actors.links.jsonrpc.server import ExtraPaths, RpcServer
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.lifeline import Lifeline
from flashblocks.actors.links.websocket.stream_client import stream
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient, ForwardingEndpoint
from flashblocks.wire.transactions import PATH
from tests.actors.links.partial_requests import (
    BINARY,
    LAST,
    MIB,
    SENT_BYTES,
    TEXT,
    frame,
    open_websocket,
    send_partial_frame,
    send_partial_message,
    send_post,
)
from tests.actors.links.websocket.helpers import SUBPROTOCOL

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("idle_clock")]

CONNECTIONS = 3
RETAINED_BYTES_MAX = 256 * 1024  # per connection
SETTLE_S_MAX = 20.0


async def send_invalid_utf8(port, **at):
    writer = await open_websocket(port, **at)
    writer.write(frame(TEXT | LAST, SENT_BYTES, b"\xff" * SENT_BYTES))
    return writer


async def request_without_reading(port, **at):
    writer = await open_websocket(port, **at)
    writer.write(frame(TEXT | LAST, len(LARGE_RESULT_CALL), LARGE_RESULT_CALL) * 3)
    return writer


LARGE_RESULT_CALL = b'{"jsonrpc":"2.0","id":1,"method":"much"}'
RPC_PORT_CASES = {
    "partial message": send_partial_message,
    "partial frame": send_partial_frame,
    "invalid UTF-8": send_invalid_utf8,
    "unread WebSocket responses": request_without_reading,
    "partial message on the transaction link": partial(send_partial_message, path=PATH),
    "partial frame on the lifeline": partial(send_partial_frame, path="/lifeline"),
    "partial POST body": partial(send_post, body=bytes(SENT_BYTES), length=SENT_BYTES + 1),
    "unread HTTP response": partial(send_post, body=LARGE_RESULT_CALL),
    "oversized header": partial(send_post, body=b"", headers="X: " + "x" * SENT_BYTES),
}
STREAM_PORT_CASES = {
    "partial message": send_partial_message,
    "partial frame": send_partial_frame,
    "invalid UTF-8": send_invalid_utf8,
    "partial message with the frame subprotocol": partial(send_partial_message, protocol=SUBPROTOCOL),
    "partial frame with the frame subprotocol": partial(send_partial_frame, protocol=SUBPROTOCOL),
}


@contextmanager
def gc_disabled():
    tracemalloc.start()
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        tracemalloc.stop()


async def wait_until_memory_is_freed(before):
    """Wait until traced memory is back near `before`; data may still be in flight at first."""
    deadline = asyncio.get_running_loop().time() + SETTLE_S_MAX
    while (left := tracemalloc.get_traced_memory()[0] - before) > CONNECTIONS * RETAINED_BYTES_MAX:
        assert asyncio.get_running_loop().time() < deadline, (
            f"{left / CONNECTIONS / MIB:.1f} MiB retained per connection"
        )
        await asyncio.sleep(0.05)


async def connect_and_abort(port, behave):
    for _ in range(CONNECTIONS):
        writer = await behave(port)
        with suppress(ConnectionError, TimeoutError):
            async with asyncio.timeout(0.2):  # the server stops reading once it has rejected the input
                await writer.drain()
        await asyncio.sleep(0.05)  # let the data arrive before aborting
        writer.transport.abort()


async def assert_no_memory_retained(port, behave):
    await connect_and_abort(port, behave)  # warm-up, so that one-time allocations are not counted
    with gc_disabled():
        before = tracemalloc.get_traced_memory()[0]
        await connect_and_abort(port, behave)
        await wait_until_memory_is_freed(before)


async def large_result():
    return "x" * SENT_BYTES


async def unexpected_batch(handed, trusted, answer):
    raise AssertionError("no complete message should arrive")


@pytest.mark.parametrize("what", RPC_PORT_CASES)
async def test_rpc_port_frees_buffers_of_closed_connections(what):
    links = {PATH: ForwardingEndpoint(unexpected_batch)}
    server = RpcServer(
        "127.0.0.1", 0, {"much": large_result}, name="test", log=structlog.get_logger(), paths=ExtraPaths(links=links)
    )
    await server.start()
    await assert_no_memory_retained(server.port, RPC_PORT_CASES[what])
    await server.close()


@pytest.mark.parametrize("what", STREAM_PORT_CASES)
async def test_stream_port_frees_buffers_of_closed_connections(what):
    server = FrameServer("127.0.0.1", 0, None)
    await server.start()
    await assert_no_memory_retained(server.port, STREAM_PORT_CASES[what])
    await server.close()


class TruncatingServer:
    """A server that aborts every connection in the middle of its response."""

    def __init__(self, is_frame):
        self.accepted = self.aborted = 0
        self.responds = True
        self._is_frame = is_frame

    async def serve(self, reader, writer):
        self.accepted += 1
        try:
            await (self._send_truncated(reader, writer) if self.responds else reader.read())
        except ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            writer.transport.abort()
            self.aborted += 1

    async def _send_truncated(self, reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if b"Sec-WebSocket-Key: " in head:
            key = head.partition(b"Sec-WebSocket-Key: ")[2].split(b"\r\n")[0]
            accept = base64.b64encode(hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
            ours = b"Sec-WebSocket-Protocol: %s\r\n" % SUBPROTOCOL.encode() if SUBPROTOCOL.encode() in head else b""
            upgrade = b"HTTP/1.1 101 \r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            writer.write(upgrade + ours + b"Sec-WebSocket-Accept: " + accept + b"\r\n\r\n")
            opcode, more = (BINARY | LAST, 1) if self._is_frame else (BINARY, 0)
            writer.write(frame(opcode, SENT_BYTES + more, bytes(SENT_BYTES), mask=0))
        else:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (SENT_BYTES + 1) + bytes(SENT_BYTES))
        await writer.drain()
        await asyncio.sleep(0.05)


async def run_stream_client(port):
    async for _ in stream(f"ws://127.0.0.1:{port}"):
        pass


async def run_rpc_client(port):
    client = RpcClient(f"http://127.0.0.1:{port}")
    try:
        while True:
            with suppress(RpcNoResponse):
                await client.call("much")
    finally:
        await client.close()


async def run_link_client(make, port):
    client = make(port)
    started = client.start()
    if started is not None:
        await started
    try:
        await asyncio.Event().wait()
    finally:
        await client.close()


CLIENTS = {
    "stream": run_stream_client,
    "rpc": run_rpc_client,
    "frames": partial(run_link_client, lambda port: FrameClient(f"ws://127.0.0.1:{port}", lambda _: None)),
    "lifeline": partial(run_link_client, lambda port: Lifeline(f"http://127.0.0.1:{port}", lambda _: None)),
    "handover": partial(run_link_client, lambda port: ForwardingClient(f"http://127.0.0.1:{port}", lambda _: None)),
}


@pytest.mark.parametrize("is_frame", [False, True])
@pytest.mark.parametrize("client", CLIENTS)
async def test_client_frees_buffers_when_server_dies_mid_message(client, is_frame):
    truncating = TruncatingServer(is_frame)
    server = await asyncio.start_server(truncating.serve, "127.0.0.1", 0)
    running = asyncio.create_task(CLIENTS[client](server.sockets[0].getsockname()[1]))
    try:
        await wait_for_aborts(truncating, 1)
        with gc_disabled():
            before = tracemalloc.get_traced_memory()[0]
            aborted = truncating.aborted
            await wait_for_aborts(truncating, aborted + CONNECTIONS)
            truncating.responds = False  # a response in flight would count as retained
            await wait_until_memory_is_freed(before)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        server.close()
        await wait_for_aborts(truncating, truncating.accepted)


async def wait_for_aborts(truncating, count):
    async with asyncio.timeout(SETTLE_S_MAX):
        while truncating.aborted < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
