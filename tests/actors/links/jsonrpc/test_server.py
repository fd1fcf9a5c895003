"""The JSON-RPC server, client and lifeline on real sockets."""

import asyncio
import gzip
import secrets
import time
from functools import wraps

import aiohttp
import orjson
import pytest
import structlog
from prometheus_client import generate_latest

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.server import Access, CallRules, ExtraPaths, Probes, RpcServer
from flashblocks.actors.links.websocket.lifeline import Lifeline
from flashblocks.wire.hexadecimal import to_int
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.jwt import create_token
from flashblocks.wire.protocol import Subprotocols

LOG = structlog.get_logger()


async def add(a, b):
    return to_int(a) + to_int(b)


async def fail():
    raise RuntimeError("our bug")


async def reject():
    raise RpcError(-32000, "nonce too low", {"nonce": 3})


async def subscribe(session, kind):
    session.notify("eth_subscription", {"subscription": "0x1", "result": kind})
    return "0x1"


@pytest.fixture
async def server():
    methods = {"add": add, "fail": fail, "reject": reject}
    server = RpcServer(
        "127.0.0.1", 0, methods, name="test", log=LOG, rules=CallRules(session_methods={"subscribe": subscribe})
    )
    await server.start()
    yield server
    await server.close()


@pytest.fixture
async def client(server):
    client = RpcClient(server.url, timeout_s=5)
    yield client
    await client.close()


async def post(server, body):
    async with aiohttp.ClientSession() as session, session.post(server.url, data=body) as response:
        return await response.json(), response.status


async def test_call_returns_result(client):
    assert await client.call("add", "0x1", 2) == 3


async def test_rpc_error_carries_code_and_data(client):
    with pytest.raises(RpcRejected) as caught:
        await client.call("reject")
    assert (caught.value.code, caught.value.message, caught.value.data) == (-32000, "nonce too low", {"nonce": 3})


@pytest.mark.parametrize(
    ("method", "params", "code"),
    [("nothing", [], -32601), ("add", [], -32602), ("add", ["0x1", "zz"], -32602), ("fail", [], -32603)],
)
async def test_each_failure_has_its_error_code(client, method, params, code):
    with pytest.raises(RpcRejected) as caught:
        await client.call(method, *params)
    assert caught.value.code == code


async def test_garbage_is_a_parse_error_and_counted(server):
    obj, status = await post(server, b"{")
    assert (status, obj["error"]["code"]) == (200, -32700)
    async with aiohttp.ClientSession() as session, session.get(server.url + "/metrics") as response:
        assert 'flashblocks_rpc_errors_total{code="-32700"} 1.0' in await response.text()


async def test_a_batch_is_answered_in_order_without_its_notifications(server):
    calls = [
        {"jsonrpc": "2.0", "id": 1, "method": "add", "params": [1, 1]},
        {"jsonrpc": "2.0", "method": "add", "params": [1, 1]},
        {"jsonrpc": "2.0", "id": "x", "method": "nothing"},
    ]
    answers, _ = await post(server, orjson.dumps(calls))
    assert [one["id"] for one in answers] == [1, "x"]
    empty, _ = await post(server, b"[]")
    assert empty["error"]["code"] == -32600


@pytest.mark.parametrize("opening", ["[", '{"blockNumber":'])
async def test_rejects_too_deeply_nested_json(server, opening):
    closing = "]" if opening == "[" else "}"
    call = '{"id":1,"method":"add","params":[' + opening * 300 + "1" + closing * 300 + "]}"
    for body in (call, f"[{call}]"):
        obj, _ = await post(server, body.encode())
        assert obj["error"]["code"] == -32600


async def test_wrong_argument_count_is_invalid_params_even_for_wrapped_methods():
    @wraps(add)
    async def around(*params):
        return await add(*params)

    async def buggy(number):
        return number + "x"

    methods = {"around": around, "buggy": buggy}
    server = RpcServer(
        "127.0.0.1", 0, methods, name="test", log=LOG, rules=CallRules(session_methods={"subscribe": subscribe})
    )
    await server.start()
    async with aiohttp.ClientSession() as session, session.ws_connect(server.url) as websocket:
        for method, params, code in (
            ("around", [1], -32602),
            ("around", [1, 2, 3], -32602),
            ("subscribe", [], -32602),
            ("buggy", [1], -32603),
        ):
            await websocket.send_json({"id": 1, "method": method, "params": params})
            assert (await websocket.receive_json())["error"]["code"] == code, method
    await server.close()


