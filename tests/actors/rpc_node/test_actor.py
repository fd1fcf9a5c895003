"""Tests of the rpc-node over real sockets, with real execution, a real fallback EL and a scripted stream."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import brotli
import msgspec
import orjson
import pytest
from websockets.asyncio.server import ServerConnection, serve

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.metrics import COUNTERS
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.actors.rpc_node.following_node import wait_for_pending
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import until

ALICE = TEST_ACCOUNTS[0]
BOB = TEST_ACCOUNTS[9]
ZERO_HASH = "0x" + "00" * 32


@pytest.fixture
async def wallet(node: RpcNode) -> AsyncIterator[RpcClient]:
    client = RpcClient(node.server.url, timeout_s=10)
    yield client
    await client.close()


async def test_before_any_flashblock_pending_is_latest(wallet: RpcClient, sequencer: SingleSequencer) -> None:
    latest = await wallet.call("eth_getBlockByNumber", "latest", False)
    assert await wallet.call("eth_getBlockByNumber", "pending", False) == latest
    assert latest["hash"] == data(sequencer.el.client.live.chain.head.hash)
    assert (await wallet.get("/readyz"))[0] == 503
    assert (await wallet.get("/healthz"))[0] == 200
    assert int(await wallet.call("eth_getBalance", data(ALICE.address), "pending"), 16) == 10_000 * 10**18


async def test_all_methods_see_a_pending_flashblock(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    sequencer.start_block()
    raw = sequencer.forge.transfer(0, 0, to=9, value=77)
    frame = sequencer.publish_flashblock(raw)
    await wait_for_pending(node, 1, 1)
    pending = await wallet.call("eth_getBlockByNumber", "pending", False)
    assert (pending["number"], pending["hash"], len(pending["transactions"])) == ("0x1", ZERO_HASH, 2)
    assert int(await wallet.call("eth_getBalance", data(BOB.address), "latest"), 16) == 10_000 * 10**18
    assert await wallet.call("eth_getTransactionCount", data(ALICE.address), "latest") == "0x0"
    assert await wallet.call("eth_blockNumber") == "0x0"
    assert await wallet.call("eth_getBlockByHash", data(frame.block_hash), True) is None, (
        "the open block has no hash yet"
    )
    tx_hash = pending["transactions"][1]
    receipt = await wallet.call("eth_getTransactionReceipt", tx_hash)
    assert (receipt["status"], receipt["blockNumber"], receipt["blockHash"]) == ("0x1", "0x1", ZERO_HASH)
    transaction = await wallet.call("eth_getTransactionByHash", tx_hash)
    assert (transaction["blockHash"], transaction["transactionIndex"]) == (ZERO_HASH, "0x1")
    assert int(await wallet.call("eth_getBalance", data(BOB.address), "pending"), 16) == 10_000 * 10**18 + 77
    assert await wallet.call("eth_getTransactionCount", data(ALICE.address), "pending") == "0x1"
    assert await wallet.call("eth_getBlockTransactionCountByNumber", "pending") == "0x2"
    receipts = await wallet.call("eth_getBlockReceipts", "pending")
    assert receipts[1] == receipt
    assert (await wallet.get("/readyz"))[0] == 200


@pytest.mark.extended
async def test_next_block_seals_the_pending_block(node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    sealed = await sequencer.seal()
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    assert await wallet.call("eth_blockNumber") == "0x1"
    block = await wallet.call("eth_getBlockByNumber", "latest", True)
    assert block["hash"] == data(sealed.header.hash)
    receipt = await wallet.call("eth_getTransactionReceipt", block["transactions"][1]["hash"])
    assert receipt["blockHash"] == data(sealed.header.hash)
    await until(lambda: node.driver.machine.unconfirmed_blocks == 0, "the client confirms the sealed block")


async def test_metrics_use_upstream_names(node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer) -> None:
    async def metrics() -> dict[str, float]:
        lines = (await wallet.get("/metrics"))[1].decode().splitlines()
        pairs = (line.rsplit(" ", 1) for line in lines if line.startswith("reth_flashblocks_"))
        return {name.removeprefix("reth_flashblocks_"): float(value) for name, value in pairs}

    assert {*COUNTERS, "reconnect_attempts", "pending_snapshot_height", "flashblocks_in_block_count"} <= set(
        await metrics()
    )
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    await wait_for_pending(node, 1, 1)
    await sequencer.seal()
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 1))
    await wait_for_pending(node, 2, 1)
    await wallet.call("eth_getBalance", data(ALICE.address), "pending")
    await wallet.call("eth_call", {"to": data(BOB.address)})
    counted = await metrics()
    assert (counted["upstream_messages"], counted["upstream_errors"], counted["rpc_get_balance"]) == (4, 0, 1)
    assert (counted["rpc_call"], counted["flashblocks_in_block_sum"], counted["flashblocks_in_block_count"]) == (
        1,
        2,
        1,
    )
    assert (counted["pending_snapshot_height"], counted["pending_snapshot_fb_index"]) == (2, 1)


async def test_a_foreign_proxy_that_sends_brotli_is_followed(sequencer: SingleSequencer) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))

    async def speak(connection: ServerConnection) -> None:
        await connection.send(b"")  # the upstream websocket-proxy's ping
        for frame in sequencer.frames:
            await connection.send(brotli.compress(encode_json(decode_body(frame.body)), quality=5))
        await connection.wait_closed()

    async with serve(speak, "127.0.0.1", 0, compression=None) as foreign:
        url = f"ws://127.0.0.1:{foreign.sockets[0].getsockname()[1]}/ws"
        async with following_rpc_node(sequencer, stale_after_ms=60_000, stream_urls=[url]) as node:
            await wait_for_pending(node, 1, 1)
            assert node.driver.metrics.upstream.value("upstream_errors") == 0


def to_base_dialect(text: bytes) -> bytes:
    """Convert to Base's format: no state root, a hash of the header without it, and only the number as metadata."""
    message = orjson.loads(text)
    message["diff"] |= {"state_root": ZERO_HASH, "block_hash": "0x" + 64 * "7"}
    message["metadata"] = {"block_number": message["metadata"]["block_number"], "access_list": None}
    return orjson.dumps(message)


