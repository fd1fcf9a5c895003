"""The documented nginx and HAProxy leave an edge node that is stale or hangs, and still serve reads during a halt.

The test runs itself again inside a network namespace, where the documented ports are free.
"""

import asyncio
import shutil
import signal
import sys
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import pytest

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import FLASHBLOCKS, running_cluster
from tests.system.namespaces import loopback_only
from tests.system.reverse_proxies import PUBLIC_RPC, PUBLIC_STREAM, ROOT, call, documented, running

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(300)]

MOVE_S_MAX = 10
START_S_MAX = 60
FIRST_NODE, SECOND_NODE = "http://127.0.0.1:8545", "http://127.0.0.1:8555"
CLIENT_ADDRESSES = [f"127.0.0.{each}" for each in range(10, 20)]


class Link:
    """Relays connections to the cluster while `is_up` is set."""

    def __init__(self, stack):
        self.is_up = asyncio.Event()
        self.is_up.set()
        self._stack = stack

    async def url_for(self, url):
        port = urlsplit(url).port

        async def serve(reader, writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        self._stack.callback(server.close)
        return url.replace(f":{port}", f":{server.sockets[0].getsockname()[1]}")

    async def _copy(self, reader, writer):
        with suppress(ConnectionError):
            while (received := await reader.read(65536)) and await self.is_up.wait():
                writer.write(received)
        writer.close()


class Subscriber:
    """Reads the stream without a timeout of its own, and reconnects when it is closed."""

    def __init__(self, stack):
        self.received_at = 0.0
        stack.callback(asyncio.create_task(self._run()).cancel)

    async def _run(self):
        async with aiohttp.ClientSession() as session:
            while True:
                with suppress(aiohttp.ClientError):
                    async with session.ws_connect(PUBLIC_STREAM) as link:
                        async for _ in link:
                            self.received_at = time.monotonic()
                await asyncio.sleep(0.1)


async def head_at(url, address="127.0.0.1"):
    connector = aiohttp.TCPConnector(local_addr=(address, 0))
    request = {"jsonrpc": "2.0", "id": 1, "method": "eth_blockNumber"}
    async with aiohttp.ClientSession(connector=connector) as session, session.post(url, json=request) as response:
        return int((await response.json())["result"], 16)


async def assert_heads_are_current():
    head = await head_at(FIRST_NODE)
    async with asyncio.timeout(5):
        heads = await asyncio.gather(*(head_at(PUBLIC_RPC, each) for each in CLIENT_ADDRESSES))
    assert min(heads) >= head - 1, (head, heads)


async def wait_until_second_node_is_ready():
    async with asyncio.timeout(START_S_MAX), aiohttp.ClientSession() as session:
        while True:
            with suppress(aiohttp.ClientError):
                async with session.get(f"{SECOND_NODE}/readyz") as response:
                    if response.ok:
                        break
            await asyncio.sleep(0.2)
    await asyncio.sleep(3)  # the balancer's checks


async def check(endpoints, program, directory):
    actors = endpoints["groups"][0]["actors"]
    async with AsyncExitStack() as stack:
        link = Link(stack)
        proxy = ["websocket-proxy", "--listen-addr", "127.0.0.1:8560"]
        proxy += ["--upstream-ws", await link.url_for(endpoints["stream"][0])]
        node = ["rpc-node", "--port", "8555", "--genesis-path", endpoints["genesis"]]
        node += ["--stream-urls", "ws://127.0.0.1:8560/ws"]
        node += ["--execution-urls", await link.url_for(actors["fallback-el"]["rpc"])]
        edge = [
            await asyncio.create_subprocess_exec(FLASHBLOCKS, "run", *each, cwd=directory) for each in (proxy, node)
        ]
        for process in edge:
            stack.push_async_callback(process.wait)
            stack.callback(process.kill)
        stack.enter_context(running(program, documented(program), directory))

        def signal_edge(number):
            for process in edge:
                process.send_signal(number)

        faults = {
            "stale": (link.is_up.clear, link.is_up.set),
            "hung": (lambda: signal_edge(signal.SIGSTOP), lambda: signal_edge(signal.SIGCONT)),
        }
        for name, (inject, lift) in faults.items():
            await wait_until_second_node_is_ready()
            subscribers = [Subscriber(stack) for _ in range(4)]
            await asyncio.sleep(1)
            inject()
            injected_at = time.monotonic()
            await asyncio.sleep(MOVE_S_MAX)
            assert all(each.received_at > injected_at + 1 for each in subscribers), name
            await assert_heads_are_current()
            lift()

        await wait_until_second_node_is_ready()
        await call(actors["conductor"]["rpc"], "conductor_pause")
        await call(actors["op-node"]["rpc"], "admin_stopSequencer")
        await asyncio.sleep(MOVE_S_MAX)
        await assert_heads_are_current()
        async with aiohttp.ClientSession() as session, session.ws_connect(PUBLIC_STREAM) as stream:
            await call(actors["conductor"]["rpc"], "conductor_resume")
            assert (await stream.receive()).type in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY)


@pytest.mark.parametrize("program", ["nginx", "haproxy"])
def test_clients_move_to_the_healthy_edge_node(tmp_path, monkeypatch, program):
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", f"{run_root()}p")  # the documented ports belong to the default name
    with loopback_only() as machine:
        machine.run(sys.executable, "-m", "tests.system.test_balancer_failover", program, tmp_path)


if __name__ == "__main__":
    with running_cluster("--groups", "1", "--proxies", "1", "--no-page", name="default") as cluster:
        asyncio.run(check(cluster.endpoints, sys.argv[1], Path(sys.argv[2])))
