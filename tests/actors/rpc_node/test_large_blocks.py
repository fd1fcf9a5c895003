"""The largest valid blocks can be read in every way, over real sockets. A slow client gets an error, not a gap."""

import asyncio
import socket
from contextlib import aclosing

import orjson
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from flashblocks.actors.links.jsonrpc import server
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.client import stream
from flashblocks.wire.jsonrpc import request_object
from flashblocks.wire.sizes import BLOCK_LOGS_MAX, DEFAULT_GAS_LIMIT
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.support.extremes import (
    FULL_BLOCKS,
    WAIT_S_MAX,
    empty_logs,
    hash_of,
    patient_client,
    random_logs,
    read_block,
    subscribed,
)
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def no_heartbeat(monkeypatch):
    """The node and its clients share one event loop, which a slow machine blocks for longer than a pong may take."""
    monkeypatch.setattr(server, "WEBSOCKET_HEARTBEAT_S", None)


async def publish_block(sequencer, raws):
    """Publish the transactions in up to nine flashblocks, seal the block, and open the next."""
    step = -(-len(raws) // 9)
    for start in range(0, len(raws), step):
        sequencer.publish_flashblock(*raws[start : start + step])
        await asyncio.sleep(0.01)
    sealed = await sequencer.seal()
    sequencer.start_block()
    return sealed


async def assert_readable(sequencer, node, raws):
    """Check a block of these transactions with every reader, and return its header and its number of logs."""
    async with (
        patient_client(node.server.url) as client,
        patient_client(sequencer.rpc_url) as execution_client,
        subscribed(f"ws://127.0.0.1:{node.server.port}") as got,
    ):
        filters = [await client.call("eth_newFilter", {"toBlock": end}) for end in ("latest", "pending")]
        sequencer.start_block()
        sealed = await publish_block(sequencer, raws)
        counts = [(f"0x{each.tx_hash.hex()}", len(each.logs)) for each in sealed.receipts]
        logs = [(1, index) for index in range(sum(count for _, count in counts))]
        await until(lambda: (2, 1) in got("flashblocks") and got("heads"), "the next block", wait_s_max=WAIT_S_MAX)
        assert got("logs") == got("pendingLogs") == logs
        assert got("receipts") == got("included")[: len(counts)] == counts
        assert got("pending") == list(map(hash_of, raws))
        assert (1, len(counts)) in got("flashblocks")
        for each in filters:
            indexes = [int(log["logIndex"], 16) for log in await client.call("eth_getFilterChanges", each)]
            assert indexes == list(range(len(logs)))
        assert await read_block(client, 1) == dict(counts)
        assert len(await execution_client.call("debug_getRawBlock", "0x1")) > 2 * sum(map(len, raws))
        assert len(await execution_client.call("debug_getRawReceipts", "0x1")) == len(counts)
        async with aclosing(stream(sequencer.stream_url, (1, 0))) as flashblocks:
            streamed = []
            while (flashblock := await anext(flashblocks)).number == 1:
                streamed += [len(each.logs) for each in flashblock.metadata.receipts.values()]
        assert streamed == [count for _, count in counts]
    return sealed.header, len(logs)


@pytest.mark.extended
async def test_block_with_more_logs_than_a_range_may_have_is_read_whole(sequencer):
    async with following_rpc_node(sequencer, session_unread_bytes_max=100_000, stale_after_ms=600_000) as node:
        assert (await assert_readable(sequencer, node, [empty_logs(0, 20_100)]))[1] == 20_100
        async with patient_client(node.server.url) as client:
            for first, suggested in ("0x0", r"\[0x0, 0x0\]"), ("0x1", r"\[0x1, 0x1\]"):
                with pytest.raises(RpcRejected, match=f"more than 20000 results; .* should work: {suggested}"):
                    await client.call("eth_getLogs", {"fromBlock": first, "toBlock": "pending"})


@pytest.mark.release
@pytest.mark.timeout(2 * WAIT_S_MAX)
@pytest.mark.parametrize("kind", FULL_BLOCKS)
async def test_full_block_is_read_whole(sequencer, kind):
    async with following_rpc_node(sequencer, stale_after_ms=600_000, answer_s_max=WAIT_S_MAX) as node:
        header, log_count = await assert_readable(sequencer, node, FULL_BLOCKS[kind]())
        assert header.gas_used > 0.98 * DEFAULT_GAS_LIMIT
        assert kind != "logs" or log_count > 0.97 * BLOCK_LOGS_MAX
        if kind == "log data":
            async with patient_client(node.server.url) as client:
                with pytest.raises(RpcRejected, match="response too large"):
                    await client.call("eth_getLogs", {"fromBlock": "0x0", "toBlock": "0x1"})


@pytest.mark.extended
async def test_subscriber_that_falls_behind_by_blocks_gets_a_prefix_and_1013(sequencer):
    async with following_rpc_node(sequencer, session_unread_bytes_max=1_000_000, stale_after_ms=600_000) as node:
        narrow = socket.socket()
        narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        narrow.connect(("127.0.0.1", node.server.port))
        url = f"ws://127.0.0.1:{node.server.port}"
        async with connect(url, sock=narrow, max_queue=1) as slow, subscribed(url, ["logs"]) as got:
            await slow.send(orjson.dumps(request_object("eth_subscribe", "logs", {})))
            await slow.recv()
            sequencer.start_block()
            for number in range(1, 6):
                await publish_block(sequencer, [random_logs(number, 40)])
                await until(lambda number=number: len(got("logs")) == 40 * number, "the prompt subscriber's logs")
            logs = []
            with pytest.raises(ConnectionClosed) as closed:
                while True:
                    log = orjson.loads(await slow.recv())["params"]["result"]
                    logs.append((int(log["blockNumber"], 16), int(log["logIndex"], 16)))
            assert closed.value.rcvd.code == 1013
            assert logs == got("logs")[: len(logs)]


@pytest.mark.extended
async def test_subscribers_share_the_memory_of_a_block(sequencer):
    """Each of them gets 3.2 MB, and all together may have 5 MB unread."""
    async with following_rpc_node(sequencer, unread_bytes_max=5_000_000, stale_after_ms=600_000) as node:
        url = f"ws://127.0.0.1:{node.server.port}"
        async with (
            subscribed(url, ["logs"]) as one,
            subscribed(url, ["logs"]) as two,
            subscribed(url, ["logs"]) as three,
        ):
            sequencer.start_block()
            for number in range(1, 4):
                await publish_block(sequencer, [random_logs(number, 40)])
                await until(lambda n=number: {len(got("logs")) for got in (one, two, three)} == {40 * n}, "all logs")