@pytest.mark.parametrize("dialect", [as_subblock, to_base_dialect])
async def test_follows_and_validates_stream_without_hashes(
    sequencer: SingleSequencer, dialect: Callable[[bytes], bytes]
) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    sealed = await sequencer.seal()
    sequencer.start_block()
    tampered = decode_body(sequencer.publish_flashblock(sequencer.forge.transfer(0, 1)).body)
    tampered = msgspec.structs.replace(tampered, diff=msgspec.structs.replace(tampered.diff, gas_used=1))
    texts = [encode_json(decode_body(frame.body)) for frame in sequencer.frames[:-1]]

    async def speak(connection: ServerConnection) -> None:
        for text in [*texts, *texts, encode_json(tampered)]:
            await connection.send(dialect(text).decode())
        await connection.wait_closed()

    async with serve(speak, "127.0.0.1", 0, compression=None) as foreign:
        url = f"ws://127.0.0.1:{foreign.sockets[0].getsockname()[1]}/ws"
        async with following_rpc_node(sequencer, stale_after_ms=60_000, stream_urls=[url]) as node:
            counted = node.driver.metrics.upstream.value
            await until(lambda: counted("block_processing_error") == 1, "the flashblock with the wrong gas is rejected")
            await wait_for_pending(node, 2, 0)
            assert node.driver.chain.head.hash == sealed.header.hash
            assert (counted("upstream_errors"), node.driver.metrics.divergences._value.get()) == (0, 0)


async def test_gap_is_filled_by_resend(node: RpcNode, sequencer: SingleSequencer) -> None:
    sequencer.withheld.add((1, 1))
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 1))
    await wait_for_pending(node, 1, 2)


async def test_late_start_backfills_and_joins_mid_block(sequencer: SingleSequencer, tmp_path: Path) -> None:
    for turn in range(3):
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, turn))
        await sequencer.seal()
    sequencer.frames.clear()  # the old blocks cannot be resent, so they must come from the execution client
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 3))
    async with following_rpc_node(sequencer, stale_after_ms=60_000) as node:
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 4))
        await wait_for_pending(node, 4, 2)
        assert node.driver.chain.head.number == 3


async def test_a_missing_tail_comes_from_the_sealed_block(node: RpcNode, sequencer: SingleSequencer) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    await wait_for_pending(node, 1, 1)
    sequencer.withheld.add((1, 2))
    sequencer.resendable = False
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 1))
    await sequencer.seal()
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    assert node.driver.metrics.divergences._value.get() == 0
    assert node.driver.metrics.upstream.value("pending_clear_catchup") == 1


