"""An rpc-node keeps its sealed blocks when the groups replace them without a rewind, and says so."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from websockets.asyncio.client import connect

from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.jsonrpc.block_fetcher import WALK_BACK_BLOCKS_MAX
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.divergence_guard import DIVERGED
from flashblocks.actors.rpc_node.local_chain import PROTECTED_FILE
from flashblocks.cli.status.component_states import state_word
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import BuiltBlock
from flashblocks.execution.chain.sync_mark import SyncMark
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.rpc_node.actions import BackfillAction
from flashblocks.wire.frames import RewindFrame, SealedFrame
from flashblocks.wire.hexadecimal import data, quantity
from flashblocks.wire.keccak import keccak256
from tests.actors.op_node.single_sequencer import LOG, following_rpc_node
from tests.actors.rpc_node.rewinding_sequencer import RewindingSequencer, wait_for_head
from tests.support.waiting import until

pytestmark = pytest.mark.extended


def create_client(sequencer: RewindingSequencer, directory: Path) -> FallbackEl:
    """Return a client with a store, because one in memory forgets its old blocks."""
    paths = {"genesis_path": str(sequencer.genesis_path), "data_dir": str(directory)}
    return FallbackEl(Settings(name="el-0", engine_port=0, rpc_port=0, **paths), LOG)


@pytest.fixture
async def sequencer(tmp_path: Path) -> AsyncIterator[RewindingSequencer]:
    started = RewindingSequencer(tmp_path)
    await started.el.close()
    started.el = create_client(started, tmp_path / "el")
    await started.start()
    yield started
    await started.close()


async def build_protected(sequencer: RewindingSequencer, directory: Path, blocks: int) -> BuiltBlock:
    head = await sequencer.build(blocks)
    await until(lambda: SyncMark(directory / PROTECTED_FILE).position == head.header.number, "the head is protected")
    return head


def revert_to(sequencer: RewindingSequencer, block: BuiltBlock) -> None:
    """Continue from an earlier block in a new epoch, as groups do whose disks were reverted."""
    sequencer.epoch += 1
    sequencer.el.client.live.set_head(*[block.header.hash] * 3)
    sequencer.sealed_blocks = [block]
    sequencer.frames.clear()


async def assert_diverged(node: RpcNode, kept: BuiltBlock) -> None:
    await until(lambda: node.status()["health"] == "diverged", "the node reports the other history")
    status = parse_status(node.status())
    assert state_word(status) == "failing" and status.highest_block is None
    assert f"replaced its sealed block {kept.header.number} without a rewind" in status.health_detail
    client = RpcClient(node.server.url)
    try:
        code, reason = await client.get("/readyz")
    finally:
        await client.close()
    assert code == 503 and b"without a rewind" in reason
    assert node.driver.chain.head.hash == kept.header.hash


@pytest.mark.parametrize("new_blocks", [1, 3, 5])
async def test_running_node_keeps_its_blocks_until_a_rewind_explains_the_new_ones(sequencer, tmp_path, new_blocks):
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        common = await sequencer.build(1)
        kept = await build_protected(sequencer, tmp_path / "rpc", 3)
        revert_to(sequencer, common)
        await sequencer.build(new_blocks)
        await assert_diverged(node, kept)
        sequencer.rewind_to(common)
        await wait_for_head(node, await sequencer.build(2))
        assert node.status()["health"] != "diverged"


@pytest.mark.parametrize(
    ("old_blocks", "new_blocks"),
    [
        (2, 4),
        pytest.param(WALK_BACK_BLOCKS_MAX + 2, WALK_BACK_BLOCKS_MAX + 5, marks=pytest.mark.release, id="deep"),
        pytest.param(2, 600, marks=pytest.mark.release, id="far enough for a state sync"),
    ],
)
async def test_restarted_node_keeps_its_blocks_and_continues_when_they_return(
    sequencer, tmp_path, old_blocks, new_blocks
):
    settings = {"data_dir": str(tmp_path / "rpc"), "archive": False}  # an archive prefers to import every block
    async with following_rpc_node(sequencer, **settings):
        common = await sequencer.build(1)
        kept = await build_protected(sequencer, tmp_path / "rpc", old_blocks)
    revert_to(sequencer, common)
    live = sequencer.el.client.live
    for _ in range(new_blocks):
        await sequencer.build(1)
        live.persistence.maintain(live.chain)  # a state sync needs checkpoints
    async with following_rpc_node(sequencer, **settings) as node:
        await assert_diverged(node, kept)
        await node.driver._clients._backfill(BackfillAction(kept.header.number + 1, None, None))  # a whole attempt
        await assert_diverged(node, kept)
        if new_blocks < WALK_BACK_BLOCKS_MAX:  # otherwise the client no longer has the state of the kept block
            revert_to(sequencer, kept)
            await wait_for_head(node, await sequencer.build(1))
            assert node.status()["health"] != "diverged"


@pytest.mark.parametrize("has_open_block", [False, True])
async def test_node_walks_back_along_a_branch_that_an_earlier_backfill_only_stored(sequencer, has_open_block):
    async with following_rpc_node(sequencer) as node:
        common = await sequencer.build(1)
        await wait_for_head(node, await sequencer.build(3))
        if has_open_block:
            sequencer.start_block()
            await until(node.driver.pending, "the node has an open block")
        await node.driver.set_urls([], [])
        revert_to(sequencer, common)
        for _ in range(3):
            built = await sequencer.build(1)
            assert (await node._local.import_block(built.block)).status == "VALID"
        head = await sequencer.build(4)
        node._local.protected.on_rewind(common.header.number)
        await node.driver.set_urls([], [sequencer.rpc_url])
        await wait_for_head(node, head)


async def test_node_catches_up_although_a_rewind_overtakes_its_long_backfill(sequencer):
    async with following_rpc_node(sequencer) as node:
        base = await sequencer.build(1)
        await wait_for_head(node, await sequencer.build(2))
        import_block, may_import = node._local.import_block, asyncio.Event()

        async def import_later(block):
            await may_import.wait()
            return await import_block(block)

        node._local.import_block = import_later
        await node.driver.set_urls([], [sequencer.rpc_url])
        head = await sequencer.build(200)
        rewind = RewindFrame(sequencer.epoch, base.header.number, base.header.hash, 0, "outvoted")
        node.driver._on_frame(SealedFrame(head.header.number, head.header.hash, sequencer.epoch))
        await until(lambda: node.driver._clients._lowest_request, "a backfill runs")
        node.driver._on_frame(rewind)
        await until(lambda: node.driver._clients._lowest_request.rewind_epoch, "another one waits for it")
        may_import.set()
        await wait_for_head(node, head)


@pytest.mark.parametrize("has_lost_data", [False, True])
async def test_without_a_proxy_only_a_client_that_still_has_the_blocks_was_rewound(sequencer, tmp_path, has_lost_data):
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        common = await sequencer.build(1)
        kept = await build_protected(sequencer, tmp_path / "rpc", 2)
        if has_lost_data:
            await sequencer.el.close()
            sequencer.el = create_client(sequencer, tmp_path / "empty")
            await sequencer.el.start()
            await sequencer.import_sealed(common)
        await node.driver.set_urls([], [sequencer.rpc_url])
        revert_to(sequencer, common)
        sequencer.sealed_blocks.clear()  # so that it builds on the state of the running client
        head = await sequencer.build(3)
        if has_lost_data:
            await assert_diverged(node, kept)
            await node.driver._clients.infer_rewind()
            assert node.status()["health"] == "diverged"
        else:
            await wait_for_head(node, head)


def request(method: str, *params: object) -> dict[str, object]:
    return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}


def transfer(node: RpcNode, value: int = 0) -> bytes:
    account = TEST_ACCOUNTS[0]
    fields = {"to": account.address, "max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6}
    return sign_transaction(
        account.private_key, chain_id=node.driver.chain.spec.chain_id, nonce=0, value=value, **fields
    )


async def ask(node: RpcNode, calls: list[dict[str, object]], path: str = "") -> list[str]:
    """Return the error message, or else "ok", of each call. A batch over HTTP and a WebSocket must agree."""
    client = RpcClient(node.server.url + path)
    try:
        responses = await client.post_json(calls, None, None)
    finally:
        await client.close()
    async with connect(f"ws://127.0.0.1:{node.server.port}{path}") as socket:
        await socket.send(json.dumps(calls))
        responses += json.loads(await socket.recv())
    messages = [each["error"]["message"].partition(".")[0] if "error" in each else "ok" for each in responses]
    assert messages[: len(calls)] == messages[len(calls) :]
    return messages[: len(calls)]


async def test_diverged_node_serves_only_its_status_and_its_sealed_blocks(sequencer, tmp_path):
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        common = await sequencer.build(1)
        raw, address = transfer(node), data(TEST_ACCOUNTS[0].address)
        sequencer.start_block()
        sequencer.publish_flashblock(raw)
        await sequencer.seal()
        kept = await build_protected(sequencer, tmp_path / "rpc", 1)
        number, block_hash = quantity(kept.header.number), data(kept.header.hash)
        reads = [
            request("eth_blockNumber"),
            *(request("eth_getBlockByNumber", name, False) for name in ("latest", "pending", "finalized", "0xff")),
            request("eth_getBlockByHash", data(bytes(32)), False),
            request("eth_getBalance", address, number),
            request("eth_getTransactionCount", address, "pending"),
            request("eth_call", {"to": address}, "latest"),
            request("eth_getTransactionReceipt", data(keccak256(raw))),
            request("eth_getBlockReceipts", number),
            request("eth_getLogs", {"blockHash": block_hash}),
            request("eth_getFilterChanges", await node.server.call("eth_newBlockFilter", [])),
            request("eth_gasPrice"),
        ]
        send = request("eth_sendRawTransaction", data(raw))  # the node takes it for included
        rescues = [
            request("eth_getBlockByNumber", number, True),
            request("eth_getBlockByHash", block_hash, True),
            request("debug_getRawBlock", number),
        ]
        statuses = [request("flashblocks_status"), request("eth_syncing"), request("eth_chainId")]
        revert_to(sequencer, common)
        await sequencer.build(4)
        await assert_diverged(node, kept)
        assert set(await ask(node, [*reads, send])) == {DIVERGED}
        assert set(await ask(node, rescues + statuses)) == {"ok"}
        assert set(await ask(node, reads + rescues, "/public")) == {DIVERGED}
        sequencer.rewind_to(common)
        await wait_for_head(node, await sequencer.build(3))
        assert DIVERGED not in await ask(node, reads)


async def test_divergence_ends_subscriptions_and_fails_a_waiting_call(sequencer, tmp_path, monkeypatch):
    monkeypatch.setattr("flashblocks.actors.rpc_node.sender.SYNC_TIMEOUT_MS_DEFAULT", 600_000)
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        common = await sequencer.build(1)
        kept = await build_protected(sequencer, tmp_path / "rpc", 2)
        url, client, raw = f"ws://127.0.0.1:{node.server.port}", RpcClient(node.server.url), transfer(node)
        waiting = asyncio.create_task(client.call("eth_sendRawTransactionSync", data(raw), timeout_s=600))
        await until(lambda: node._sent.get(keccak256(raw)), "the call waits for a receipt")
        async with connect(url) as socket:
            await socket.send(json.dumps(request("eth_subscribe", "logs")))
            assert "result" in json.loads(await socket.recv())
            revert_to(sequencer, common)
            await sequencer.build(3)
            await assert_diverged(node, kept)
            await until(lambda: socket.close_code, "the node closes the WebSocket")
            assert (socket.close_code, socket.close_reason) == (1013, DIVERGED)
        async with connect(url) as socket:
            await socket.send(json.dumps(request("eth_subscribe", "logs")))
            assert json.loads(await socket.recv())["error"]["message"].startswith(DIVERGED)
        node._sender._waiters.wake([keccak256(raw)])  # as its timeout would
        with pytest.raises(RpcRejected, match=f"may have been sent, but {DIVERGED}"):
            await waiting
        await client.close()


async def test_node_executes_the_block_that_replaces_an_overrides_under_the_same_payload_id(sequencer):
    async with following_rpc_node(sequencer) as node:
        base = await sequencer.build(1)
        await wait_for_head(node, base)
        for raw in transfer(node), transfer(node, value=1):
            sequencer.start_block()
            sequencer.publish_flashblock(raw, from_pool=False)
            await until(
                lambda raw=raw: (block := node.driver.pending()) and block.find(keccak256(raw)), "it is pending"
            )
            sequencer.rewind_to(base)