async def test_malformed_http_is_counted_but_not_logged(server, caplog):
    for sent in (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", b"GET / HTTP/1.1\r\nno colon\r\n\r\n"):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(sent)
        assert (await reader.read()).startswith(b"HTTP/1.0 400")
        writer.close()
    assert 'flashblocks_rpc_errors_total{code="-32700"} 2.0' in generate_latest(server.registry).decode()
    assert caplog.records == []


async def test_disconnect_mid_request_is_not_logged(server, caplog):
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 100\r\n\r\n{")
    while not server._request_budget.size_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    writer.transport.abort()
    while server._request_budget.size_bytes:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await asyncio.sleep(0.05)
    assert caplog.records == []


async def test_compressed_body_is_not_decompressed(server):
    """Decompression would allow zip bombs, also in the remainder of a request that was already rejected."""
    bomb = gzip.compress(b'{"id":1,"method":"add","params":[1,1]}' + b" " * 1_000)
    async with (
        aiohttp.ClientSession() as session,
        session.post(server.url, data=bomb, headers={"Content-Encoding": "gzip"}) as answer,
    ):
        assert (answer.status, answer.headers["Accept-Encoding"]) == (415, "identity")


@pytest.mark.parametrize(
    ("header", "status"),
    [
        ("Host: [", 403),
        ("Host: 127.0.0.1\r\nOrigin: \xff", 403),
        ("Host: 127.0.0.1\r\nSec-WebSocket-Key: \xff", 400),
        ("Host: 127.0.0.1\r\nAccept: application/openmetrics-text; version=x", 200),
    ],
)
async def test_malformed_headers_cause_no_server_error(server, header, status):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(f"GET /metrics HTTP/1.1\r\nConnection: close\r\n{header}\r\n\r\n".encode("latin-1"))
    assert (await reader.read()).startswith(f"HTTP/1.1 {status} ".encode())
    writer.close()


async def test_unforwardable_header_is_treated_as_absent():
    async def who():
        return [*CALLER.get()[1:4], CALLER.get().client_ip({"127.0.0.1"})]

    server = RpcServer("127.0.0.1", 0, {"who": who}, name="test", log=LOG)
    await server.start()
    body = b'{"id":1,"method":"who"}'
    hops = "10.0.0.1, 10.0.0.2"
    for sent_value, expected in ((b"\xff", ["", "", "", "127.0.0.1"]), (hops.encode(), [hops, hops, hops, "10.0.0.2"])):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        names = (b"X-Forwarded-For", b"traceparent", b"Authorization")
        headers = b"".join(name + b": " + sent_value + b"\r\n" for name in names)
        writer.write(b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nContent-Length: %d\r\n" % len(body))
        writer.write(headers + b"\r\n" + body)
        answer = await reader.read()
        assert orjson.loads(answer.partition(b"\r\n\r\n")[2])["result"] == expected
        writer.close()
    await server.close()


class DisconnectingEndpoint:
    """A WebSocket endpoint whose peer disconnects just before the upgrade."""

    subprotocols = Subprotocols("test")

    def reject(self, request):
        request.transport.abort()

    async def serve(self, websocket, request):
        raise AssertionError("serve() must not be called after a disconnect")


async def test_disconnect_before_upgrade_is_not_logged(caplog):
    server = RpcServer(
        "127.0.0.1", 0, {"add": add}, name="test", log=LOG, paths=ExtraPaths(links={"/link": DisconnectingEndpoint()})
    )
    await server.start()
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientError):
            await session.ws_connect(server.url + "/link")
    client = RpcClient(server.url, timeout_s=5)
    assert await client.call("add", "0x1", 2) == 3
    await client.close()
    await server.close()
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_adjacent_concurrent_methods_in_a_batch_run_together():
    running = 0
    peak = 0
    order = []

    async def meet(name):
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        order.append(name)
        for _ in range(3):
            await asyncio.sleep(0)
        running -= 1
        return name

    async def alone(name):
        assert running == 0
        order.append(name)
        return name

    methods = {"meet": meet, "alone": alone}
    server = RpcServer(
        "127.0.0.1", 0, methods, name="test", log=LOG, rules=CallRules(concurrent_methods=frozenset({"meet"}))
    )
    await server.start()
    names = [("alone", "a"), ("meet", "b"), ("meet", "c"), ("meet", "d"), ("alone", "e"), ("meet", "f")]
    calls = [{"jsonrpc": "2.0", "id": n, "method": method, "params": [name]} for n, (method, name) in enumerate(names)]
    del calls[3]["id"]  # make one concurrent call a notification, which gets no response
    body, _ = await post(server, orjson.dumps(calls))
    assert [(each["id"], each["result"]) for each in body] == [(0, "a"), (1, "b"), (2, "c"), (4, "e"), (5, "f")]
    assert (peak, order) == (3, list("abcdef"))
    await server.close()


async def test_a_websocket_serves_calls_and_notifications(server):
    async with aiohttp.ClientSession() as session, session.ws_connect(server.url) as websocket:
        await websocket.send_json({"jsonrpc": "2.0", "id": 7, "method": "subscribe", "params": ["logs"]})
        first, second = await websocket.receive_json(), await websocket.receive_json()
        assert first["params"]["result"] == "logs"
        assert second == {"jsonrpc": "2.0", "id": 7, "result": "0x1"}
    plain, _ = await post(server, orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "subscribe", "params": ["logs"]}))
    assert plain["error"]["code"] == -32601


