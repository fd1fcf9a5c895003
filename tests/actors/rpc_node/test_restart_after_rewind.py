"""Tests that a restarted rpc-node follows a chain that was rewound, although the proxies replay the rewind to it."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.block_fetcher import WALK_BACK_BLOCKS_MAX
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.lineage_file import LINEAGE_FILE
from flashblocks.rpc_node.chain_updates import HeadChanged
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.actors.rpc_node.rewinding_sequencer import RewindingSequencer, wait_for_head
from tests.support.waiting import until


@pytest.fixture
async def sequencer(tmp_path: Path) -> AsyncIterator[RewindingSequencer]:
    started = RewindingSequencer(tmp_path)
    await started.start()
    yield started
    await started.close()


async def wait_for_next_block(node: RpcNode, sequencer: RewindingSequencer) -> None:
    frame = sequencer.start_block(randao=sequencer.epoch)
    await until(lambda: (block := node.driver.pending()) and block.payload_id == frame.payload_id, "pending")
    await until(lambda: node.driver.rewind_epoch == sequencer.epoch, "the node reports the rewind as applied")


def spoil_lineage_file(directory: Path, state: str) -> None:
    if state == "missing":  # as after an upgrade
        (directory / LINEAGE_FILE).unlink()
    elif state == "damaged":
        (directory / LINEAGE_FILE).write_bytes(bytes(40))


@pytest.mark.extended
@pytest.mark.parametrize("file", ["intact", "missing", "damaged"])
async def test_restart_keeps_the_blocks_built_since_a_rewind(
    sequencer: RewindingSequencer, tmp_path: Path, file
) -> None:
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        for _ in range(2):
            target = await sequencer.build(1)
            await wait_for_head(node, await sequencer.build(2))
            sequencer.rewind_to(target)
        await wait_for_head(node, await sequencer.build(3))
    spoil_lineage_file(tmp_path / "rpc", file)
    async with following_rpc_node(sequencer, data_dir=str(tmp_path / "rpc")) as node:
        updates = []
        node.driver.listeners.append(updates.append)
        assert node.driver.chain.head.number == 5
        await wait_for_next_block(node, sequencer)
        assert not any(isinstance(update, HeadChanged) and update.removed for update in updates)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("old_blocks", "new_blocks"), [(5, 1), (3, 3), (2, 5), (WALK_BACK_BLOCKS_MAX + 2, WALK_BACK_BLOCKS_MAX + 5)]
)
@pytest.mark.parametrize("file", ["intact", "missing"])
async def test_restart_applies_a_rewind_that_happened_while_the_node_was_down(
    sequencer: RewindingSequencer, tmp_path: Path, old_blocks: int, new_blocks: int, file: str
) -> None:
    settings = {"data_dir": str(tmp_path / "rpc")}
    async with following_rpc_node(sequencer, **settings) as node:
        target = await sequencer.build(1)
        await wait_for_head(node, await sequencer.build(old_blocks))
    spoil_lineage_file(tmp_path / "rpc", file)
    sequencer.rewind_to(target)
    head = await sequencer.build(new_blocks)
    async with following_rpc_node(sequencer, **settings) as node:
        await wait_for_next_block(node, sequencer)
        await wait_for_head(node, head)


@pytest.mark.extended
async def test_restart_applies_a_rewind_again_that_the_block_log_has_lost(
    sequencer: RewindingSequencer, tmp_path: Path
) -> None:
    settings = {"data_dir": str(tmp_path / "rpc")}
    log = tmp_path / "rpc" / "chain" / "blocks-00000000.log"
    async with following_rpc_node(sequencer, **settings) as node:
        target = await sequencer.build(1)
        await wait_for_head(node, await sequencer.build(2))
    before = log.read_bytes()
    async with following_rpc_node(sequencer, **settings) as node:
        sequencer.rewind_to(target)
        await until(lambda: node.driver.rewind_epoch == sequencer.epoch, "the node has applied the rewind")
    log.write_bytes(before)
    async with following_rpc_node(sequencer, **settings) as node:
        await until(lambda: node.driver.chain.head.hash == target.header.hash, "the node is at the target")
