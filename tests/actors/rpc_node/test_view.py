"""Tests of block tags over real sockets, for clients with and without a receipt from the open block."""

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import orjson
import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.local_chain import LocalChain
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.actors.rpc_node.following_node import OTHER_CLIENT, wait_for_pending
from tests.actors.rpc_node.token import ALICE, deployment, token_transfer
from tests.support.waiting import WAIT_S_MAX, until

TOKEN = "0x5fbdb2315678afecb367f032d93f642f64180aa3"  # Alice's first contract
BALANCE_OF_ALICE = {"to": TOKEN, "data": "0x70a08231" + data(ALICE.address)[2:].rjust(64, "0")}


@pytest.fixture
async def node(sequencer: SingleSequencer) -> AsyncIterator[RpcNode]:
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as started:
        yield started


@pytest.fixture
async def client(node: RpcNode) -> AsyncIterator[RpcClient]:
    started = RpcClient(node.server.url, timeout_s=15)
    yield started
    await started.close()


DEPLOY_TX = deployment()
TRANSFER_TX = token_transfer(1, 10)


@pytest.fixture
async def receipt(node: RpcNode, sequencer: SingleSequencer, client: RpcClient) -> dict[str, Any]:
    """The receipt of a token transfer in flashblock 1.1, which also deploys the token."""
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX, TRANSFER_TX)
    await wait_for_pending(node, 1, 1)
    result: dict[str, Any] = await client.call("eth_getTransactionReceipt", data(keccak256(TRANSFER_TX)))
    assert (result["blockNumber"], result["blockHash"], len(result["logs"])) == ("0x1", "0x" + "00" * 32, 1)
    return result


async def test_latest_state_reflects_receipt_only_for_its_client(client: RpcClient, receipt: dict[str, Any]) -> None:
    """Test suites and cast deploy, wait, call and send again without naming a block; that must see the new state."""
    alice = data(ALICE.address)
    for method, params in {
        "eth_getTransactionCount": (alice,),
        "eth_getCode": (TOKEN,),
        "eth_call": (BALANCE_OF_ALICE,),
        "eth_getBalance": (alice,),
        "eth_getStorageAt": (TOKEN, "0x0"),
        "eth_simulateV1": ({"blockStateCalls": [{"calls": [BALANCE_OF_ALICE]}]},),
        "eth_estimateGas": (BALANCE_OF_ALICE,),
        "eth_createAccessList": (BALANCE_OF_ALICE,),
        "eth_feeHistory": ("0x2",),
        "eth_getAccountInfo": (alice,),
        "debug_traceCall": (BALANCE_OF_ALICE,),
    }.items():
        pending = await client.call(method, *params, "pending")
        assert await client.call(method, *params, "latest") == pending, method
        if method not in ("eth_estimateGas", "debug_traceCall", "eth_getStorageAt"):
            assert await client.call(method, *params, "latest", headers=OTHER_CLIENT) != pending, method


