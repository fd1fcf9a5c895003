"""Operator methods are limited to local callers, holders of the cluster's JWT, and listed addresses."""

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import aiohttp
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.operator_methods import excluded, guard_operator_methods
from flashblocks.actors.links.jsonrpc.server import Access, RpcServer
from flashblocks.wire.jwt import bearer_header

SECRET = bytes(range(32))
PROXIED_HEADERS = {"X-Forwarded-For": "198.51.100.7"}
"""Headers of a remote client's request that a local proxy has forwarded."""


async def done() -> str:
    return "done"


@asynccontextmanager
async def guarded_server(
    secret: bytes | None = SECRET, operators: Iterable[str] = (), cors_origins: str | None = None
) -> AsyncIterator[RpcClient]:
    methods = dict.fromkeys(("conductor_pause", "conductor_leader", "admin_new", "eth_chainId"), done)
    guarded = guard_operator_methods(methods, secret, operators)
    server = RpcServer(
        "127.0.0.1", 0, guarded, name="port", log=structlog.get_logger(), access=Access(cors_origins=cors_origins)
    )
    await server.start()
    client = RpcClient(server.url)
    try:
        yield client
    finally:
        await client.close()
        await server.close()


@pytest.mark.parametrize("proxy", ["127.0.0.1", "::1", "127.0.0.0/8", "*"])
async def test_trusted_proxy_is_an_operator_only_with_a_token(proxy: str) -> None:
    """A proxy may add no header at all, and its address may also be among the operators'."""
    request = {"jsonrpc": "2.0", "id": 1, "method": "conductor_pause"}
    async with guarded_server(operators=["*", *excluded([proxy])]) as client, aiohttp.ClientSession() as session:
        assert await client.call("conductor_leader") == "done"
        with pytest.raises(RpcRejected, match=r"for operators: .*127\.0\.0\.1 is a trusted proxy"):
            await client.call("conductor_pause")
        async with session.ws_connect(client.url) as websocket:
            await websocket.send_json(request)
            assert "for operators" in (await websocket.receive_json())["error"]["message"]
        assert await client.call("conductor_pause", headers=bearer_header(SECRET, time.time())) == "done"


async def test_proxy_at_another_address_leaves_local_callers_alone() -> None:
    async with guarded_server(operators=excluded(["127.0.0.2"])) as client:
        assert await client.call("conductor_pause") == "done"


async def test_local_caller_needs_no_token() -> None:
    async with guarded_server(None) as client:
        assert await client.call("conductor_pause") == "done"


async def test_foreign_origin_is_not_treated_as_local() -> None:
    """This applies to ports that allow CORS; other ports reject all browser requests."""
    async with guarded_server(None, ["127.0.0.1"], cors_origins="*") as client:
        for origin in ("http://localhost:3000", "http://127.0.0.1:5173", "http://app.localhost", "http://[::1]:80"):
            assert await client.call("conductor_pause", headers={"Origin": origin}) == "done"
        for origin in ("https://evil.example", "null", "http://localhost.evil", "http://127.0.0.1.evil", "x", ""):
            assert await client.call("conductor_leader", headers={"Origin": origin}) == "done"
            with pytest.raises(RpcRejected, match="calls from a web page are not allowed"):
                await client.call("conductor_pause", headers={"Origin": origin})


async def test_remote_caller_needs_a_fresh_token_except_for_reads() -> None:
    async with guarded_server() as client:
        for method in ("conductor_leader", "eth_chainId"):
            assert await client.call(method, headers=PROXIED_HEADERS) == "done"
        now = time.time()
        for shown in ({}, bearer_header(bytes(32), now), bearer_header(SECRET, now - 3600)):
            for method in ("conductor_pause", "admin_new"):  # unknown admin methods are restricted by default
                with pytest.raises(RpcRejected, match="is for operators"):
                    await client.call(method, headers=PROXIED_HEADERS | shown)
        assert await client.call("conductor_pause", headers=PROXIED_HEADERS | bearer_header(SECRET, now)) == "done"


async def test_without_secret_only_listed_addresses_may_call_remotely() -> None:
    async with guarded_server(None) as client:
        with pytest.raises(RpcRejected, match="is for operators"):
            await client.call("conductor_pause", headers=PROXIED_HEADERS)
    async with guarded_server(None, ["127.0.0.0/8"]) as client:
        assert await client.call("conductor_pause", headers=PROXIED_HEADERS) == "done"