async def test_slow_websocket_client_is_closed_with_1013():
    limits = ServerLimits(session_unread_bytes_max=10_000)

    async def flood(session, count, size):
        for _ in range(count):
            session.send(b"x" * size)
        return True

    server = RpcServer(
        "127.0.0.1", 0, {}, name="test", log=LOG, rules=CallRules(session_methods={"flood": flood}), limits=limits
    )
    await server.start()
    try:
        async with aiohttp.ClientSession() as session, session.ws_connect(server.url) as websocket:
            await websocket.send_json({"jsonrpc": "2.0", "id": 1, "method": "flood", "params": [4, 2_000]})
            assert [len((await websocket.receive()).data) for _ in range(4)] == [2_000] * 4
            assert (await websocket.receive_json())["result"] is True
            await websocket.send_json({"jsonrpc": "2.0", "id": 2, "method": "flood", "params": [9, 2_000]})
            messages = [message async for message in websocket]
            assert len(messages) <= 6
            assert websocket.close_code == 1013
    finally:
        await server.close()


async def test_requires_a_valid_jwt():
    secret = secrets.token_bytes(32)
    server = RpcServer("127.0.0.1", 0, {"add": add}, name="test", log=LOG, access=Access(jwt_secret=secret))
    await server.start()
    good, none, forged = (RpcClient(server.url, jwt_secret=s) for s in (secret, None, secrets.token_bytes(32)))
    try:
        assert await good.call("add", 1, 2) == 3
        for client in (none, forged):
            with pytest.raises(RpcRejected) as caught:
                await client.call("add", 1, 2)
            assert caught.value.code == 401
        async with aiohttp.ClientSession() as session:
            stale = {"Authorization": f"Bearer {create_token(secret, time.time() - 61)}"}
            async with session.post(server.url, data=b"{}", headers=stale) as response:
                assert (response.status, await response.text()) == (401, "stale token")
            async with session.get(server.url + "/healthz") as response:
                assert response.status == 200
    finally:
        await asyncio.gather(good.close(), none.close(), forged.close(), server.close())


async def test_only_open_methods_work_without_a_token():
    secret = secrets.token_bytes(32)
    methods = {"add": add, "engine_x": add}
    open_methods = frozenset(("add",))
    server = RpcServer(
        "127.0.0.1", 0, methods, name="test", log=LOG, access=Access(jwt_secret=secret, open_methods=open_methods)
    )
    await server.start()
    client = RpcClient(server.url)
    try:
        assert await client.call("add", 1, 2) == 3
        one, other = ({"jsonrpc": "2.0", "id": 1, "method": name, "params": [1, 2]} for name in methods)
        assert len(await client.post_json([one, one])) == 2
        for request in (other, [one, other], [], "x", 1):
            with pytest.raises(RpcRejected) as caught:
                await client.post_json(request)
            assert caught.value.code == 401
    finally:
        await asyncio.gather(client.close(), server.close())


async def test_probes_return_component_status():
    probes = Probes((206, "Partial Content"), (503, "not ready"))
    server = RpcServer("127.0.0.1", 0, {}, name="test", log=LOG, probes=lambda: probes)
    await server.start()
    client = RpcClient(server.url)
    try:
        assert await client.get("/healthz") == (206, b"Partial Content")
        assert await client.get("/readyz") == (503, b"not ready")
        assert await client.get("/livez") == (200, b"OK")
    finally:
        await client.close()
        await server.close()


async def test_bind_error_names_the_address(server):
    second = RpcServer("127.0.0.1", server.port, {}, name="second", log=LOG)
    with pytest.raises(OSError, match=f"second: cannot listen on 127.0.0.1:{server.port}"):
        await second.start()


