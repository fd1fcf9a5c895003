"""Subscriptions, filters and synchronous sending of the rpc-node, over a real WebSocket."""

import asyncio
import io
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import websockets

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.actors.rpc_node.token import TOKEN, TRANSFER_TOPIC, deployment, token_transfer
from tests.actors.rpc_node.websocket_client import WebSocketClient
from tests.support.waiting import until


@pytest.fixture
async def socket(node: RpcNode) -> AsyncIterator[WebSocketClient]:
    client = WebSocketClient(await websockets.connect(f"ws://127.0.0.1:{node.server.port}"))
    yield client
    await client.close()


async def test_each_subscription_kind_emits_its_notifications(
    socket: WebSocketClient, sequencer: SingleSequencer
) -> None:
    kinds = {
        "heads": ("newHeads",),
        "logs": ("logs", {"address": data(TOKEN), "topics": [TRANSFER_TOPIC]}),
        "pool": ("newPendingTransactions",),
        "blocks": ("newFlashblocks",),
        "pending logs": ("pendingLogs", {"topics": [TRANSFER_TOPIC]}),
        "other logs": ("pendingLogs", {"topics": ["0x" + "11" * 32]}),
        "hashes": ("newFlashblockTransactions",),
        "full": ("newFlashblockTransactions", True),
    }
    ids = {name: await socket.call("eth_subscribe", *arguments) for name, arguments in kinds.items()}

    def got(name: str) -> list[Any]:
        return socket.notifications[ids[name]]

    sequencer.start_block()
    sequencer.publish_flashblock(deployment(), token_transfer(1, 10))
    sequencer.publish_flashblock(token_transfer(2, 20))
    await until(lambda: len(got("blocks")) == 3, "three flashblocks")
    assert [len(block["transactions"]) for block in got("blocks")] == [1, 3, 4]
    assert all(isinstance(transaction, dict) for transaction in got("blocks")[-1]["transactions"])
    assert [int(log["data"], 16) for log in got("pending logs")] == [10, 20]
    assert [log["logIndex"] for log in got("pending logs")] == ["0x0", "0x1"]
    assert got("other logs") == []
    assert len(got("hashes")) == 4
    assert [transaction["hash"] for transaction in got("full")] == got("hashes")
    assert len(got("full")[2]["logs"]) == 1
    assert got("pool") == got("hashes")[1:]  # the deposit was never pending
    assert got("heads") == []
    sealed = await sequencer.seal()
    sequencer.start_block()
    await until(lambda: len(got("heads")) == 1, "a head")
    assert got("heads")[0]["hash"] == data(sealed.header.hash)
    assert [int(log["data"], 16) for log in got("logs")] == [10, 20]
    assert got("logs")[0]["blockHash"] == data(sealed.header.hash)


async def test_flashblock_transactions_include_receipt_and_filter_by_logs(
    socket: WebSocketClient, sequencer: SingleSequencer
) -> None:
    """The notifications have the format that apps written for Base expect."""
    full = await socket.call("eth_subscribe", "newFlashblockTransactions", True)
    transfers = {"address": data(TOKEN), "topics": [TRANSFER_TOPIC]}
    filtered = await socket.call("eth_subscribe", "newFlashblockTransactions", transfers)
    others = await socket.call("eth_subscribe", "newFlashblockTransactions", {"address": "0x" + "11" * 20})
    sequencer.start_block()
    sequencer.publish_flashblock(deployment())
    sequencer.publish_flashblock(token_transfer(1, 10))
    await until(lambda: len(socket.notifications[full]) == 3, "the deposit and two others")
    _, created, moved = socket.notifications[full]
    assert (created["contractAddress"], moved["contractAddress"]) == (data(TOKEN), None)
    for item in (created, moved):
        receipt = await socket.call("eth_getTransactionReceipt", item["hash"])
        for name in ("status", "gasUsed", "cumulativeGasUsed", "contractAddress", "logsBloom", "logs"):
            assert item[name] == receipt[name], name
    assert socket.notifications[filtered] == [moved]
    assert len(moved["logs"]) == 1
    assert socket.notifications[others] == []


