"""What browsers, load balancers and command-line tools expect of a JSON-RPC port, on both of its HTTP paths."""

import asyncio
import gzip

import aiohttp
import orjson
import pytest
import structlog

from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.links.http.client import IDLE_S_MAX
from flashblocks.actors.links.http.fast_path import WRITE_BYTES_MAX
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import Access, RpcServer
from flashblocks.actors.links.websocket.connections import json_reply
from flashblocks.actors.links.websocket.stream_server import HttpRoutesServer

ORIGIN = "https://dapp.example"
LOAD_BALANCER_IDLE_S = 60
REQUEST_BYTES_MAX = 50_000
both_paths = pytest.mark.parametrize("header", ["", f"Origin: {ORIGIN}\r\n"], ids=["fast path", "aiohttp"])
needs_ipv6 = pytest.mark.skipif(not can_listen("::1", 0), reason="this machine has no IPv6")


async def zeros(count):
    return "0" * count


@pytest.fixture
async def server():
    limits = ServerLimits(request_size_bytes_max=REQUEST_BYTES_MAX)
    log = structlog.get_logger()
    started = RpcServer(
        "127.0.0.1", 0, {"zeros": zeros}, name="test", log=log, access=Access(cors_origins="*"), limits=limits
    )
    await started.start()
    yield started
    await started.close()


def call(method, *params):
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def post(value, header="", host="Host: localhost\r\n", version="1.1"):
    body = orjson.dumps(value)
    return f"POST / HTTP/{version}\r\n{host}{header}Content-Length: {len(body)}\r\n\r\n".encode() + body


async def exchange(port, request, host="127.0.0.1"):
    """Send `request`, half-close, and return everything that the server sends before it closes."""
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(request)
    writer.write_eof()
    try:
        return await reader.read()
    finally:
        writer.close()


@both_paths
async def test_half_closed_connection_gets_all_its_responses(server, header):
    batch = [call("zeros", 1)] * 20
    responses = (await exchange(server.port, post(batch) + post(batch, header) * 2)).split(b"HTTP/1.1 200 OK\r\n")
    assert responses[0] == b""
    assert [len(orjson.loads(each.partition(b"\r\n\r\n")[2])) for each in responses[1:]] == [20] * 3


async def test_large_response_is_not_copied_into_the_transport_at_once(server):
    size = 12 * WRITE_BYTES_MAX
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(post(call("zeros", size)))
    await reader.readuntil(b"\r\n\r\n")
    (transport,) = server._limiter._connections
    assert transport.get_write_buffer_size() <= WRITE_BYTES_MAX
    writer.write_eof()
    assert len(orjson.loads(await reader.read())["result"]) == size
    writer.close()


@both_paths
async def test_half_closed_connection_with_a_truncated_request_is_closed(server, header):
    assert b" 200 " not in await exchange(server.port, post(call("zeros", 1), header)[:-1])


@both_paths
async def test_batch_of_a_client_that_has_left_is_abandoned(server, header):
    started = asyncio.Event()
    calls = []

    async def count():
        calls.append(asyncio.current_task())
        started.set()

    server.methods["count"] = count
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(post([{"id": 1, "method": "count"}] * 1000, header))
    await started.wait()
    writer.close()
    await asyncio.wait(calls[:1])
    assert len(calls) < 1000


@pytest.mark.parametrize(("version", "status"), [("1.1", b"400"), ("1.0", b"200")])
async def test_host_is_required_from_http_1_1(server, version, status):
    assert (await exchange(server.port, post(call("zeros", 1), host="", version=version))).split()[1] == status


@both_paths
@pytest.mark.parametrize(
    ("accepted", "size", "is_gzip"),
    [("br, gzip", 5000, True), ("gzip;q=0.5", 100_000, True), ("gzip", 10, False), ("gzip;q=0", 5000, False)],
)
async def test_large_response_is_compressed_on_request(server, header, accepted, size, is_gzip):
    response = await exchange(server.port, post(call("zeros", size), f"{header}Accept-Encoding: {accepted}\r\n"))
    head, _, body = response.partition(b"\r\n\r\n")
    assert (b"Content-Encoding: gzip" in head) == is_gzip
    assert orjson.loads(gzip.decompress(body) if is_gzip else body)["result"] == "0" * size


async def test_preflight_allows_a_wallets_header(server):
    headers = {"Origin": ORIGIN, "Access-Control-Request-Headers": "content-type,x-metamask-origin"}
    async with aiohttp.request("OPTIONS", server.url, headers=headers) as response:
        assert response.status == 204
        assert "x-metamask-origin" in response.headers["Access-Control-Allow-Headers"]


@pytest.mark.parametrize(
    ("verb", "path", "size", "status"),
    [
        ("POST", "/", REQUEST_BYTES_MAX + 1, 413),
        ("POST", "/other", 1, 404),
        ("PUT", "/", 1, 405),
        ("POST", "/", 1, 200),
    ],
)
async def test_every_response_has_cors_headers(server, verb, path, size, status):
    async with aiohttp.request(verb, server.url + path, data=b" " * size, headers={"Origin": ORIGIN}) as response:
        assert (response.status, response.headers.getall("Access-Control-Allow-Origin")) == (status, ["*"])


def test_clients_close_idle_connections_before_the_server_does():
    assert IDLE_S_MAX < LOAD_BALANCER_IDLE_S < ServerLimits().idle_s_max


@needs_ipv6
async def test_rpc_port_is_reachable_as_ipv6_localhost(server):
    assert (await exchange(server.port, post(call("zeros", 3)), "::1")).endswith(b'"000"}')


@needs_ipv6
async def test_stream_port_is_reachable_as_ipv6_localhost():
    routes = HttpRoutesServer("127.0.0.1", 0, {"/": lambda: json_reply(200, "up")})
    await routes.start()
    try:
        for host in ("[::1]", "127.0.0.1"):
            async with aiohttp.request("GET", f"http://{host}:{routes.port}/") as response:
                assert await response.json() == "up"
    finally:
        await routes.close()
