"""Several execution clients as one: the living are asked, the dead avoided, refusals passed on."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import structlog

from flashblocks.actors.links.execution_peers import ExecutionPeers, PayloadBackfill, call_batch
from flashblocks.actors.links.rpc_client import RpcClient, RpcRefused, RpcUnknown
from flashblocks.actors.links.rpc_server import RpcServer
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.payloads import block_from_envelope, envelope_from_block
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError


class Client:
    def __init__(self, name: str) -> None:
        self.asked = 0

        async def who() -> str:
            self.asked += 1
            return name

        async def refuse() -> Any:
            raise RpcError(-39001, "no such block")

        self.server = RpcServer("127.0.0.1", 0, {"who": who, "refuse": refuse}, name=name, log=structlog.get_logger())


@pytest.fixture
async def clients() -> AsyncIterator[list[Client]]:
    made = [Client("a"), Client("b")]
    for client in made:
        await client.server.start()
    yield made
    for client in made:
        await client.server.close()


@pytest.fixture
async def peers(clients: list[Client]) -> AsyncIterator[ExecutionPeers]:
    made = ExecutionPeers([client.server.url for client in clients])
    yield made
    await made.close()


async def test_they_are_asked_in_turn(peers: ExecutionPeers, clients: list[Client]) -> None:
    answers = [await peers.call("who") for _ in range(4)]
    assert sorted(answers) == ["a", "a", "b", "b"]


async def test_a_dead_one_is_passed_over_and_then_avoided(peers: ExecutionPeers, clients: list[Client]) -> None:
    dead = clients[0].server.url
    await clients[0].server.close()
    assert [await peers.call("who") for _ in range(4)] == ["b"] * 4
    assert peers.in_turn()[-1] == dead


async def test_nobody_there_is_unknown_and_a_refusal_is_a_refusal(peers: ExecutionPeers, clients: list[Client]) -> None:
    with pytest.raises(RpcRefused) as refused:
        await peers.call("refuse")
    assert refused.value.code == -39001
    for client in clients:
        await client.server.close()
    with pytest.raises(RpcUnknown):
        await peers.call("who")
    with pytest.raises(RpcUnknown):
        await ExecutionPeers([]).call("who")


async def test_a_batch_answers_call_by_call(peers: ExecutionPeers, clients: list[Client]) -> None:
    answers = await call_batch(peers.client(clients[0].server.url), [("who", ()), ("refuse", ()), ("nothing", ())])
    assert answers[0] == ("a", None)
    codes = [answer[1]["code"] for answer in answers[1:] if answer is not None and answer[1] is not None]
    assert codes == [-39001, -32601]
    assert await peers.call_many([("who", ()), ("who", ())]) in (["a", "a"], ["b", "b"])


def genesis_block() -> Any:
    _, block, _ = load_genesis(default_genesis(chain_id=901, timestamp=1_700_000_000))
    return block


async def fetched(answer: Any) -> Any:
    async def raw_block(number: str) -> Any:
        assert number == "0x7"
        if isinstance(answer, RpcError):
            raise answer
        return answer

    server = RpcServer("127.0.0.1", 0, {"debug_getRawBlock": raw_block}, name="el", log=structlog.get_logger())
    await server.start()
    backfill = PayloadBackfill(["http://127.0.0.1:1", server.url], structlog.get_logger())
    try:
        return await backfill.fetch(7)
    finally:
        await backfill.close()
        await server.close()


async def test_a_raw_block_becomes_the_payload_it_was() -> None:
    block = genesis_block()
    envelope = await fetched(data(block.rlp()))
    assert envelope == envelope_from_block(block)
    assert envelope.payload.block_hash == block.hash
    assert (
        block_from_envelope(
            ChainSpec.from_genesis(default_genesis(chain_id=901, timestamp=1_700_000_000)), envelope
        ).hash
        == block.hash
    )


@pytest.mark.parametrize("answer", [None, "0x", "0xc0", "0x1234", "rubbish", RpcError(-32000, "not found")])
async def test_nothing_usable_is_no_payload(answer: Any) -> None:
    assert await fetched(answer) is None


async def test_a_batch_says_that_it_is_json_as_a_single_call_does() -> None:
    """op-node and geth answer any other content type with HTTP 415."""
    seen: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        seen.extend(line for line in head.split(b"\r\n") if line.lower().startswith((b"post", b"content-type")))
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n[]")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        client = RpcClient(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/rpc")
        assert await call_batch(client, [("eth_chainId", ())]) == [None]
        await client.close()
    assert seen == [b"POST /rpc HTTP/1.1", b"Content-Type: application/json"]