async def test_receipts_of_a_sealed_block_arrive_in_one_notification(
    socket: WebSocketClient, sequencer: SingleSequencer
) -> None:
    """The subscription accepts the parameters that go-ethereum's ethclient sends."""
    wanted = [data(keccak256(token_transfer(1, 10)))]
    every = [await socket.call("eth_subscribe", "transactionReceipts", *criteria) for criteria in ((), ({},), (None,))]
    one = await socket.call("eth_subscribe", "transactionReceipts", {"transactionHashes": wanted})
    sequencer.start_block()
    sequencer.publish_flashblock(deployment(), token_transfer(1, 10))
    sealed = await sequencer.seal()
    sequencer.start_block()
    await sequencer.seal()
    sequencer.start_block()
    await until(lambda: len(socket.notifications[every[0]]) == 2, "two blocks")
    first, second = socket.notifications[every[0]]
    assert ([len(first), len(second)], first[0]["blockHash"]) == ([3, 1], data(sealed.header.hash))
    assert [socket.notifications[name] for name in every] == [[first, second]] * 3
    assert socket.notifications[one] == [[first[2]]]
    assert first[2] == await socket.call("eth_getTransactionReceipt", wanted[0])


async def test_invalidated_preconfirmation_is_notified(
    socket: WebSocketClient, node: RpcNode, sequencer: SingleSequencer
) -> None:
    logs = await socket.call("eth_subscribe", "pendingLogs")
    full = await socket.call("eth_subscribe", "newFlashblockTransactions", True)
    invalidations = await socket.call("eth_subscribe", "flashblockInvalidations")
    header, state = sequencer.parent()
    empty = sequencer.forge.seal(header, state)
    sequencer.start_block()
    sequencer.publish_flashblock(deployment(), token_transfer(1, 10))
    await until(lambda: socket.notifications[logs], "the log is published")
    await sequencer.import_sealed(empty)
    sequencer.start_block()
    await until(lambda: socket.notifications[invalidations], "the invalidation is published")
    (invalidation,) = socket.notifications[invalidations]
    assert (invalidation["blockNumber"], invalidation["divergent"], invalidation["sealedHash"]) == (
        "0x1",
        True,
        data(empty.header.hash),
    )
    assert invalidation["transactions"] == [data(keccak256(deployment())), data(keccak256(token_transfer(1, 10)))]
    await until(lambda: len(socket.notifications[logs]) == 2, "the log is removed")
    assert [log["removed"] for log in socket.notifications[logs]] == [False, True]
    removed = [transaction["hash"] for transaction in socket.notifications[full] if transaction.get("removed")]
    assert removed == invalidation["transactions"]


async def test_unsubscribe_and_disconnect_remove_subscription(node: RpcNode, socket: WebSocketClient) -> None:
    name = await socket.call("eth_subscribe", "newHeads")
    assert await socket.call("eth_unsubscribe", name) is True
    assert await socket.call("eth_unsubscribe", name) is False
    other = WebSocketClient(await websockets.connect(f"ws://127.0.0.1:{node.server.port}"))
    await other.call("eth_subscribe", "newHeads")
    assert node._subscriber._counts.total() == 1
    await other.close()
    await until(lambda: node._subscriber._counts.total() == 0, "the session's subscriptions end with it")
    assert node._subscriber._subscribers == {}


