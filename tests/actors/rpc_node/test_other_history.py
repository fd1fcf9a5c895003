"""An rpc-node keeps its sealed blocks when the groups replace them without a rewind, and says so."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.jsonrpc.block_fetcher import WALK_BACK_BLOCKS_MAX
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.local_chain import PROTECTED_FILE
from flashblocks.cli.status.component_states import state_word
from flashblocks.execution.block.open_block import BuiltBlock
from flashblocks.execution.chain.sync_mark import SyncMark
from flashblocks.rpc_node.actions import BackfillAction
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
