"""The live page server: static files, access control, and monitoring only while a browser is connected."""

import asyncio
import os
import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import orjson
import pytest
import pytest_asyncio
import structlog
from structlog.testing import capture_logs

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.cli.page import actor
from flashblocks.cli.page.actor import Page, Settings
from flashblocks.wire.durable import write_file
from tests.cli.page.example_endpoints import ENDPOINTS
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import until
from tests.tracing.tracer_harness import record_send

FOLLOW = {"jsonrpc": "2.0", "id": 1, "method": "page_follow", "params": []}


@pytest_asyncio.fixture
async def page(tmp_path: Path) -> AsyncIterator[Page]:
    path = tmp_path / "endpoints.json"
    path.write_bytes(orjson.dumps(ENDPOINTS))
    instance = Page(Settings(name="page-0", port=0, endpoints_path=str(path)), structlog.get_logger())
    await instance.start()
    yield instance
    await instance.close()


async def get(page: Page, path: str, **headers: str) -> tuple[int, str, Any]:
    async with aiohttp.ClientSession() as session, session.get(page.server.url + path, headers=headers) as response:
        return response.status, await response.text(), response.headers


@pytest.mark.parametrize("path", ["/", "/replay", "/tx/0x01", "/block/7", "/address/0x02", "/block/7/", "/tx"])
async def test_every_view_path_serves_the_index_page(page: Page, path: str) -> None:
    status, text, headers = await get(page, path)
    assert (status, headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert '<script type="module" src="/page.js">' in text
    assert "frame-ancestors 'none'" in headers["Content-Security-Policy"]


async def test_static_files_are_served_and_reference_no_external_server(page: Page) -> None:
    root = Path(actor.__file__).parent / "static"
    for path in root.rglob("*.*"):
        if path.suffix in (".js", ".css", ".svg"):
            status, text, _ = await get(page, f"/{path.relative_to(root)}")
            assert status == 200
            assert text == path.read_text()
            assert not [word for word in ("import", "src=", "url(") if f"{word} 'http" in text or f"{word}http" in text]
    for path in ("/nothing.js", "/%2e%2e/actor.js", "/vendor/../../actor.js", "/blocks"):
        assert (await get(page, path))[0] == 404


async def test_subscription_returns_cluster_summary_without_secrets(page: Page) -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect(page.server.url + "/ws") as websocket:
        await websocket.send_json(FOLLOW)
        messages = [await websocket.receive_json(), await websocket.receive_json()]
    answer = next(message for message in messages if message.get("id") == 1)["result"]
    assert answer["cluster"]["chain_id"] == 901
    assert "secret" not in str(answer)


async def test_open_page_learns_of_a_new_proxy(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actor, "SIZE_POLL_S", 0.01)
    proxy = {"name": "proxy-0", "pid": 0, "http": f"http://{CLOSED_ADDRESS}"}
    async with aiohttp.ClientSession() as session, session.ws_connect(page.server.url + "/ws") as websocket:
        await websocket.send_json(FOLLOW)
        await websocket.receive_json(), await websocket.receive_json()
        write_file(Path(page.settings.endpoints_path), orjson.dumps({**ENDPOINTS, "proxies": [proxy]}))
        while (message := await websocket.receive_json()).get("method") != "page_cluster":
            pass
    assert message["params"]["others"] == {"proxy-0": ["websocket-proxy"]}


async def test_monitors_only_while_a_browser_is_connected(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actor, "MONITOR_LINGER_S", 0.0)
    assert len(asyncio.all_tasks()) == 1
    async with aiohttp.ClientSession() as session, session.ws_connect(page.server.url + "/ws") as websocket:
        await websocket.send_json(FOLLOW)
        while (await websocket.receive_json()).get("method") != "page_event":
            pass
        assert page.status()["open"] == 1
    await until(lambda: len(asyncio.all_tasks()) == 1, "the monitoring ends")
    assert page.status()["open"] == 0


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "http://127.0.0.1:3000"}, 403),  # another server on this machine
        ({"Origin": "null"}, 403),
        ({"Origin": "http://evil.example:8090", "Host": "evil.example:8090"}, 403),  # DNS rebinding
        ({"Origin": "http://localhost:9999", "Host": "localhost:9999"}, 200),  # same origin, through a tunnel
        ({}, 200),
    ],
)
async def test_accepts_only_same_origin_requests(page: Page, headers: dict[str, str], status: int) -> None:
    call = {**FOLLOW, "method": "flashblocks_status"}
    async with aiohttp.ClientSession() as session:
        async with session.post(page.server.url, json=call, headers=headers) as response:
            assert response.status == status
        if status == 200:
            async with session.ws_connect(page.server.url + "/ws", headers=headers):
                return
        with pytest.raises(aiohttp.WSServerHandshakeError):
            await session.ws_connect(page.server.url + "/ws", headers=headers)


