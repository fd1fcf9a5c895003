"""Balances, calls, proofs and traces work on old blocks whose states were pruned from memory."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.debug_trace import RpcDebugTrace
from flashblocks.actors.execution.rpc.historical_states import HistoricalStateReader
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.limits import CallLimits
from flashblocks.actors.rpc_node.simulate import RpcSimulation
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints, pruning
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import PRUNED_HISTORY, RpcError
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
BOB = data(TEST_ACCOUNTS[9].address)  # receives one wei in every block
INITIAL_BALANCE = FORGE.state.balance(TEST_ACCOUNTS[9].address)


class Node:
    """A chain of twenty blocks, of which only the newest have their states in memory."""

    def __init__(self, directory: Path, *, archive: bool, keep_blocks: int = 0) -> None:
        store = ChainStore(directory)
        self.persistence = ChainPersistence(store, archive=archive, keep_blocks=keep_blocks, checkpoint_every_blocks=2)
        self.chain = self.persistence.open(FORGE.spec, FORGE.block, FORGE.state)
        for block in FORGE.blocks(20):
            assert self.chain.import_block(block).status == "VALID"
            self.chain.set_head(block.hash)
            if keep_blocks:
                self.persistence.maintain(self.chain)
        self.executor = CallExecutor()
        limits = CallLimits()
        historical_states = HistoricalStateReader(self.chain, self.persistence.historical_states, self.executor)
        view = ChainView(self.chain, historical_states=historical_states)
        unused: Any = None
        calls = RpcCalls(view, self.executor, limits)
        reads = RpcReads(view, self.executor.run_steps, unused, unused)
        traces = RpcDebugTrace(view, self.executor, limits, calls)
        self.methods = {**reads.methods(), **calls.methods(), **traces.methods()}
        self.methods |= RpcSimulation(view, self.executor, limits, 2).methods()

    def close(self) -> None:
        self.executor.close()
        self.persistence.close()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    created = Node(tmp_path, archive=True)
    yield created
    created.close()


async def test_serves_state_of_old_blocks(node: Node) -> None:
    methods = node.methods
    assert int(await methods["eth_getBalance"](BOB, "0x7"), 16) == INITIAL_BALANCE + 7
    # The code returns its own balance.
    balance = {"to": BOB, "data": "0x"}, "0x5", {BOB: {"code": "0x30315f5260205ff3"}}
    assert int(await methods["eth_call"](*balance), 16) == INITIAL_BALANCE + 5
    proof = await methods["eth_getProof"](BOB, [], "0x3")
    assert int(proof["balance"], 16) == INITIAL_BALANCE + 3 and proof["accountProof"]
    traces = orjson.loads(orjson.dumps(await methods["debug_traceBlockByNumber"]("0x9", {"tracer": "prestateTracer"})))
    assert int(traces[1]["result"][BOB]["balance"], 16) == INITIAL_BALANCE + 8


async def test_concurrent_requests_share_one_state_rebuild(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    created = []
    steps = HistoricalStates.rebuild_steps

    def counted(self: HistoricalStates, chain: Any, block: Any) -> Any:
        created.append(block.number)
        return steps(self, chain, block)

    monkeypatch.setattr(HistoricalStates, "rebuild_steps", counted)
    requests = [node.methods["eth_getBalance"](BOB, hex(number)) for number in [7] * 20 + [8]]
    assert {int(answer, 16) - INITIAL_BALANCE for answer in await asyncio.gather(*requests)} == {7, 8}
    assert sorted(created) == [7, 8]


async def test_another_request_takes_over_a_cancelled_rebuild(node: Node) -> None:
    first, second = (asyncio.create_task(node.methods["eth_getBalance"](BOB, "0x7")) for _ in range(2))
    await asyncio.sleep(0)
    (rebuild,) = node.executor.queue.running
    first.cancel()
    await asyncio.wait([first])
    assert int(await second, 16) == INITIAL_BALANCE + 7
    assert rebuild.must_stop


async def test_non_archive_node_reports_missing_trie_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    node = Node(tmp_path, archive=False)
    with pytest.raises(RpcError, match="missing trie node") as rejected:
        await node.methods["eth_getBalance"](BOB, "0x7")
    assert rejected.value.code == -32000
    node.close()


async def test_blockhash_at_the_oldest_block_is_right_or_pruned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", 2)
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    monkeypatch.setattr("flashblocks.execution.chain.persistence.BLOCKS_IN_MEMORY_MAX", 1)
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", 3)
    monkeypatch.setattr(pruning, "BLOCK_HASH_WINDOW_BLOCKS", 4)
    node = Node(tmp_path, archive=True, keep_blocks=4)
    oldest = node.chain.earliest_number

    async def call(number: int) -> str:
        return await node.methods["eth_call"]({"data": f"0x60{number:02x}405f5260205ff3"}, hex(oldest))

    async def simulate(number: int) -> str:
        request = {"blockStateCalls": [{"calls": [{"data": f"0x60{number:02x}405f5260205ff3"}]}]}
        (block,) = orjson.loads(orjson.dumps(await node.methods["eth_simulateV1"](request, hex(oldest))))
        return block["calls"][0]["returnData"]

    hashes = {block.header.number: data(block.hash) for block in FORGE.blocks(20)}
    for run in (call, simulate):
        assert [await run(oldest - depth) for depth in (1, 2, 4)] == [hashes[oldest - depth] for depth in (1, 2, 4)]
        with pytest.raises(RpcError) as rejected:
            await run(oldest - 5)
        assert rejected.value.code == PRUNED_HISTORY
    with pytest.raises(RpcError) as rejected:
        await node.methods["debug_traceBlockByNumber"](hex(oldest))
    assert rejected.value.code == PRUNED_HISTORY
    node.close()


async def test_call_reads_no_ancestor_unless_it_needs_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, archive=True)
    monkeypatch.delattr(chain_module.Chain, "ancestor_hashes")
    parent_hash = await node.methods["eth_call"]({"data": "0x60014303405f5260205ff3"}, "latest")
    assert parent_hash == data(node.chain.head.header.parent_hash)
    node.close()