async def test_subscriptions_are_limited_per_client(
    node: RpcNode, socket: WebSocketClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flashblocks.actors.rpc_node.subscriptions.SUBSCRIPTIONS_PER_CLIENT_MAX", 3)
    second = WebSocketClient(await websockets.connect(f"ws://127.0.0.1:{node.server.port}"))
    names = [await each.call("eth_subscribe", "newHeads") for each in (socket, second, second)]
    with pytest.raises(RpcRejected, match="too many subscriptions"):
        await socket.call("eth_subscribe", "newHeads")
    elsewhere = {"X-Forwarded-For": "10.0.0.1"}  # forwarded by a trusted proxy
    other = WebSocketClient(
        await websockets.connect(f"ws://127.0.0.1:{node.server.port}", additional_headers=elsewhere)
    )
    assert await other.call("eth_subscribe", "newHeads")
    assert await second.call("eth_unsubscribe", names[1])
    assert await socket.call("eth_subscribe", "newHeads")
    for each in (second, other):
        await each.close()


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("nothing",), -32601),
        (("logs", {"address": "0x12"}), -32602),
        (("newFlashblockTransactions", "yes"), -32602),
        (("newFlashblockTransactions", {"address": "0x12"}), -32602),
        (("transactionReceipts", {"transactionHashes": ["0x12"]}), -32602),
        (("transactionReceipts", {"transactionHashes": [data(bytes(32))] * 201}), -32602),
        (("logs", {"fromBlock": "0x5", "toBlock": "0x1"}), -32602),
        (("logs", {"whatever": "x" * 65_536}), -32602),
        ((), -32602),
    ],
)
async def test_rejects_invalid_subscription(socket: WebSocketClient, arguments: tuple[Any, ...], code: int) -> None:
    with pytest.raises(RpcRejected) as rejected:
        await socket.call("eth_subscribe", *arguments)
    assert rejected.value.code == code


async def test_subscribing_needs_a_websocket(node: RpcNode) -> None:
    client = RpcClient(node.server.url)
    with pytest.raises(RpcRejected) as rejected:
        await client.call("eth_subscribe", "newHeads")
    assert rejected.value.code == -32601
    await client.close()


async def test_sync_send_returns_preconfirmed_receipt(node: RpcNode, sequencer: SingleSequencer) -> None:
    client = RpcClient(node.server.url, timeout_s=10)
    sequencer.start_block()
    raw = data(sequencer.forge.transfer(0, 0))
    waiting = asyncio.create_task(client.call("eth_sendRawTransactionSync", raw))
    await until(lambda: len(sequencer.el.client.live.pool), "the pool has it")
    sequencer.publish_flashblock()
    receipt = await waiting
    assert (receipt["blockNumber"], receipt["status"]) == ("0x1", "0x1")
    again = await client.call("eth_sendRawTransactionSync", raw, 1)
    assert again == receipt
    await client.close()


async def test_sync_send_errors_use_eip_7966_codes(
    node: RpcNode, sequencer: SingleSequencer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = RpcClient(node.server.url, timeout_s=10)
    sequencer.start_block()
    raw = sequencer.forge.transfer(0, 0)
    with pytest.raises(RpcRejected, match=r"wasn't processed in 0\.05s") as timed_out:
        await client.call("eth_sendRawTransactionSync", data(raw), "0x32")
    assert (timed_out.value.code, timed_out.value.data) == (4, data(keccak256(raw)))
    gap = sequencer.forge.transfer(0, 5)
    with pytest.raises(RpcRejected, match="nonce gap: the next nonce is 1") as nonce_gap:
        await client.call("eth_sendRawTransactionSync", data(gap))
    assert (nonce_gap.value.code, nonce_gap.value.data) == (6, "0x1")
    assert keccak256(gap) not in sequencer.el.client.live.pool
    monkeypatch.setattr("flashblocks.actors.rpc_node.inclusion_waiters.RECEIPT_WAITERS_MAX", 0)
    with pytest.raises(RpcRejected, match="was not added to the mempool") as busy:
        await client.call("eth_sendRawTransactionSync", data(sequencer.forge.transfer(0, 1)))
    assert (busy.value.code, busy.value.data) == (5, data(keccak256(sequencer.forge.transfer(0, 1))))
    assert len(sequencer.el.client.live.pool) == 1
    await client.close()


async def test_sync_send_behind_transactions_of_this_node_queries_no_pool(
    node: RpcNode, sequencer: SingleSequencer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("flashblocks.actors.rpc_node.pool_lookup.PoolLookup.next_nonce")
    client = RpcClient(node.server.url, timeout_s=10)
    sequencer.start_block()
    for nonce in range(3):
        with pytest.raises(RpcRejected, match="was added to the mempool"):
            await client.call("eth_sendRawTransactionSync", data(sequencer.forge.transfer(0, nonce)), 1)
    await client.close()


async def test_sync_sends_follow_a_slow_forward_but_not_a_gap(node: RpcNode, sequencer: SingleSequencer) -> None:
    sender = node._sender
    forwarded = []
    responding = asyncio.Event()

    async def forward(transaction, client_ip):
        forwarded.append(transaction.nonce)
        await responding.wait()

    sender._forwarder.forward = forward
    sequencer.start_block()
    raws = [data(sequencer.forge.transfer(0, nonce)) for nonce in (0, 1, 2, 4, 5)]
    sends = asyncio.gather(*(sender.send_and_wait(raw, 1) for raw in raws), return_exceptions=True)
    await until(lambda: len(forwarded) == 3)
    responding.set()
    assert [error.code for error in await sends] == [4, 4, 4, 6, 6]
    assert forwarded == [0, 1, 2]


async def test_disconnect_while_waiting_for_receipt_logs_no_error(
    node: RpcNode, sequencer: SingleSequencer, caplog: pytest.LogCaptureFixture
) -> None:
    node._sender._receipt_s_max = 600  # only the disconnect or the flashblock may end the wait
    client = RpcClient(node.server.url, timeout_s=600)
    sequencer.start_block()
    tx_hash = await client.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 0)))
    request = asyncio.create_task(client.call("eth_getTransactionReceipt", tx_hash))
    await until(lambda: node._sender._waiters.count == 1, "the receipt request is waiting")
    request.cancel()
    await client.close()
    sequencer.publish_flashblock()
    await until(lambda: (s := node.driver.pending()) and s.index == 1, "pending")
    await until(lambda: node._sender._waiters.count == 0, "no receipt request is waiting")
    await node.server.close()  # waits for its request handlers to finish
    assert [record for record in caplog.records if record.name == "aiohttp.server"] == []


