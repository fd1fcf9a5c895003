"""A read ends when its caller leaves, on every transport. A send does not."""

import asyncio

import aiohttp
import orjson
import pytest
import structlog

from flashblocks.actors.links.http.half_close import STATUS_LINE_PREFIX
from flashblocks.actors.links.jsonrpc.abandoned_reads import DISCONNECTED_MESSAGE, REQUEST, ReadCanceller, RequestState
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.wire.jsonrpc import RpcError
from tests.support.waiting import until

READS = ("eth_call", "eth_estimateGas", "eth_simulateV1", "eth_getLogs", "debug_traceCall")
SENDS = ("eth_sendRawTransaction", "eth_sendRawTransactionSync", "eth_sendTransaction")
both_paths = pytest.mark.parametrize("version", ["1.1", "1.0"], ids=["fast path", "aiohttp"])


class Node:
    """A server whose methods all wait until they are released."""

    def __init__(self):
        self.released = asyncio.Event()
        self.started = []
        self.cancelled = self.finished = 0
        methods = dict.fromkeys(READS + SENDS, self._wait)
        limits = ServerLimits(calls_at_once_max=2)
        self.server = RpcServer("127.0.0.1", 0, methods, name="test", log=structlog.get_logger(), limits=limits)

    async def _wait(self):
        self.started.append(REQUEST.get())
        try:
            await self.released.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        self.finished += 1
        return "done"

    async def post(self, method, version, *, is_batch=False):
        call = {"id": 1, "method": method}
        body = orjson.dumps([call] if is_batch else call)
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server.port)
        writer.write(f"POST / HTTP/{version}\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        return reader, writer


@pytest.fixture
async def node():
    created = Node()
    await created.server.start()
    yield created
    await created.server.close()


@both_paths
@pytest.mark.parametrize("is_batch", [False, True])
async def test_reads_are_cancelled_and_sends_finish(node, version, is_batch):
    connections = [await node.post(method, version, is_batch=is_batch) for method in SENDS + READS]
    await until(lambda: len(node.started) == len(connections))
    for _, writer in connections:
        writer.close()
    await until(lambda: node.cancelled == len(READS))
    node.released.set()
    await until(lambda: node.finished == len(SENDS))


@both_paths
async def test_half_closed_connection_gets_its_result(node, version):
    reader, writer = await node.post("eth_call", version)
    writer.write_eof()
    response = await reader.readexactly(len(STATUS_LINE_PREFIX))
    node.released.set()
    response += await reader.read()
    writer.close()
    assert response.startswith(f"HTTP/{version} 200 OK".encode())
    assert response.endswith(b'"done"}')


@pytest.mark.parametrize("sends_close_frame", [False, True])
async def test_backlog_of_a_closed_websocket_is_not_executed(node, sends_close_frame):
    async with aiohttp.ClientSession() as http, http.ws_connect(node.server.url) as websocket:
        for number in range(20):
            await websocket.send_json({"id": number, "method": "eth_call"})
        await until(lambda: len(node.started) == 2)
        if not sends_close_frame:
            websocket._writer.transport.abort()
    await until(lambda: not node.server._sockets)
    assert len(node.started) == node.cancelled == 2


async def test_websocket_message_waits_from_its_arrival(node):
    async with aiohttp.ClientSession() as http, http.ws_connect(node.server.url) as websocket:
        for number in range(3):
            await websocket.send_json({"id": number, "method": "eth_call"})
        await until(lambda: len(node.started) == 2 and any(each.backlog.arrival_times for each in node.server._sockets))
        released_at = asyncio.get_running_loop().time()
        node.released.set()
        await until(lambda: node.finished == 3)
    assert node.started[2].waiting_since <= released_at


async def abandon(on_cancel):
    """Run a read whose caller leaves, and which returns `on_cancel(error)` when it is cancelled for that."""
    request = RequestState()

    async def read():
        request.is_disconnected = lambda: True
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError as error:
            return on_cancel(error)

    with REQUEST.set(request):
        return await ReadCanceller().run("eth_call", read)


async def test_abandoned_read_leaves_no_cancellation_on_its_task():
    def propagate(error):
        raise error

    with pytest.raises(RpcError, match=DISCONNECTED_MESSAGE):
        await abandon(propagate)
    assert await abandon(lambda _: "finished anyway") == "finished anyway"
    assert not asyncio.current_task().cancelling()


async def test_abandoned_read_does_not_hide_another_cancellation():
    def cancel_again(error):
        task.cancel()
        raise error

    task = asyncio.create_task(abandon(cancel_again))
    with pytest.raises(asyncio.CancelledError, check=lambda _: task.cancelling() == 1):
        await task


async def test_cancellation_of_a_read_with_a_connected_caller_propagates():
    request = RequestState()
    with REQUEST.set(request):
        task = asyncio.create_task(ReadCanceller().run("eth_call", asyncio.Event().wait))
    await until(lambda: request.is_reading)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