async def test_divergence_is_counted_and_the_chain_goes_on(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    header, state = sequencer.parent()
    other = sequencer.forge.seal(header, state, [sequencer.forge.transfer(1, 0)])
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    await wait_for_pending(node, 1, 1)
    lost = (await wallet.call("eth_getBlockByNumber", "pending", False))["transactions"][1]
    await sequencer.import_sealed(other)
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    assert node.driver.metrics.divergences._value.get() == 1
    assert await wallet.call("eth_getTransactionReceipt", lost) is None
    assert (await wallet.call("eth_getBlockByNumber", "latest", False))["hash"] == data(other.header.hash)


@pytest.mark.extended
async def test_pending_block_remains_while_stream_is_stale(sequencer: SingleSequencer) -> None:
    async with following_rpc_node(sequencer, stale_after_ms=300) as node:
        client = RpcClient(node.server.url, timeout_s=10)
        sequencer.start_block()
        sequencer.publish_flashblock(sequencer.forge.transfer(0, 0, value=5))
        await wait_for_pending(node, 1, 1)
        await until(lambda: node.driver.machine.is_stale(time.monotonic()), "stale")
        status, text = await client.get("/readyz")
        assert status == 503
        assert b"stream age" in text
        assert b"\nflashblocks_pending_is_latest 1.0\n" in (await client.get("/metrics"))[1]
        pending = await client.call("eth_getBlockByNumber", "pending", False)
        assert (pending["number"], len(pending["transactions"])) == ("0x1", 2)
        node_status = await client.call("flashblocks_status")
        assert (node_status["pending"], node_status["pending_reason"]) == ("flashblocks", "stream is stale")
        sealed = await sequencer.seal()
        await until(lambda: node.driver.chain.head.number == 1, "the block comes from the client")
        assert (await client.call("eth_getBlockByNumber", "pending", False))["hash"] == data(sealed.header.hash)
        sequencer.start_block()
        await until(lambda: node.driver.pending() is not None, "the stream is back")
        await client.close()


@pytest.mark.extended
async def test_a_restart_finds_its_chain_on_disk(sequencer: SingleSequencer, tmp_path: Path) -> None:
    directory = str(tmp_path / "rpc")
    async with following_rpc_node(sequencer, data_dir=directory) as node:
        for turn in range(3):
            sequencer.start_block()
            sequencer.publish_flashblock(sequencer.forge.transfer(0, turn))
            await sequencer.seal()
        await until(lambda: node.driver.chain.head.number == 3, "followed")
        head = node.driver.chain.head.hash
    async with following_rpc_node(sequencer, data_dir=directory, execution_urls=[]) as node:
        assert node.driver.chain.head.hash == head
        client = RpcClient(node.server.url)
        assert len((await client.call("eth_getBlockByNumber", "0x2", False))["transactions"]) == 2
        assert await client.call("eth_getTransactionCount", data(ALICE.address), "pending") == "0x3"
        await client.close()
    log = next((tmp_path / "rpc" / "chain").glob("blocks-*.log"))
    log.write_bytes(b"damage" + log.read_bytes()[6:])
    async with following_rpc_node(sequencer, data_dir=directory) as node:
        await until(lambda: node.driver.chain.head.hash == head, "fetched again after the disk was damaged")


async def test_forwards_to_execution_clients_when_ingress_is_down(sequencer: SingleSequencer) -> None:
    async with following_rpc_node(sequencer, ingress_urls=[f"http://{CLOSED_ADDRESS}"]) as node:
        client = RpcClient(node.server.url, timeout_s=10)
        tx_hash = await client.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 0)))
        assert bytes.fromhex(tx_hash[2:]) in sequencer.el.client.live.pool
        await client.close()


async def test_simulation_on_pending_sees_preconfirmed_state(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0, to=9, value=5))
    await wait_for_pending(node, 1, 1)
    spend = {"from": data(BOB.address), "to": data(ALICE.address), "value": hex(10_000 * 10**18 + 5)}
    (block,) = await wallet.call("eth_simulateV1", {"blockStateCalls": [{"calls": [spend]}]}, "pending")
    assert (block["number"], block["calls"][0]["status"]) == ("0x2", "0x1")
    with pytest.raises(RpcRejected) as poor:
        await wallet.call("eth_simulateV1", {"blockStateCalls": [{"calls": [spend]}]}, "latest")
    assert poor.value.code == -38014


