"""The JSON-RPC client's handling of oversized responses, malformed errors and closing."""

import asyncio

import orjson
import pytest
import structlog

from flashblocks.actors.links.jsonrpc import client as rpc_client
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected, RpcResponseTooLarge
from flashblocks.actors.links.jsonrpc.server import RpcServer

SIZE_BYTES_MAX = 100_000


@pytest.mark.parametrize("ask", [lambda client: client.call("eth_chainId"), lambda client: client.get("/healthz")])
async def test_endless_response_is_aborted_at_the_size_limit(monkeypatch: pytest.MonkeyPatch, ask) -> None:
    monkeypatch.setattr(rpc_client, "RESPONSE_SIZE_BYTES_MAX", SIZE_BYTES_MAX)
    left = asyncio.Event()

    async def answer_for_ever(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")
        try:
            while True:
                writer.write(bytes(10_000))
                await writer.drain()
        except ConnectionError:
            left.set()
        finally:
            writer.close()

    async with await asyncio.start_server(answer_for_ever, "127.0.0.1", 0) as server:
        client = RpcClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(RpcResponseTooLarge, match=f"more than {SIZE_BYTES_MAX} bytes"):
            await ask(client)
        async with asyncio.timeout(10):
            await left.wait()  # the connection is closed instead of being reused
        await client.close()


async def test_response_at_the_size_limit_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc_client, "RESPONSE_SIZE_BYTES_MAX", SIZE_BYTES_MAX)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + bytes(SIZE_BYTES_MAX))
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        client = RpcClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        assert await client.get("/") == (200, bytes(SIZE_BYTES_MAX))
        await client.close()


async def test_call_that_begins_during_close_opens_a_new_connection() -> None:
    server = RpcServer("127.0.0.1", 0, {}, name="test", log=structlog.get_logger())
    await server.start()
    client = RpcClient(f"http://localhost:{server.port}")  # only a host name needs aiohttp's session
    assert (await client.get("/livez"))[0] == 200
    _, (status, _) = await asyncio.gather(client.close(), client.get("/livez"))
    assert status == 200
    await client.close()
    await server.close()


@pytest.mark.parametrize("code", [None, "x", [], {}, 1.5])
async def test_error_without_integer_code_raises_rejected(code: object) -> None:
    body = orjson.dumps({"id": 1, "error": {"code": code, "message": "no"}})

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + body)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        client = RpcClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(RpcRejected) as rejected:
            await client.call("eth_chainId")
        assert (rejected.value.code, rejected.value.message) == (0, "no")
        await client.close()