async def test_http_batches_cors_and_errors(node: RpcNode) -> None:
    """Batches, CORS, sizes and parse errors as browsers and libraries expect them."""
    async with aiohttp.ClientSession() as session:
        batch = [{"jsonrpc": "2.0", "id": n, "method": "eth_chainId", "params": []} for n in range(3)]
        async with session.post(node.server.url, json=batch) as response:
            assert [each["id"] for each in await response.json()] == [0, 1, 2]
            assert response.headers["Access-Control-Allow-Origin"] == "*"
        async with session.options(node.server.url) as preflight:
            assert preflight.status == 204
            assert "Content-Type" in preflight.headers["Access-Control-Allow-Headers"]
        async with session.post(node.server.url, data=b"{") as broken:
            assert (await broken.json())["error"]["code"] == -32700
        async with session.post(node.server.url, data=io.BytesIO(bytes(6 * 1024 * 1024))) as large:
            assert large.status == 413


async def test_rate_limits_calls_per_address(sequencer: SingleSequencer) -> None:
    async with following_rpc_node(sequencer, per_ip_rate=0.001, per_ip_burst=3) as node:
        client = RpcClient(node.server.url)
        for _ in range(3):
            await client.call("eth_chainId")
        with pytest.raises(RpcRejected) as rejected:
            await client.call("eth_chainId")
        assert rejected.value.code == -32005
        await client.close()


@pytest.mark.parametrize("trusted", [True, False])
async def test_forwarded_for_is_used_only_from_trusted_proxy(sequencer: SingleSequencer, trusted: bool) -> None:
    hops = ("127.0.0.1",) if trusted else ("10.0.0.9",)
    async with following_rpc_node(sequencer, per_ip_rate=0.001, per_ip_burst=1, trusted_proxy_addresses=hops) as node:
        client = RpcClient(node.server.url)
        rejected = 0
        for forwarded_for in ("10.0.0.1", "1.1.1.1, 10.0.0.2", "10.0.0.2"):
            try:
                await client.call("eth_chainId", headers={"X-Forwarded-For": forwarded_for})
            except RpcRejected:
                rejected += 1
        assert rejected == (1 if trusted else 2)
        await client.close()
