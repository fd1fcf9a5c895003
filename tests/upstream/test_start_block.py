"""A chain whose genesis is not block 0, and start blocks that are not on the op-node's chain."""

import asyncio
import re
import shutil

import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor import actor
from flashblocks.actors.conductor.start_block import CHECK_INTERVAL_S
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.chaos.simulation.raft_node import SMALL_LOG
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.raft.journal import SNAPSHOT_FILE
from tests.upstream.operations import stop_the_chain, wait_for_blocks
from tests.upstream.runner import DOUBLES, on_stacks

pytestmark = pytest.mark.extended

FIRST = 42_810_021
OTHER_HASH = "0x" + "ab" * 32


@pytest.fixture(autouse=True)
def later_genesis(monkeypatch):
    header = {"number": hex(FIRST), "parentHash": "0x" + "cd" * 32}
    monkeypatch.setattr("tests.upstream.stack.default_genesis", lambda **options: default_genesis(**options) | header)


@on_stacks(client="op-reth", groups="a")
async def test_chain_begins_at_the_number_in_rollup_json(stack):
    await stack.start_conductors()
    status = await stack.status("a")
    assert status["sealed"] > FIRST and status["problems"] == []
    with pytest.raises(RpcRejected, match="op-reth, cannot go back to the genesis block"):
        await stack.call("a/conductor", "conductor_rewind", hex(FIRST), None, "test")


@on_stacks(DOUBLES, client="op-geth")
async def test_op_reth_follows_a_rewind_to_the_genesis_block(stack):
    stack.options = replace(stack.options, client="op-reth")
    await stack.kill("c/client")
    await stack.start("c/client")
    leader = await stack.start_conductors()
    discarded = await stack.block("c", "latest")
    await stack.set_recover_mode(True)
    await stack.call(f"{leader}/conductor", "conductor_rewind", hex(FIRST), None, "test")
    await stack.wait_until_steady()
    await wait_for_blocks(stack, 1)
    rebuilt = {(await stack.block(group, discarded["number"]))["hash"] for group in stack.groups}
    assert len(rebuilt) == 1 and discarded["hash"] not in rebuilt


@pytest.mark.parametrize("has_snapshots", [False, True])
@on_stacks(DOUBLES, client="op-geth")
async def test_log_that_an_earlier_release_began_at_block_0_is_usable(stack, monkeypatch, has_snapshots):
    with monkeypatch.context() as patch:
        patch.setattr(actor, "read_genesis_number", lambda path: 0)
        patch.setitem(SMALL_LOG, "compaction_entries", 3 if has_snapshots else 500)
        patch.setitem(SMALL_LOG, "trailing_entries", 2)
        for group in stack.groups:
            await stack.start(f"{group}/conductor")
        await asyncio.sleep(1.5)
    assert (await stack.status("a"))["sealed"] == 0
    assert len(list(stack.directory.glob(f"*/conductor/raft/{SNAPSHOT_FILE}"))) == 3 * has_snapshots
    for group in stack.groups:
        await stack.kill(f"{group}/conductor")
    await stack.start_conductors()
    await stack.assert_nothing_lost()


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_wrong_start_block_is_named_with_a_remedy_that_works(stack):
    await stack.start_conductors()
    head = await stop_the_chain(stack)
    genesis = await stack.block("a", FIRST)
    for number, block_hash, reason in (
        (0, genesis["hash"], f"genesis block is {FIRST}:{genesis['hash']}"),
        (7, OTHER_HASH, "genesis block is"),
        (FIRST, OTHER_HASH, "genesis block is"),
        (head["number"] - 1, OTHER_HASH, f"chain has {head['number'] - 1}:{head['parentHash']}"),
        (head["number"], OTHER_HASH, "head is"),
        (head["number"] + 9, OTHER_HASH, f"only at block {head['number']}"),
        (head["number"] - 1, head["hash"], "head is"),
    ):
        stack.options.conductor["start_block"] = f"{number}:{block_hash}"
        await stack.start("a/conductor")
        await asyncio.sleep(CHECK_INTERVAL_S + 0.1)
        (problem,) = (await stack.status("a"))["problems"]
        assert reason in problem
        await stack.kill("a/conductor")
        shutil.rmtree(stack.directory / "a/conductor")
    stack.options.conductor["start_block"] = re.search(r"--start-block (\S+)$", problem)[1]
    await stack.start_conductors()
    assert (await stack.status("a"))["problems"] == []
