"""Every reader says when its stream's URL is a JSON-RPC server's, and none says so of a quiet stream."""

import asyncio
import sys
from contextlib import aclosing, asynccontextmanager

import pytest
import structlog
from websockets.asyncio.server import serve

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.actors.links.websocket import stream_check
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.cli.main import main
from flashblocks.client import StreamRefused, stream
from tests.actors.websocket_proxy.upstreams import ProxyHarness, flashblock_frame, text_of
from tests.support.waiting import until

MESSAGE = "this is a JSON-RPC endpoint, not a flashblock stream; use the stream's URL"


@pytest.fixture(autouse=True)
def ask_at_once(monkeypatch):
    monkeypatch.setattr(stream_check, "QUIET_S", 0)


@asynccontextmanager
async def rpc_node():
    """Yield the host and port of a node that has just enough methods for `load` to accept it."""

    async def one(*_):
        return "0x1"

    async def block(*_):
        return {"baseFeePerGas": "0x1"}

    methods = dict.fromkeys(("eth_chainId", "eth_getBalance", "eth_gasPrice", "eth_maxPriorityFeePerGas"), one)
    server = RpcServer("127.0.0.1", 0, methods | {"eth_getBlockByNumber": block}, name="n", log=structlog.get_logger())
    await server.start()
    try:
        yield server.url.removeprefix("http://")
    finally:
        await server.close()


async def test_stream_raises():
    async with rpc_node() as node:
        with pytest.raises(StreamRefused, match=MESSAGE):
            await anext(stream(f"ws://{node}/ws"))


async def test_watch_exits(capsys):
    async with rpc_node() as node:
        assert await asyncio.to_thread(main, ["watch", "--url", f"ws://{node}"]) == 2
    assert MESSAGE in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("command", ["audit", "audit --fault true", "load --key-file key"])
async def test_command_exits(command, tmp_path):
    (tmp_path / "key").write_text("11" * 32)
    async with rpc_node() as node:
        words = f"-m flashblocks.cli.main {command} --stream ws://{node}/ws --rpc http://{node}".split()
        process = await asyncio.create_subprocess_exec(
            sys.executable, *words, cwd=tmp_path, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        output, _ = await process.communicate()
    assert process.returncode == 2 and f"--stream: {MESSAGE}" in output.decode()


@pytest.mark.parametrize(("path", "reason"), [("/ws", MESSAGE), ("/stream/key", "it answers HTTP 404")])
async def test_component_logs_once(path, reason, caplog):
    received = []
    async with rpc_node() as node:
        client = FrameClient(f"ws://{node}{path}", received.append, on_foreign=received.append)
        await client.start()
        await until(lambda: client.counters.attempts > 3)
        await client.close()
    (logged,) = (each.getMessage() for each in caplog.records if each.levelname == "ERROR")
    assert logged.startswith(f"cannot subscribe to ws://{node}: {reason}") and not received


async def test_quiet_stream_of_another_program_is_read():
    async def publish_after_a_request(connection):
        await connection.recv()
        await connection.send(text_of(flashblock_frame(7, 0)))
        await connection.wait_closed()

    async with (
        serve(publish_after_a_request, "127.0.0.1", 0) as server,
        aclosing(stream(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}")) as flashblocks,
    ):
        assert (await anext(flashblocks)).number == 7


async def test_stream_outlasts_a_maintenance_page():
    attempts = []

    def maintenance_page(connection, _):
        attempts.append(connection)
        return connection.respond(200, "back soon") if len(attempts) == 2 else None

    async def publish_one(connection):
        await connection.send(text_of(flashblock_frame(7, 0 if len(attempts) == 1 else 1)))

    async with (
        serve(publish_one, "127.0.0.1", 0, process_request=maintenance_page) as server,
        aclosing(stream(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}")) as flashblocks,
    ):
        assert [(await anext(flashblocks)).index for _ in range(2)] == [0, 1]


async def test_our_quiet_stream_stays_connected_when_it_is_read_as_json():
    links = []
    async with (
        ProxyHarness() as harness,
        aclosing(stream_messages([harness.url], frames=False, on_link=links.append)) as messages,
    ):
        first = asyncio.ensure_future(anext(messages))
        await until(lambda: links)
        await asyncio.sleep(0.05)  # the request is sent meanwhile
        harness.conductors[0].publish(flashblock_frame(7, 0))
        assert (await first).number == 7
    assert links == [True]
