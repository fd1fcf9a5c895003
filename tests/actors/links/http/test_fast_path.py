"""The POST fast path responds exactly like aiohttp, and hands other requests off to it at any point."""

import asyncio

import orjson
import pytest
import structlog

from flashblocks.actors.links.http.fast_path import BODY_BYTES_MAX, PostResponse
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import Access, ExtraPaths, RpcServer
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("idle_clock")

CALL = orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "say", "params": ["x"]})


async def echo(text):
    return text


async def callers():
    return list(CALLER.get())


async def fail():
    return object()


async def wait(seconds):
    await asyncio.sleep(seconds)
    return seconds


async def reverse_body(body):
    return PostResponse(body[::-1], status=202)


class NamesItsRequest:
    def __init__(self, http_method, query):
        self._request = [http_method, dict(query)]

    async def call(self, request, forward):
        return self._request

    def finish(self, response, *, is_batch):
        pass


@pytest.fixture
async def server():
    instance = RpcServer(
        "127.0.0.1",
        0,
        {"say": echo, "callers": callers, "wait": wait, "fail": fail},
        name="test",
        log=structlog.get_logger(),
        access=Access(cors_origins="*"),
        limits=ServerLimits(idle_s_max=0.3, request_s_max=0.2),
        paths=ExtraPaths(posts={"/turned": reverse_body}, filters={"/filtered": NamesItsRequest}),
    )
    await instance.start()
    yield instance
    await instance.close()


def request(body, *more, path="/"):
    lines = (f"POST {path} HTTP/1.1", "Host: 127.0.0.1", "Content-Type: application/json", *more)
    return "\r\n".join((*lines, f"Content-Length: {len(body)}", "", "")).encode() + body


async def read_response(reader):
    head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
    headers = dict(line.split(": ", 1) for line in head[1:-2])
    return head[0], headers, await reader.readexactly(int(headers["Content-Length"]))


