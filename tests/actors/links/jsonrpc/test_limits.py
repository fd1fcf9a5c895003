"""The JSON-RPC server's limits on connections, bytes, time and concurrent calls."""

import asyncio
import time
from types import SimpleNamespace

import aiohttp
import orjson
import pytest
import structlog

from flashblocks.actors.links.jsonrpc import server as server_module
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import BATCH_SLICE_S, RpcServer
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")

LOG = structlog.get_logger()


async def add(a, b):
    return a + b


async def serve(methods, **limits):
    server = RpcServer("127.0.0.1", 0, methods, name="test", log=LOG, limits=ServerLimits(**limits))
    await server.start()
    return server


async def post(server, body):
    async with aiohttp.ClientSession() as session, session.post(server.url, data=body) as response:
        return await response.read(), response.status


async def test_response_size_limit_rejects_the_rest_of_a_batch():
    sizes = []

    async def much(size):
        sizes.append(size)
        return "x" * size

    server = await serve({"much": much}, answer_size_bytes_max=10_000)
    calls = [{"jsonrpc": "2.0", "id": n, "method": "much", "params": [4_000]} for n in range(5)]
    # A notification gets no response, even if rejected.
    silent = {"jsonrpc": "2.0", "method": "much", "params": [4_000]}
    body, _ = await post(server, orjson.dumps([*calls, silent]))
    answers = orjson.loads(body)
    assert ["result" in each for each in answers] == [True, True, False, False, False]
    assert {each["error"]["code"] for each in answers[2:]} == {-32003}
    body, _ = await post(server, orjson.dumps({**calls[0], "params": [10_001]}))
    assert orjson.loads(body)["error"] == {"code": -32003, "message": "response too large"}
    await server.close()


@pytest.mark.extended
@pytest.mark.parametrize(("limit", "is_served"), [(25_000_000, True), (24_999_999, False)])
async def test_one_read_of_a_block_may_exceed_the_response_size_limit_unless_that_was_lowered(limit, is_served):
    async def much():
        return "x" * 25_000_000

    server = await serve({"eth_getBlockReceipts": much, "eth_call": much}, answer_size_bytes_max=limit)
    for method, expected in ("eth_getBlockReceipts", [is_served, False]), ("eth_call", [False]):
        calls = [{"jsonrpc": "2.0", "id": n, "method": method} for n in range(len(expected))]
        body, _ = await post(server, orjson.dumps(calls))
        assert ["result" in each for each in orjson.loads(body)] == expected
    await server.close()


async def test_calls_after_a_large_read_of_a_block_are_answered_within_the_limit(monkeypatch):
    monkeypatch.setattr("flashblocks.actors.links.jsonrpc.limits.ANSWER_SIZE_BYTES_DEFAULT", 10_000)

    async def much(size):
        return "x" * size

    server = await serve({"eth_getBlockReceipts": much}, answer_size_bytes_max=10_000)
    sizes = [4_000, 20_000, 4_000, 20_000, 4_000, 1_000]
    calls = [{"jsonrpc": "2.0", "id": 1, "method": "eth_getBlockReceipts", "params": [size]} for size in sizes]
    body, _ = await post(server, orjson.dumps(calls))
    assert [len(each.get("result", "")) for each in orjson.loads(body)] == [4_000, 20_000, 4_000, 0, 0, 1_000]
    await server.close()