async def test_controls_require_a_token_off_loopback(tmp_path: Path) -> None:
    secret = secrets.token_bytes(32)
    (tmp_path / "jwt.hex").write_text(secret.hex())
    (tmp_path / "endpoints.json").write_bytes(orjson.dumps(ENDPOINTS))
    paths = {"endpoints_path": str(tmp_path / "endpoints.json"), "jwt_secret_path": str(tmp_path / "jwt.hex")}
    page = Page(Settings(name="page-0", host="0.0.0.0", port=0, **paths), structlog.get_logger())
    await page.start()
    url = f"http://127.0.0.1:{page.server.port}"
    anonymous = RpcClient(url)
    operators = RpcClient(url, jwt_secret=secret)
    try:
        with pytest.raises(RpcRejected, match="for operators"):
            await anonymous.call("page_load")
        for method, arguments in (("page_press", ("kill", "sequencer-9")), ("page_drill", ("kill",))):
            with pytest.raises(RpcRejected, match="for operators"):
                await anonymous.call(method, *arguments)
            with pytest.raises(RpcRejected, match=r"no running component|no drill named"):
                await operators.call(method, *arguments)
    finally:
        await asyncio.gather(anonymous.close(), operators.close())
        await page.close()


async def test_forwards_only_read_only_calls_to_the_node(tmp_path: Path) -> None:
    async def answer(*params: Any) -> Any:
        return list(params)

    names = ("eth_getBalance", "eth_sendRawTransaction", "admin_clearTxpool")
    node = RpcServer("127.0.0.1", 0, dict.fromkeys(names, answer), name="node", log=structlog.get_logger())
    await node.start()
    (tmp_path / "endpoints.json").write_bytes(orjson.dumps({**ENDPOINTS, "rpc": {"http": node.url, "ws": ""}}))
    page = Page(
        Settings(name="page-0", port=0, endpoints_path=str(tmp_path / "endpoints.json")), structlog.get_logger()
    )
    await page.start()
    client = RpcClient(page.server.url)
    try:
        assert await client.call("eth_getBalance", "0x01", "latest") == ["0x01", "latest"]
        with pytest.raises(RpcRejected, match="does not exist"):
            await client.call("eth_getNothing")  # the node's error is passed through
        for name in names[1:]:
            with pytest.raises(RpcRejected, match="does not forward"):
                await client.call(name, "0x01")
    finally:
        await client.close()
        await page.close()
        await node.close()


async def test_survives_missing_endpoints_file(page: Page) -> None:
    path = page.settings.endpoints_path
    away = page.settings.endpoints_path + ".away"
    os.rename(path, away)
    async with aiohttp.ClientSession() as session, session.ws_connect(page.server.url + "/ws") as websocket:
        await websocket.send_json(FOLLOW)
        assert "still starting" in (await websocket.receive_json())["error"]["message"]
        os.rename(away, path)
        await websocket.send_json(FOLLOW)
        while "result" not in await websocket.receive_json():
            pass
        with capture_logs() as logs:
            os.rename(path, away)
            await until(lambda: any("monitoring ends" in each["event"] for each in logs), "the monitoring ends")
        await websocket.send_json({**FOLLOW, "method": "flashblocks_status"})
        while "result" not in await websocket.receive_json():
            pass


async def test_browsers_share_one_summary_of_recent_transactions(page: Page, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(actor, "HOPS_REUSE_S", 600.0)
    monkeypatch.setattr(actor, "HOPS_WINDOW_S", 600.0)
    write_file(Path(page.settings.endpoints_path), orjson.dumps({**ENDPOINTS, "data_dir": str(tmp_path)}))
    for number, age_s in enumerate((5.0, 6.0)):
        record_send(tmp_path, bytes([number]) * 32, time.time() - age_s)
        hops = await page.server.methods["page_hops"]()
        assert (hops["count"], [row["hop"] for row in hops["hops"]]) == (1, ["preconfirm", "rest"])
