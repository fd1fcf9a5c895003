"""Old blocks answer like new ones: balances, calls, proofs and traces at states that memory has let go of."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.actors.execution.beside import Beside
from flashblocks.actors.execution.calls import RpcCalls
from flashblocks.actors.execution.past import PastReader
from flashblocks.actors.execution.reads import RpcReads
from flashblocks.actors.execution.traces import RpcTraces
from flashblocks.actors.execution.view import ChainView
from flashblocks.actors.links.limits import CallLimits
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.execution.block_factory import BlockFactory

FORGE = BlockFactory()
BOB = data(TEST_ACCOUNTS[9].address)  # gets a wei in every block
FIRST = FORGE.state.balance(TEST_ACCOUNTS[9].address)


class Node:
    """Twenty blocks, of which two have their states in memory."""

    def __init__(self, directory: Path, *, archive: bool) -> None:
        self.keeper = ChainPersistence(ChainStore(directory), archive=archive)
        self.chain = self.keeper.open(FORGE.spec, FORGE.block, FORGE.state)
        for block in FORGE.blocks(20):
            assert self.chain.import_block(block).status == "VALID"
            self.chain.set_head(block.hash)
        self.beside, limits = Beside(), CallLimits()
        past = (
            None
            if self.keeper.historical_states is None
            else PastReader(self.chain, self.keeper.historical_states, self.beside)
        )
        view = ChainView(self.chain, past=past)
        unused: Any = None
        calls = RpcCalls(view, self.beside, limits)
        reads = RpcReads(view, self.beside.run_steps, unused, unused)
        traces = RpcTraces(view, self.beside, limits, calls)
        self.methods = {**reads.methods(), **calls.methods(), **traces.methods()}

    def close(self) -> None:
        self.beside.close()
        self.keeper.close()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    made = Node(tmp_path, archive=True)
    yield made
    made.close()


async def test_an_old_block_answers_like_a_new_one(node: Node) -> None:
    ask = node.methods
    assert int(await ask["eth_getBalance"](BOB, "0x7"), 16) == FIRST + 7
    balance = {"to": BOB, "data": "0x"}, "0x5", {BOB: {"code": "0x30315f5260205ff3"}}  # its own balance
    assert int(await ask["eth_call"](*balance), 16) == FIRST + 5
    proof = await ask["eth_getProof"](BOB, [], "0x3")
    assert int(proof["balance"], 16) == FIRST + 3 and proof["accountProof"]
    told = orjson.loads(orjson.dumps(await ask["debug_traceBlockByNumber"]("0x9", {"tracer": "prestateTracer"})))
    assert int(told[1]["result"][BOB]["balance"], 16) == FIRST + 8


async def test_who_asks_for_the_same_state_waits_for_it(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    made, steps = [], HistoricalStates.rebuild_steps

    def counted(self: HistoricalStates, chain: Any, block: Any) -> Any:
        made.append(block.number)
        return steps(self, chain, block)

    monkeypatch.setattr(HistoricalStates, "rebuild_steps", counted)
    asked = [node.methods["eth_getBalance"](BOB, hex(number)) for number in [7] * 20 + [8]]
    assert {int(answer, 16) - FIRST for answer in await asyncio.gather(*asked)} == {7, 8}
    assert sorted(made) == [7, 8]


async def test_without_an_archive_tools_can_read_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", 2)
    node = Node(tmp_path, archive=False)
    with pytest.raises(RpcError, match="missing trie node") as refused:
        await node.methods["eth_getBalance"](BOB, "0x7")
    assert refused.value.code == -32000
    node.close()