async def test_unreachable_server_raises_no_response(server):
    port = server.port
    client = RpcClient(f"http://127.0.0.1:{port}", timeout_s=1)
    await server.close()
    with pytest.raises(RpcNoResponse):
        await client.call("add", 1, 2)
    await client.close()


async def test_lifeline_reports_server_stop_and_restart():
    changes: asyncio.Queue[bool] = asyncio.Queue()
    server = RpcServer("127.0.0.1", 0, {}, name="test", log=LOG)
    await server.start()
    line = Lifeline(server.url, changes.put_nowait)
    line.start()
    assert await changes.get() is True
    await server.close()
    assert await changes.get() is False
    again = RpcServer("127.0.0.1", server.port, {}, name="test", log=LOG)
    await again.start()
    assert await changes.get() is True
    await line.close()
    await again.close()
    assert changes.empty()


async def test_cors_allows_only_the_requesting_listed_origin():
    server = RpcServer(
        "127.0.0.1", 0, {"add": add}, name="test", log=LOG, access=Access(cors_origins="https://a, https://b")
    )
    await server.start()
    allowed = {}
    try:
        async with aiohttp.ClientSession() as session:
            for origin in ("https://a", "https://b", "https://c"):
                async with session.options(server.url, headers={"Origin": origin}) as answer:
                    assert answer.headers["Vary"] == "Origin"
                    allowed[origin] = answer.headers.get("Access-Control-Allow-Origin")
            async with session.post(server.url, data=b"{}") as answer:
                assert "Access-Control-Allow-Origin" not in answer.headers
    finally:
        await server.close()
    assert allowed == {"https://a": "https://a", "https://b": "https://b", "https://c": None}


async def test_rejects_foreign_origin_and_rebound_host():
    called = []

    async def command():
        called.append(1)

    call = orjson.dumps({"jsonrpc": "2.0", "id": 1, "method": "command"})
    for allowed in (None, "https://a"):
        server = RpcServer(
            "127.0.0.1", 0, {"command": command}, name="test", log=LOG, access=Access(cors_origins=allowed)
        )
        await server.start()
        port = server.port
        foreign = [{"Origin": "https://evil"}, {"Origin": "null"}, {"Host": f"rebound.evil:{port}"}]
        async with aiohttp.ClientSession() as session:
            for headers in foreign:
                async with session.post(server.url, data=call, headers=headers) as answer:
                    assert answer.status == 403
                with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
                    await session.ws_connect(server.url, headers=headers)
                assert rejected.value.status == 403
            assert called == []
            for headers in ({}, {"Host": f"localhost:{port}"}, {"Host": f"[::1]:{port}"}):
                async with session.post(server.url, data=call, headers=headers) as answer:
                    assert answer.status == 200
        assert len(called) == 3
        called.clear()
        await server.close()


@pytest.mark.parametrize(
    "body",
    [
        b"[" * 100_000,
        b'{"jsonrpc":"2.0","method":"add","id":' + b"[" * 900 + b"]" * 900 + b"}",
        b'{"jsonrpc":"2.0","method":"add","id":{"a":1},"params":[]}',
        b'{"jsonrpc":"2.0","method":"add","id":1e999}',
        b'{"method":"' + b"a" * 100_000 + b'","id":1}',
        b'"\xff\xfe"',
        b"\0" * 100,
        b"[1,null,[],{}]",
    ],
)
async def test_malformed_body_gets_a_short_client_error(server, body):
    answers, status = await post(server, body)
    assert status == 200
    for each in answers if isinstance(answers, list) else [answers]:
        assert each["error"]["code"] in (-32700, -32600, -32601, -32602)
        assert len(each["error"]["message"]) < 500


async def test_close_cancels_calls_of_disconnected_clients(monkeypatch):
    monkeypatch.setattr("flashblocks.actors.links.jsonrpc.server.SHUTDOWN_S_MAX", 0.05)
    called = asyncio.Event()
    ended = asyncio.Event()

    async def block_forever():
        called.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)  # simulate slow cleanup
            ended.set()

    server = RpcServer("127.0.0.1", 0, {"ponder": block_forever}, name="test", log=LOG)
    await server.start()
    client = RpcClient(server.url)
    call_task = asyncio.create_task(client.call("ponder"))
    await called.wait()
    call_task.cancel()
    await asyncio.gather(call_task, return_exceptions=True)
    await client.close()
    await server.close()
    assert ended.is_set()
