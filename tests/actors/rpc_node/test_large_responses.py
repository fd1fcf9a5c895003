"""Every read whose response grows with a block waits for room if it is large, and then gives the same result."""

import asyncio

from flashblocks.actors.links.jsonrpc.response_budget import claim_room
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.actors.rpc_node.following_node import OTHER_CLIENT, wait_for_pending
from tests.support.extremes import empty_logs, hash_of, patient_client, random_logs
from tests.support.waiting import until

LOGS = {"tracer": "callTracer", "tracerConfig": {"withLog": True}}
EMITS_DATA = {"input": "0x620200005fa0"}
RETURNS_DATA = {"to": "0x" + "77" * 20}, "latest", {"0x" + "77" * 20: {"code": "0x620200005ff3"}}


async def test_reads_while_there_is_no_room(sequencer):
    async with (
        following_rpc_node(sequencer, stale_after_ms=600_000) as node,
        patient_client(node.server.url) as client,
    ):
        filters = [await client.call("eth_newFilter", {}) for _ in range(2)]
        raws = empty_logs(0, 500), random_logs(1, 2), random_logs(2, 1), random_logs(3, 1)
        sequencer.start_block()
        sequencer.publish_flashblock(*raws)
        block_hash = f"0x{(await sequencer.seal()).header.hash.hex()}"
        sequencer.start_block()
        sequencer.publish_flashblock(empty_logs(4, 500))
        await wait_for_pending(node, 2, 1)
        await until(lambda: node.driver.chain.head.number == 1)
        large = [
            ("eth_getBlockReceipts", "0x1"),
            ("eth_getLogs", {"fromBlock": "pending", "toBlock": "pending"}),
            ("eth_getBlockByNumber", "0x1", True),
            ("eth_getTransactionReceipt", hash_of(raws[0])),
            ("eth_getLogs", {"blockHash": block_hash}),
            ("eth_getLogs", {"fromBlock": "0x1", "toBlock": "0x1"}),
            ("eth_getLogs", {"fromBlock": "0x0", "toBlock": "pending"}),
            ("eth_getFilterLogs", filters[0]),
            ("debug_getRawBlock", "0x1"),
            ("debug_getRawReceipts", "0x1"),
            ("debug_traceBlockByNumber", "0x1", LOGS),
            ("debug_traceTransaction", hash_of(raws[0]), LOGS),
            ("debug_traceCall", EMITS_DATA, "latest", LOGS),
            ("eth_simulateV1", {"blockStateCalls": [{"calls": [EMITS_DATA]}]}),
            ("eth_call", *RETURNS_DATA),
        ]
        small = [
            ("eth_getBlockByNumber", "0x1", False),
            ("eth_getBlockReceipts", "0x0"),
            ("eth_getLogs", {"blockHash": block_hash, "address": "0x" + "77" * 20}),
            ("eth_getLogs", {"fromBlock": "0x0", "address": "0x" + "77" * 20}),
            ("eth_feeHistory", "0x9", "latest", [50]),
            ("debug_traceTransaction", hash_of(raws[0]), {"tracer": "callTracer"}),
            ("eth_simulateV1", {"blockStateCalls": [{"calls": [{}]}]}),
        ]
        expected_small = [await client.call(*each) for each in small]
        expected_large = [await client.call(*each) for each in (*large, ("eth_getFilterChanges", filters[0]))]
        large.append(("eth_getFilterChanges", filters[1]))

        is_filled, may_finish = asyncio.Event(), asyncio.Event()

        async def take_all_room():
            claim_room(node.settings.unread_bytes_max)
            is_filled.set()
            await may_finish.wait()

        node.server.methods["eth_getAllRoom"] = take_all_room
        filling = asyncio.create_task(client.call("eth_getAllRoom"))
        await is_filled.wait()
        waiting = asyncio.gather(*(client.call(*each) for each in large))
        await until(lambda: node.server.registry.get_sample_value("flashblocks_rpc_waiting_reads") == len(large))
        assert [await client.call(*each) for each in small] == expected_small
        may_finish.set()
        await filling
        assert await waiting == expected_large


async def test_each_address_reads_the_whole_pool_once_at_a_time(sequencer, monkeypatch):
    started = []
    may_finish = asyncio.Event()

    async def forward(calls, *_, **__):
        started.extend(method for method, _ in calls)
        await may_finish.wait()
        return [{}]

    async with following_rpc_node(sequencer) as node, patient_client(node.server.url) as client:
        monkeypatch.setattr(node.driver.peers, "call_hedged", forward)
        reads = asyncio.gather(*(client.call("txpool_content") for _ in range(5)))
        await until(lambda: node._pool_reads.call_count == 5)
        other = asyncio.create_task(client.call("txpool_inspect", headers=OTHER_CLIENT))
        await until(lambda: "txpool_inspect" in started)
        assert started == ["txpool_content", "txpool_inspect"]
        may_finish.set()
        assert [*await reads, await other] == [{}] * 6