@pytest.mark.extended
@pytest.mark.parametrize("name", ["latest", "0x1"])
async def test_block_reads_after_a_receipt_wait_for_the_seal(
    node: RpcNode,
    sequencer: SingleSequencer,
    client: RpcClient,
    receipt: dict[str, Any],
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The reads also wait while the stream is stale, and across several concurrent connections."""
    account = data(ALICE.address)
    range_of = {"fromBlock": "0x1", "toBlock": name}
    requests: dict[str, tuple[Any, ...]] = {
        "eth_blockNumber": (),
        "eth_getBlockByNumber": (name, True),
        "eth_getHeaderByNumber": (name,),
        "eth_getBlockReceipts": (name,),
        "eth_getBlockTransactionCountByNumber": (name,),
        "eth_getTransactionByBlockNumberAndIndex": (name, receipt["transactionIndex"]),
        "eth_getUncleCountByBlockNumber": (name,),
        "eth_getLogs": (range_of,),
        "eth_getProof": (account, [], name),
        "debug_getRawBlock": (name,),
        "debug_traceBlockByNumber": (name,),
        "eth_capabilities": (),
        "eth_getTransactionCount": (account, "0x1"),
        "eth_call": (BALANCE_OF_ALICE, "0x1"),
    }
    in_flight = {method: asyncio.create_task(client.call(method, *params)) for method, params in requests.items()}
    other_results = {m: await client.call(m, headers=OTHER_CLIENT) for m in ("eth_blockNumber",)}
    assert other_results == {"eth_blockNumber": "0x0"}
    assert await client.call("eth_getBlockByNumber", "0x1", False, headers=OTHER_CLIENT) is None
    assert await client.call("eth_getBlockByNumber", "0x2", False) is None
    monkeypatch.setattr(node.driver.machine, "_stale_after_s", 0.1)
    await until(lambda: node.driver.machine.is_stale(asyncio.get_running_loop().time()), "silence")
    assert [method for method, task in in_flight.items() if task.done()] == []
    sealed = await sequencer.seal()
    sequencer.start_block()
    result = dict(zip(in_flight, await asyncio.gather(*in_flight.values()), strict=True))
    block_hash = data(sealed.header.hash)
    assert result["eth_blockNumber"] == result["eth_capabilities"]["head"]["number"] == "0x1"
    assert result["eth_getBlockByNumber"]["hash"] == result["eth_getHeaderByNumber"]["hash"] == block_hash
    assert result["eth_getBlockReceipts"][2]["blockHash"] == block_hash
    assert result["eth_getBlockTransactionCountByNumber"] == "0x3"
    assert result["eth_getTransactionByBlockNumberAndIndex"]["hash"] == receipt["transactionHash"]
    assert [log["blockHash"] for log in result["eth_getLogs"]] == [block_hash]
    root = data(keccak256(bytes.fromhex(result["eth_getProof"]["accountProof"][0][2:])))
    assert root == result["eth_getBlockByNumber"]["stateRoot"]
    assert result["eth_getTransactionCount"] == "0x2"
    for method, response in result.items():
        assert await client.call(method, *requests[method]) == response, method


async def test_receipt_in_a_batch_affects_only_later_calls(
    node: RpcNode, sequencer: SingleSequencer, client: RpcClient
) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX)
    await wait_for_pending(node, 1, 1)
    has_receipt = ("eth_getTransactionReceipt", (data(keccak256(DEPLOY_TX)),))
    in_flight = asyncio.create_task(call_batch(client, [("eth_blockNumber", ()), has_receipt, ("eth_blockNumber", ())]))
    await until(lambda: node.driver.metrics.upstream.value("rpc_get_transaction_receipt"), "the batch has arrived")
    await sequencer.seal()
    sequencer.start_block()
    before, receipt, after = [response[0] for response in await in_flight if response is not None]
    assert (before, receipt["blockNumber"], after) == ("0x0", "0x1", "0x1")


async def test_polled_filters_have_the_log_of_a_receipt(
    node: RpcNode, sequencer: SingleSequencer, client: RpcClient
) -> None:
    logs, blocks = await client.call("eth_newFilter", {"address": TOKEN}), await client.call("eth_newBlockFilter")
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX, TRANSFER_TX)
    await wait_for_pending(node, 1, 1)
    assert await client.call("eth_getFilterChanges", logs) == []
    await client.call("eth_getTransactionReceipt", data(keccak256(TRANSFER_TX)))
    in_flight = [asyncio.create_task(client.call("eth_getFilterChanges", name)) for name in (logs, blocks)]
    sealed = await sequencer.seal()
    sequencer.start_block()
    (log,), (block_hash,) = await asyncio.gather(*in_flight)
    assert log["blockHash"] == block_hash == data(sealed.header.hash)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="eth_blockNumber waits for the seal of the event's block")
async def test_watcher_that_first_reads_the_block_number_gets_the_event_of_a_later_transaction(
    node: RpcNode, sequencer: SingleSequencer, client: RpcClient
) -> None:
    async def watch_as_viem_does() -> str:
        await client.call("eth_blockNumber")
        return await client.call("eth_newFilter", {"address": TOKEN})

    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX)
    await wait_for_pending(node, 1, 1)
    await client.call("eth_getTransactionReceipt", data(keccak256(DEPLOY_TX)))
    watching = asyncio.create_task(watch_as_viem_does())
    await asyncio.wait([watching], timeout=0.2)
    sequencer.publish_flashblock(TRANSFER_TX)
    await wait_for_pending(node, 1, 2)
    await client.call("eth_getTransactionReceipt", data(keccak256(TRANSFER_TX)))
    await sequencer.seal()
    sequencer.start_block()
    assert len(await client.call("eth_getFilterChanges", await watching)) == 1


@pytest.mark.parametrize("paused_after", ["_index_transactions", "set_head"])
async def test_reads_and_filters_agree_while_a_block_becomes_the_head(
    node: RpcNode, sequencer: SingleSequencer, monkeypatch: pytest.MonkeyPatch, paused_after: str
) -> None:
    """Pause the EVM thread once the block's receipts are readable, or once it is the head, but before its update."""
    rpc = node.server.methods
    logs, blocks = await rpc["eth_newFilter"]({"address": TOKEN}), await rpc["eth_newBlockFilter"]()
    step = getattr(node.driver.chain, paused_after)
    paused = threading.Event()
    resumed = threading.Event()

    async def poll(name: str) -> Any:
        return orjson.loads(orjson.dumps(await rpc["eth_getFilterChanges"](name)))

    def step_and_pause(*arguments: Any) -> Any:
        result = step(*arguments)
        paused.set()
        resumed.wait(WAIT_S_MAX)
        return result

    monkeypatch.setattr(LocalChain, "_is_idle", False)  # or a brief step would run on the event loop, and pause that
    monkeypatch.setattr(node.driver.chain, paused_after, step_and_pause)
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX, TRANSFER_TX)
    sealed = await sequencer.seal()
    sequencer.start_block()
    await until(paused.is_set, "the block is being sealed")
    receipt = await rpc["eth_getTransactionReceipt"](data(keccak256(TRANSFER_TX)))
    polls = [poll(name) for name in (logs, blocks)]
    in_flight = asyncio.gather(*polls, rpc["eth_blockNumber"](), rpc["eth_newBlockFilter"]())
    await asyncio.sleep(0)  # every call runs until it waits
    resumed.set()
    (log,), (block_hash,), number, later_filter = await in_flight
    assert receipt["blockHash"] == log["blockHash"] == block_hash == data(sealed.header.hash)
    assert number == "0x1"
    assert await poll(later_filter) == [], "a new filter reports only later blocks"


