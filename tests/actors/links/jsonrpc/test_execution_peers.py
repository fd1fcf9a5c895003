"""Calls to several execution clients: round robin, failover from dead peers, and propagation of errors."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import structlog
from structlog.testing import capture_logs

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers, call_batch
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.payloads import block_from_envelope, envelope_from_block
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.support.ports import CLOSED_ADDRESS


class FakeExecutionClient:
    def __init__(self, name: str) -> None:
        self.calls = 0

        async def who() -> str:
            self.calls += 1
            return name

        async def reject() -> Any:
            raise RpcError(-39001, "no such block")

        self.server = RpcServer("127.0.0.1", 0, {"who": who, "reject": reject}, name=name, log=structlog.get_logger())


@pytest.fixture
async def clients() -> AsyncIterator[list[FakeExecutionClient]]:
    instance = [FakeExecutionClient("a"), FakeExecutionClient("b")]
    for client in instance:
        await client.server.start()
    yield instance
    for client in instance:
        await client.server.close()


@pytest.fixture
async def peers(clients: list[FakeExecutionClient]) -> AsyncIterator[ExecutionPeers]:
    instance = ExecutionPeers([client.server.url for client in clients])
    yield instance
    await instance.close()


Call = Callable[[ExecutionPeers, str], Awaitable[Any]]


@pytest.fixture(params=[False, True], ids=["in turn", "hedged"])
def call(request: pytest.FixtureRequest) -> Call:
    async def call_one(peers: ExecutionPeers, method: str) -> Any:
        calls = [(method, ())]
        return (await (peers.call_hedged(calls, "read") if request.param else peers.call_many(calls)))[0]

    return call_one


async def test_peers_are_called_round_robin(
    call: Call, peers: ExecutionPeers, clients: list[FakeExecutionClient]
) -> None:
    answers = [await call(peers, "who") for _ in range(4)]
    assert sorted(answers) == ["a", "a", "b", "b"]


async def test_dead_peer_is_skipped_and_deprioritized(
    call: Call, peers: ExecutionPeers, clients: list[FakeExecutionClient]
) -> None:
    dead = clients[0].server.url
    await clients[0].server.close()
    assert [await call(peers, "who") for _ in range(4)] == ["b"] * 4
    assert peers.round_robin()[-1] == dead


async def test_distinguishes_rejection_from_no_response(
    call: Call, peers: ExecutionPeers, clients: list[FakeExecutionClient]
) -> None:
    with pytest.raises(RpcRejected) as rejected:
        await call(peers, "reject")
    assert rejected.value.code == -39001
    for client in clients:
        await client.server.close()
    with pytest.raises(RpcNoResponse):
        await call(peers, "who")
    with pytest.raises(RpcNoResponse):
        await call(ExecutionPeers([]), "who")


def peers_of_five_groups(error: dict[str, Any], asked: list[str]) -> ExecutionPeers:
    """Return ten peers, of which all but the last respond with `error`."""

    class Client:
        def __init__(self, url, timeout_s):
            self.url = url

        async def post_json(self, *_):
            asked.append(self.url)
            return {"id": 0, "result": "block"} if self.url == "9" else {"id": 0, "error": error}

    return ExecutionPeers([str(number) for number in range(10)], Client, time.monotonic)


async def test_block_is_fetched_from_the_only_peer_that_has_it(call: Call) -> None:
    asked: list[str] = []
    peers = peers_of_five_groups({"code": -32000, "message": "block not found"}, asked)
    assert [await call(peers, "debug_getRawBlock") for _ in range(30)] == ["block"] * 30
    assert len(asked) == 30 + 9, "each lagging peer is asked once"


async def test_other_rejections_end_the_call_after_four_peers(call: Call) -> None:
    asked: list[str] = []
    with pytest.raises(RpcRejected, match="invalid argument"):
        await call(peers_of_five_groups({"code": -32602, "message": "invalid argument"}, asked), "debug_getRawBlock")
    assert len(asked) == 4


async def test_batch_returns_a_result_or_error_per_call(
    peers: ExecutionPeers, clients: list[FakeExecutionClient]
) -> None:
    answers = await call_batch(peers.client(clients[0].server.url), [("who", ()), ("reject", ()), ("nothing", ())])
    assert answers[0] == ("a", None)
    codes = [answer[1]["code"] for answer in answers[1:] if answer is not None and answer[1] is not None]
    assert codes == [-39001, -32601]
    assert await peers.call_many([("who", ()), ("who", ())]) in (["a", "a"], ["b", "b"])


def genesis_block() -> Any:
    _, block, _ = load_genesis(default_genesis(chain_id=901, timestamp=1_700_000_000))
    return block


async def fetch_with_response(answer: Any, other_urls: tuple[str, ...] = (f"http://{CLOSED_ADDRESS}",)) -> Any:
    async def raw_block(number: str) -> Any:
        assert number == "0x7"
        if isinstance(answer, RpcError):
            raise answer
        return answer

    server = RpcServer("127.0.0.1", 0, {"debug_getRawBlock": raw_block}, name="el", log=structlog.get_logger())
    await server.start()
    backfill = PayloadBackfill([*other_urls, server.url], structlog.get_logger())
    try:
        return await backfill.fetch(7)
    finally:
        await backfill.close()
        await server.close()


async def test_backfill_converts_raw_block_to_payload() -> None:
    block = genesis_block()
    envelope = await fetch_with_response(data(block.rlp()))
    assert envelope == envelope_from_block(block)
    assert envelope.payload.block_hash == block.hash
    assert (
        block_from_envelope(
            ChainSpec.from_genesis(default_genesis(chain_id=901, timestamp=1_700_000_000)), envelope
        ).hash
        == block.hash
    )


@pytest.mark.parametrize("answer", [None, "0x", "0xc0", "0x1234", "rubbish", RpcError(-32000, "not found")])
async def test_backfill_returns_none_for_unusable_response(answer: Any) -> None:
    assert await fetch_with_response(answer) is None


async def test_backfill_says_that_op_geth_lacks_a_block() -> None:
    with capture_logs() as logs:
        await fetch_with_response("0x", other_urls=())
    assert [each["error"] for each in logs if each["event"] == "block backfill failed"] == [
        "block 0x7 not found (-32000)"
    ]


async def test_batch_is_sent_with_json_content_type() -> None:
    """op-node and geth reject any other content type with HTTP 415."""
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