async def test_eth_call_on_pending_runs_in_the_pending_block(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    """Code that returns NUMBER and TIMESTAMP sees those of the pending block, not of an older one."""
    sequencer.start_block()
    await wait_for_pending(node, 1, 0)
    probe = "0x435f5242602052" + "60405ff3"  # NUMBER at 0, TIMESTAMP at 32
    where = "0x" + "77" * 20
    out = await wallet.call("eth_call", {"to": where}, "pending", {where: {"code": probe}})
    pending = await wallet.call("eth_getBlockByNumber", "pending", False)
    assert int(out[2:66], 16) == 1
    assert int(out[66:], 16) == int(pending["timestamp"], 16)
    block_overrides = {"number": "0x1234", "time": hex(2**33)}
    out = await wallet.call("eth_call", {"to": where}, "pending", {where: {"code": probe}}, block_overrides)
    assert (int(out[2:66], 16), int(out[66:], 16)) == (0x1234, 2**33)
    spends = {"to": where, "gas": "0xffff"}
    early = "0x42" + "630000ffff" + "11" + "600b57" + "00" + "5b5f5ffd"  # reverts while TIMESTAMP < 0xffff
    for method in ("eth_call", "eth_estimateGas"):
        assert await wallet.call(method, spends, "pending", {where: {"code": early}})
        with pytest.raises(RpcRejected, match="execution reverted"):
            await wallet.call(method, spends, "pending", {where: {"code": early}}, {"time": "0x1"})
    with pytest.raises(RpcRejected, match="withdrawals is not supported"):
        await wallet.call("eth_call", spends, "pending", None, {"withdrawals": []})
    assert int(await wallet.call("eth_estimateGas", {"to": where, "value": "0x0"}), 16) == 21_000
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0))
    await wait_for_pending(node, 1, 1)
    for tag in ([], ["pending"], ["latest"]):
        spend = {"from": data(ALICE.address), "to": where, "value": "0x1"}
        assert int(await wallet.call("eth_estimateGas", spend, *tag), 16) == 21_000
    with pytest.raises(RpcRejected) as reverted:
        await wallet.call("eth_call", {"to": where}, "pending", {where: {"code": "0x5f5ffd"}})
    assert reverted.value.code == 3


async def test_small_proof_waits_for_its_turn(node: RpcNode, wallet: RpcClient) -> None:
    queue = node._background.queue
    running = []
    while not queue.is_congested:
        running.append(asyncio.create_task(queue.run("127.0.0.1", asyncio.Event().wait)))
        await asyncio.sleep(0)
    proof = asyncio.create_task(wallet.call("eth_getProof", data(BOB.address), [], "latest"))
    await until(lambda: proof.done() or queue.call_count > len(running))
    assert not proof.done()
    for each in running:
        each.cancel()
    assert (await proof)["accountProof"]


async def test_proofs_and_access_lists_use_pending_state(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0, to=9, value=5))
    await wait_for_pending(node, 1, 1)
    pending = await wallet.call("eth_getBlockByNumber", "pending", False)
    proof = await wallet.call("eth_getProof", data(BOB.address), ["0x0"], "pending")
    assert int(proof["balance"], 16) == 10_000 * 10**18 + 5
    assert data(keccak256(bytes.fromhex(proof["accountProof"][0][2:]))) == pending["stateRoot"]
    assert [(each["key"], each["value"]) for each in proof["storageProof"]] == [("0x0", "0x0")]
    where = "0x" + "77" * 20
    reads_slot_1 = {where: {"code": "0x600154"}}
    access_list = await wallet.call("eth_createAccessList", {"to": where}, "pending", reads_slot_1)
    assert access_list["accessList"] == [{"address": where, "storageKeys": ["0x" + "00" * 31 + "01"]}]


async def test_sending_without_an_ingress_reaches_the_clients_pool(
    node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer
) -> None:
    sequencer.start_block()
    await wait_for_pending(node, 1, 0)
    tx_hash = await wallet.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 0)))
    assert bytes.fromhex(tx_hash[2:]) in sequencer.el.client.live.pool
    assert await wallet.call("eth_getTransactionCount", data(ALICE.address), "pending") == "0x1"
    waiting = await wallet.call("eth_getTransactionByHash", tx_hash)
    assert (waiting["blockHash"], waiting["blockNumber"]) == (None, None)
    assert await wallet.call("base_transactionStatus", tx_hash) == {"status": "Known"}
    assert await wallet.call("base_transactionStatus", ZERO_HASH) == {"status": "Unknown"}
    sequencer.publish_flashblock()
    await wait_for_pending(node, 1, 1)
    assert (await wallet.call("eth_getTransactionReceipt", tx_hash))["status"] == "0x1"
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await wallet.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 1, value=10**30)))


