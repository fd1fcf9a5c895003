"""Reads that wait in a queue do not hold up the later messages of their WebSocket, within the server's limit."""

import asyncio

import aiohttp
import pytest
import structlog

from flashblocks.actors.execution.rpc.call_queue import CallQueue
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import RpcServer
from tests.support.waiting import until

LIMITS = ServerLimits(calls_at_once_max=2, connections_max=5)
READ_COUNT_MAX = LIMITS.calls_at_once_max + LIMITS.connections_max


@pytest.mark.parametrize(("read_count", "is_answered_first"), [(READ_COUNT_MAX - 1, True), (READ_COUNT_MAX, False)])
async def test_message_behind_queued_reads(read_count, is_answered_first):
    queue = CallQueue(1, 1)

    async def read():
        queue.leave(await queue.enter("a"), has_failed=False)

    async def ping():
        return queue.call_count

    methods = {"eth_call": read, "ping": ping}
    server = RpcServer("127.0.0.1", 0, methods, name="test", log=structlog.get_logger(), limits=LIMITS)
    await server.start()
    async with aiohttp.ClientSession() as http, http.ws_connect(server.url) as websocket:
        for _ in range(2):  # the first round must give back what it took
            running = await queue.enter("a")
            for number in range(read_count):
                await websocket.send_json({"id": number, "method": "eth_call"})
            await websocket.send_json({"id": "ping", "method": "ping"})
            await until(lambda: queue.call_count == 1 + read_count)
            first = asyncio.create_task(websocket.receive_json())
            await asyncio.wait([first], timeout=None if is_answered_first else 0.05)
            assert first.done() == is_answered_first
            queue.leave(running, has_failed=False)
            responses = [await first, *[await websocket.receive_json() for _ in range(read_count)]]
            assert {each["id"] for each in responses if "result" in each} == {*range(read_count), "ping"}
    await server.close()