async def send_requests(server, *requests):
    """Send the requests in sequence on one connection, and return the responses."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    responses = []
    for each in requests:
        writer.write(each)
        responses.append(await read_response(reader))
    writer.close()
    return responses


def is_served_by_aiohttp(server):
    return bool(server._runner.server.connections)


async def test_fast_path_response_matches_aiohttp(server):
    (plain,) = await send_requests(server, request(CALL))
    assert not is_served_by_aiohttp(server)
    (other,) = await send_requests(server, request(CALL, "Origin: http://localhost"))
    assert plain[0] == other[0] == "HTTP/1.1 200 OK"
    assert orjson.loads(plain[2]) == orjson.loads(other[2]) == {"jsonrpc": "2.0", "id": 1, "result": "x"}
    assert plain[1].pop("Date")[:16] == other[1].pop("Date")[:16]
    assert plain[1] == other[1]


@pytest.mark.parametrize(
    ("special", "status"),
    [
        (request(CALL, "Origin: http://localhost"), 200),
        (request(CALL, "Content-Encoding: gzip"), 415),
        (request(CALL, "X-Forwarded-For: 10.0.0.1", "x-forwarded-for: 10.0.0.2"), 200),
        (request(CALL, path="/nowhere"), 404),
        (b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n", 200),
        (request(orjson.dumps({"id": 1, "method": "say", "params": ["x" * BODY_BYTES_MAX]})), 200),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", 200),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n{", 200),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n", 400),
    ],
)
async def test_hands_off_to_aiohttp_mid_connection(server, special, status):
    first, second = await send_requests(server, request(CALL), special)
    assert first[0].endswith("200 OK")
    assert second[0].split()[1] == str(status)


async def test_connection_is_closed_after_the_response_if_the_client_asks(server, monkeypatch):
    monkeypatch.delattr("flashblocks.actors.links.http.fast_path.FastPostProtocol._hand_off_to_aiohttp")
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(request(CALL, "Connection: Close") + request(CALL))
    received = await reader.read()
    writer.close()
    assert received.count(b'"result":"x"') == 1
    assert b"\r\nConnection: close\r\n" in received


async def test_pipelined_requests_are_answered_in_order(server):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    slow = orjson.dumps({"jsonrpc": "2.0", "id": 0, "method": "wait", "params": [0.05]})
    writer.write(request(slow) + request(CALL) + b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    responses = [await read_response(reader) for _ in range(3)]
    assert [orjson.loads(each[2])["id"] for each in responses[:2]] == [0, 1]
    assert responses[2][2] == b"OK"
    writer.close()


async def test_filter_applies_to_its_own_requests_on_both_paths(server):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)

    async def results(*paths):
        writer.write(b"".join(request(CALL, path=path) for path in paths))
        return [orjson.loads((await read_response(reader))[2])["result"] for _ in paths]

    assert await results("/filtered", "/", "/filtered") == [["POST", {}], "x", ["POST", {}]]
    assert not is_served_by_aiohttp(server)
    assert await results("/filtered", "/?a=b", "/filtered?a=b", "/") == [["POST", {}], "x", ["POST", {"a": "b"}], "x"]
    writer.close()


async def test_work_that_is_ready_runs_before_a_request_that_has_just_been_read(server):
    """Otherwise each iteration of the event loop serves every busy connection, and a flashblock needs several."""
    order = []

    async def note(text):
        order.append(text)

    server.methods["say"] = note
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    await until(lambda: server._limiter._connections)
    (transport,) = server._limiter._connections
    asyncio.get_running_loop().call_soon(order.append, "other work")
    transport.get_protocol().data_received(request(CALL))
    await read_response(reader)
    assert order == ["other work", "x"]
    writer.close()


async def test_reads_request_split_across_packets(server):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    whole = request(CALL)
    for at in (0, 30, len(whole) - 5):
        writer.write(whole[at : {0: 30, 30: len(whole) - 5}.get(at, len(whole))])
        await writer.drain()
        await asyncio.sleep(0.01)
    assert orjson.loads((await read_response(reader))[2])["result"] == "x"
    writer.close()


@pytest.mark.extended
async def test_reads_large_request_and_times_out_incomplete_one(server):
    text = "x" * 1_000_000
    (first,) = await send_requests(
        server, request(orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "say", "params": [text]}))
    )
    assert orjson.loads(first[2])["result"] == text
    assert not is_served_by_aiohttp(server)
    assert not server._request_budget.size_bytes
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(request(CALL)[:-1])
    assert (await read_response(reader))[0] == "HTTP/1.1 408 Request Timeout"
    writer.close()


async def test_binary_post_works_on_both_paths(server):
    plain, turned, special = await send_requests(
        server,
        request(CALL),
        request(b"abc", path="/turned"),
        request(b"abc", "Origin: http://localhost", path="/turned"),
    )
    assert plain[0].endswith("200 OK")
    for each in (turned, special):
        assert (each[0], each[1]["Content-Type"], each[2]) == ("HTTP/1.1 202 Accepted", "application/msgpack", b"cba")


async def test_caller_context_is_set(server):
    body = orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "callers"})
    more = "X-Forwarded-For: 10.0.0.1", "traceparent: 00-1-2-03", "User-Agent: wallet"
    (direct,), (proxied,) = (
        await send_requests(server, request(body)),
        await send_requests(server, request(body, *more)),
    )
    assert orjson.loads(direct[2])["result"] == ["127.0.0.1", "", "", "", "", True, False, False, False]
    assert orjson.loads(proxied[2])["result"] == [
        "127.0.0.1",
        "10.0.0.1",
        "00-1-2-03",
        "",
        "wallet",
        False,
        False,
        False,
        False,
    ]


@pytest.mark.extended
async def test_idle_timeout_does_not_interrupt_a_running_call(server):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(request(orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "wait", "params": [0.8]})))
    assert orjson.loads((await read_response(reader))[2])["result"] == 0.8
    assert await reader.read() == b""
    writer.close()


async def test_call_completes_after_client_disconnects():
    done = asyncio.Event()

    async def work():
        await asyncio.sleep(0.05)
        done.set()

    server = RpcServer("127.0.0.1", 0, {"work": work}, name="test", log=structlog.get_logger())
    await server.start()
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(request(orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "work"})))
    await until(lambda: server._limiter._handler_tasks, "the call has started")
    writer.transport.abort()
    await done.wait()
    await until(lambda: not server._limiter._handler_tasks, "the handler task has finished")
    await server.close()


async def test_internal_error_returns_500_and_is_logged(server, caplog):
    (failed,) = await send_requests(server, request(orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "fail"})))
    assert failed[0] == "HTTP/1.1 500 Internal Server Error"
    assert "Error handling request" in caplog.text