async def test_log_polling_returns_each_log_once(node: RpcNode, sequencer: SingleSequencer, client: RpcClient) -> None:
    async def poll(after: int) -> list[int]:
        criteria = {"address": TOKEN, "fromBlock": hex(after + 1), "toBlock": "latest"}
        return [int(log["blockNumber"], 16) for log in await client.call("eth_getLogs", criteria)]

    assert await poll(0) == []
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX, TRANSFER_TX)
    await wait_for_pending(node, 1, 1)
    assert await poll(0) == []
    await sequencer.seal()
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    assert (await poll(0), await poll(1), await poll(40)) == ([1], [], [])
    for criteria in ({"fromBlock": "0x5", "toBlock": "0x1"}, {"fromBlock": "0x0", "toBlock": "0x2"}):
        with pytest.raises(RpcRejected, match="block range") as rejected:
            await client.call("eth_getLogs", criteria)
        assert rejected.value.code == -32602


async def test_rewind_releases_reads_that_wait_for_a_seal(
    sequencer: SingleSequencer, client: RpcClient, receipt: dict[str, Any]
) -> None:
    in_flight = asyncio.create_task(client.call("eth_blockNumber"))
    genesis = sequencer.el.client.live.chain.head.hash
    sequencer.proxy.publish(RewindFrame(2, 0, genesis, 1, "a revert"))
    assert await in_flight == await client.call("eth_blockNumber") == "0x0"
    assert await client.call("eth_getCode", TOKEN) == "0x"
    assert await client.call("eth_getTransactionReceipt", receipt["transactionHash"]) is None


async def test_pending_block_receipts_advance_the_watermark(
    node: RpcNode, sequencer: SingleSequencer, client: RpcClient
) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(DEPLOY_TX)
    await wait_for_pending(node, 1, 1)
    assert await client.call("eth_getCode", TOKEN) == "0x"
    assert (await client.call("eth_getBlockReceipts", "pending"))[1]["contractAddress"] == TOKEN
    assert await client.call("eth_getCode", TOKEN) != "0x"


async def test_seal_timeout_is_an_error_not_an_older_block(
    client: RpcClient, receipt: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flashblocks.actors.rpc_node.view.SEAL_WAIT_S_MAX", 0.2)
    with pytest.raises(RpcRejected, match="block 1, from which you have a receipt, is not sealed yet"):
        await client.call("eth_blockNumber")
    assert await client.call("eth_getCode", TOKEN) != "0x"
