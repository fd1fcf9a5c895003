"""Who may command: this machine, whoever shows the cluster's token, and whom the operator named."""

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import pytest
import structlog

from flashblocks.actors.links.operator_methods import commands_guarded
from flashblocks.actors.links.rpc_client import RpcClient, RpcRefused
from flashblocks.actors.links.rpc_server import RpcServer
from flashblocks.wire.jwt import bearer_header

SECRET = bytes(range(32))
ELSEWHERE = {"X-Forwarded-For": "198.51.100.7"}
"""A proxy on this machine passes on what a stranger asks."""


async def done() -> str:
    return "done"


@asynccontextmanager
async def port(
    secret: bytes | None = SECRET, operators: Iterable[str] = (), cors_origins: str | None = None
) -> AsyncIterator[RpcClient]:
    methods = dict.fromkeys(("conductor_pause", "conductor_leader", "admin_new", "eth_chainId"), done)
    guarded = commands_guarded(methods, secret, operators)
    server = RpcServer("127.0.0.1", 0, guarded, name="port", log=structlog.get_logger(), cors_origins=cors_origins)
    await server.start()
    client = RpcClient(server.url)
    try:
        yield client
    finally:
        await client.close()
        await server.close()


async def test_this_machine_commands_as_it_is() -> None:
    async with port(None) as client:
        assert await client.call("conductor_pause") == "done"


async def test_a_web_page_is_not_this_machine_though_its_reader_sits_here() -> None:
    """On a port that serves pages; others refuse them whatever they ask."""
    async with port(None, ["127.0.0.1"], cors_origins="*") as client:
        for origin in ("http://localhost:3000", "http://127.0.0.1:5173", "http://app.localhost", "http://[::1]:80"):
            assert await client.call("conductor_pause", headers={"Origin": origin}) == "done"
        for origin in ("https://evil.example", "null", "http://localhost.evil", "http://127.0.0.1.evil", "x", ""):
            assert await client.call("conductor_leader", headers={"Origin": origin}) == "done"
            with pytest.raises(RpcRefused, match="not for a web page"):
                await client.call("conductor_pause", headers={"Origin": origin})


async def test_others_read_and_command_with_a_fresh_token_only() -> None:
    async with port() as client:
        for method in ("conductor_leader", "eth_chainId"):
            assert await client.call(method, headers=ELSEWHERE) == "done"
        now = time.time()
        for shown in ({}, bearer_header(bytes(32), now), bearer_header(SECRET, now - 3600)):
            for method in ("conductor_pause", "admin_new"):  # what nobody has looked at yet commands
                with pytest.raises(RpcRefused, match="is for operators"):
                    await client.call(method, headers=ELSEWHERE | shown)
        assert await client.call("conductor_pause", headers=ELSEWHERE | bearer_header(SECRET, now)) == "done"


async def test_without_a_secret_others_command_only_by_the_operators_word() -> None:
    async with port(None) as client:
        with pytest.raises(RpcRefused, match="is for operators"):
            await client.call("conductor_pause", headers=ELSEWHERE)
    async with port(None, ["127.0.0.0/8"]) as client:
        assert await client.call("conductor_pause", headers=ELSEWHERE) == "done"