async def test_one_address_cannot_take_every_connection():
    server = await serve({"add": add}, connections_max=6, connections_per_ip_max=4, idle_s_max=0.3)
    idle = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(5)]
    assert await idle[4][0].read() == b"", "the fifth connection must be aborted immediately"
    other_ip = await asyncio.open_connection("127.0.0.1", server.port, local_addr=("127.0.0.2", 0))
    other_ip[1].write(b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    assert (await other_ip[0].readline()).startswith(b"HTTP/1.1 200")
    idle[0][1].write(b"POST / HTTP/1.1\r\nHost: a")  # an incomplete request
    assert await idle[0][0].read() == b"", "a connection without a complete request must be closed"
    async with aiohttp.ClientSession() as session, session.get(server.url + "/livez") as answer:
        assert answer.status == 200
    for _, writer in (*idle, other_ip):
        writer.close()
    await server.close()


@pytest.mark.extended
async def test_incomplete_body_times_out():
    server = await serve({"add": add}, request_s_max=0.1)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\n{")
    assert (await reader.read()).startswith(b"HTTP/1.1 408")
    writer.close()
    await server.close()


async def request_without_reading(server, call):
    """Send a call, read only the status line of the response, and return the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1024)
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % len(call) + call)
    await reader.readline()
    return reader, writer


async def large_result():
    return "x" * 20_000_000


ADD = b'{"jsonrpc":"2.0","id":1,"method":"add","params":[1,1]}'
LARGE_RESULT_CALL = b'{"jsonrpc":"2.0","id":1,"method":"much"}'


async def test_unread_response_times_out():
    server = await serve({"much": large_result}, answer_s_max=0.1)
    reader, writer = await request_without_reading(server, LARGE_RESULT_CALL)
    await until(lambda: not server._unread_budget.size_bytes, "the unread response is dropped")
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await reader.readexactly(20_000_000)
    writer.close()
    await server.close()


async def test_response_budget_evicts_clients_that_do_not_read():
    server = await serve({"add": add, "much": large_result}, unread_bytes_max=25_000_000)
    flood = [await request_without_reading(server, LARGE_RESULT_CALL) for _ in range(3)]
    assert (await post(server, ADD))[1] == 200
    assert server._unread_budget.size_bytes <= 25_000_000
    for _, writer in flood:
        writer.transport.abort()
    await server.close()


async def test_request_budget_evicts_the_largest_partial_request():
    server = await serve({"add": add}, arriving_bytes_max=100_000)
    half = b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 90000\r\n\r\n"
    first, second = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(2)]
    first[1].write(half + b" " * 70_000)
    while server._request_budget.size_bytes != 70_000:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    second[1].write(half + b" " * 60_000)
    assert await first[0].read() == b""
    second[1].write(ADD.ljust(30_000))
    assert (await second[0].readline()).startswith(b"HTTP/1.1 200 ")
    async with aiohttp.ClientSession() as session, session.ws_connect(server.url) as opened:
        raw = b"\x82\xff" + (90_000).to_bytes(8) + bytes(4) + b" " * 80_000  # a truncated message
        opened._writer.transport.write(raw)
        while server._request_budget.size_bytes < 70_000:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        other, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(half + b" " * 40_000)
        assert (await opened.receive()).type in (aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.ERROR)
        writer.write(ADD.ljust(50_000))
        assert (await other.readline()).startswith(b"HTTP/1.1 200 ")
    for each in (first[1], second[1], writer):
        each.close()
    await server.close()


async def test_batch_timeout_rejects_remaining_calls():
    server = await serve({"add": add}, batch_s_max=0.0)
    body, _ = await post(server, b"[" + ADD + b"," + ADD + b"]")
    assert [each["error"]["code"] for each in orjson.loads(body)] == [-32002, -32002]
    await server.close()


async def test_other_work_runs_between_the_calls_of_a_batch():
    """A builder serves reads on the event loop that also builds its flashblocks."""
    order = []

    async def read():
        order.append("read")
        time.sleep(BATCH_SLICE_S)  # noqa: ASYNC251 – the read takes its time on the event loop
        asyncio.get_running_loop().call_soon(order.append, "other work")

    server = await serve({"read": read})
    await post(server, b"[" + b",".join([b'{"id":1,"method":"read"}'] * 3) + b"]")
    assert order == ["read", "other work"] * 3
    await server.close()


async def test_batches_that_run_together_share_a_slice(monkeypatch):
    now_s = [0.0]
    monkeypatch.setattr(server_module, "time", SimpleNamespace(monotonic=lambda: now_s[0], time=time.time))
    together = asyncio.Barrier(4)
    order = []

    async def meet():
        await together.wait()
        now_s[0] += 2 * BATCH_SLICE_S

    async def read(batch):
        order.append(batch)
        now_s[0] += BATCH_SLICE_S / 3

    server = await serve({"meet": meet, "read": read})
    batches = [[{"id": 1, "method": "meet"}, *[{"id": 1, "method": "read", "params": [n]}] * 9] for n in range(4)]
    await asyncio.gather(*(post(server, orjson.dumps(batch)) for batch in batches))
    assert sorted(order[4:8]) == [0, 1, 2, 3]
    await server.close()


async def test_websocket_applies_backpressure_at_the_concurrency_limit():
    running = 0
    peak = 0
    full = asyncio.Event()
    release = asyncio.Event()

    async def slow():
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        if running == 4:
            full.set()
        await release.wait()
        running -= 1

    server = await serve({"slow": slow}, calls_at_once_max=4)
    async with aiohttp.ClientSession() as session, session.ws_connect(server.url) as websocket:
        for number in range(20):
            await websocket.send_json({"jsonrpc": "2.0", "id": number, "method": "slow"})
        await full.wait()
        release.set()
        assert {(await websocket.receive_json())["id"] for _ in range(20)} == set(range(20))
    assert peak == 4
    await server.close()


async def test_batch_stops_when_client_disconnects():
    started = []

    async def slow():
        started.append(1)
        await asyncio.sleep(0.05)

    server = await serve({"slow": slow})
    batch = b"[" + b",".join([b'{"id":1,"method":"slow"}'] * 100) + b"]"
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % len(batch) + batch)
    while not started:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    writer.transport.abort()
    while server._request_budget.size_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert len(started) < 100
    await server.close()


@pytest.mark.extended
async def test_partial_websocket_message_is_budgeted_and_times_out():
    """This also holds for one-byte fragments with pings in between, and on every WebSocket path."""
    server = await serve({"add": add}, request_s_max=0.5)
    async with aiohttp.ClientSession() as session:
        for path in ("/", "/lifeline"):
            opened = await session.ws_connect(server.url + path)
            write = opened._writer.transport.write
            for _ in range(3):  # a ping split across two writes, inside a message of three fragments
                write(b"\x01\x81" + bytes(4) + b"{\x89\x80")
                await asyncio.sleep(0.01)
                write(bytes(4) + b"\x00\x80" + bytes(4) + b"\x80\x81" + bytes(4) + b"}")
            if path == "/":
                assert (await opened.receive_json())["error"]["code"] == -32600
            write(b"\x01\x81" + bytes(4) + b"{")
            while server._request_budget.size_bytes != 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            while not opened._writer.transport.is_closing():
                write(b"\x89\x80" + bytes(4))
                await asyncio.sleep(0.05)
            await until(lambda: server._request_budget.size_bytes == 0, "the reservation is released")
    await server.close()


async def test_rejects_request_with_too_many_json_values():
    server = await serve({"add": add}, request_values_max=1_000)
    body, _ = await post(server, b"[" + b"{}," * 1_000 + b"{}]")
    assert "more than 1000 values" in orjson.loads(body)["error"]["message"]
    await server.close()