async def test_simple_method_results(wallet: RpcClient) -> None:
    expected = [
        ("eth_chainId", [], "0x385"),
        ("net_version", [], "901"),
        ("op_supportedCapabilities", [], ["flashblocksv1"]),
        ("eth_syncing", [], False),
        ("eth_accounts", [], [data(account.address) for account in TEST_ACCOUNTS]),
        ("web3_sha3", ["0x"], "0xc5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470"),
        ("eth_getTransactionReceipt", [ZERO_HASH], None),
        ("eth_getTransactionByHash", [ZERO_HASH], None),
        ("eth_getBlockByHash", [ZERO_HASH, False], None),
        ("eth_getBlockByNumber", ["0x63", False], None),
        ("eth_getUncleCountByBlockNumber", ["latest"], "0x0"),
        ("eth_getCode", ["0x" + "11" * 20, "pending"], "0x"),
        ("eth_getStorageAt", ["0x" + "11" * 20, "0x0", "pending"], ZERO_HASH),
        ("eth_getLogs", [{"fromBlock": "0x0", "toBlock": "pending"}], []),
        ("eth_maxPriorityFeePerGas", [], "0xf4240"),
        ("eth_blobBaseFee", [], "0x1"),
        ("eth_getHeaderByNumber", ["0x63"], None),
        ("eth_getHeaderByHash", [ZERO_HASH], None),
        ("eth_getBlockTransactionCountByHash", [ZERO_HASH], None),
        ("eth_getTransactionByBlockNumberAndIndex", ["latest", "0x0"], None),
        ("eth_getTransactionByBlockHashAndIndex", [ZERO_HASH, "0x0"], None),
        ("eth_getRawTransactionByHash", [ZERO_HASH], None),
        ("net_listening", [], True),
        ("net_peerCount", [], "0x0"),
        ("txpool_status", [], {"pending": "0x0", "queued": "0x0"}),
    ]
    assert [(method, params, await wallet.call(method, *params)) for method, params, _ in expected] == expected


@pytest.mark.parametrize(
    ("method", "params", "code"),
    [
        ("eth_nothing", [], -32601),
        ("eth_getBalance", ["0x12", "latest"], -32602),
        ("eth_getBalance", [], -32602),
        ("eth_getBlockByNumber", ["newest", False], -32602),
        ("eth_getBalance", ["0x" + "11" * 20, "0x99"], -32000),
        ("eth_getBlockByNumber", ["finalized", False], -39001),
        ("eth_sendRawTransaction", ["0x02"], -32000),
        ("eth_sendRawTransactionSync", ["0x02", 6001], -32000),
        ("eth_getFilterChanges", ["0x1"], -32000),
        ("eth_getLogs", [{"fromBlock": "0x5", "toBlock": "0x1"}], -32602),
        ("eth_feeHistory", ["0x1", "latest", [50, 10]], -32602),
    ],
)
async def test_errors_have_the_right_codes(wallet: RpcClient, method: str, params: list[Any], code: int) -> None:
    with pytest.raises(RpcRejected) as rejected:
        await wallet.call(method, *params)
    assert rejected.value.code == code


async def test_fee_history(node: RpcNode, wallet: RpcClient, sequencer: SingleSequencer) -> None:
    sequencer.start_block()
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 0, tip=5_000))
    await sequencer.seal()
    sequencer.start_block()
    await wait_for_pending(node, 2, 0)
    history = await wallet.call("eth_feeHistory", "0x5", "latest", [10, 90])
    assert history["oldestBlock"] == "0x0"
    assert len(history["baseFeePerGas"]) == 3
    assert history["reward"][1] == ["0x1388", "0x1388"]
    sequencer.publish_flashblock(sequencer.forge.transfer(0, 1, tip=7_000))
    await wait_for_pending(node, 2, 1)
    open_block = await wallet.call("eth_getBlockByNumber", "pending", False)
    history = await wallet.call("eth_feeHistory", 2, "pending", [50])
    assert (history["oldestBlock"], history["reward"]) == ("0x1", [["0x1388"], ["0x1b58"]])
    assert history["baseFeePerGas"][1] == open_block["baseFeePerGas"]
    assert history["gasUsedRatio"][1] == int(open_block["gasUsed"], 16) / int(open_block["gasLimit"], 16)
    assert await wallet.call("eth_feeHistory", 0, "latest") == {"oldestBlock": "0x0", "gasUsedRatio": None}
    assert int(await wallet.call("eth_gasPrice"), 16) > 1_000_000
