"""The trace of a send includes the time that the request waited in the socket of an rpc-node that did not run."""

import asyncio
import json
import socket
import time
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.tracing import names
from flashblocks.tracing.reader import read_files
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.support.waiting import until

HANG_S = 0.3
TICK_S = 0.02


@pytest.mark.parametrize("path", ["/", "/public", "WebSocket"])
async def test_trace_includes_the_wait_in_the_socket(sequencer, tmp_path, monkeypatch, path):
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    raw = sequencer.forge.transfer(0, 0)
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "eth_sendRawTransaction", "params": [data(raw)]})
    head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
    data_dir = tmp_path / "rpc"

    def find(name):
        return [span for span in read_files(data_dir) if span.name == name]

    async with following_rpc_node(sequencer, data_dir=str(data_dir), stale_after_ms=60_000) as node:
        sequencer.start_block()
        await until(node.driver.pending, "the node has a flashblock")
        with ExitStack() as clients:
            if path == "WebSocket":
                websocket = await asyncio.to_thread(connect, node.server.url.replace("http", "ws"), close_timeout=0)
                clients.enter_context(websocket).send(body)
            else:
                client = clients.enter_context(socket.create_connection(("127.0.0.1", node.server.port)))
                client.sendall((head + body).encode())
            time.sleep(HANG_S)  # noqa: ASYNC251 - the node shares this thread
            await until(lambda: len(node._sent), "the node has accepted the transaction")
        sequencer.publish_flashblock(raw)
        await until(lambda: find(names.SEND), "the trace is exported")
    (root,) = find(names.SEND)
    (wait,) = find("waits for rpc-0 to read the request")
    assert wait.start == root.start and wait.seconds >= HANG_S - TICK_S
    assert root.attributes[names.TX_SENDER] == data(TEST_ACCOUNTS[0].address)
