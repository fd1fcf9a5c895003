"""Recorded chains that op-geth (v1.101702.3, engine_newPayloadV4) accepted as VALID still import here.

Their traces must match too: `traces.json` has a digest of op-geth's debug_traceBlockByNumber for each block and tracer.
"""

import gzip
import hashlib
import json
import time
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.rpc.tracers.options import parse_trace_options
from flashblocks.execution.rpc.tracers.reexecution import trace_block
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.hexadecimal import data, to_bytes

CHAINS_DIRECTORY = Path(__file__).parent / "op_geth_chains"
TRACES = json.loads((CHAINS_DIRECTORY / "traces.json").read_bytes())
TRACERS: list[dict[str, Any]] = [
    {"enableMemory": True, "enableReturnData": True},
    {"tracer": "callTracer", "tracerConfig": {"withLog": True}},
    {"tracer": "prestateTracer"},
    {"tracer": "prestateTracer", "tracerConfig": {"diffMode": True}},
]
# For a deposit that cannot pay its value, op-geth's struct logger reports `failed: false` although the receipt has
# status 0, and its callTracer shows an empty call without a sender. Our tracers show the failed deposit.
KNOWN_OP_GETH_DIFFERENCES = {("isthmus-to-jovian", block, tracer) for block in (31, 67) for tracer in (0, 1)}


@pytest.mark.extended
@pytest.mark.parametrize("chain", ["isthmus", "isthmus-to-jovian"])
def test_blocks_and_traces_match_op_geth(chain: str) -> None:
    recording = json.loads(gzip.decompress((CHAINS_DIRECTORY / f"{chain}.json.gz").read_bytes()))
    spec, genesis, state = load_genesis(recording["genesis"])
    parent = genesis.header
    hashes = {0: genesis.header.hash}
    assert parent.hash == to_bytes(recording["blocks"][0]["hash"], 32, "hash")
    for entry in recording["blocks"][1:]:
        block = Block.from_rlp(to_bytes(entry["raw"], None, "raw"))
        assert block.header.hash == to_bytes(entry["hash"], 32, "hash")
        before, (state, _) = state, execute_block(spec, parent, state, block, block_hashes=hashes)
        for number, config in enumerate(TRACERS):
            if (chain, block.header.number, number) not in KNOWN_OP_GETH_DIFFERENCES:
                found = digest_of_traces(spec, parent, before, block, hashes, config)
                assert found == TRACES[chain][block.header.number - 1][number], (block.header.number, config)
        parent = block.header
        hashes[parent.number] = parent.hash


def digest_of_traces(
    spec: ChainSpec, parent: Header, state: WorldState, block: Block, hashes: dict[int, bytes], config: dict[str, Any]
) -> str:
    opened = OpenBlock.from_header(spec, parent, block.header, state, block_hashes=hashes)
    transactions = [decode_transaction(raw) for raw in block.transactions]
    limits = {"deadline": time.monotonic() + 60, "clock": time.monotonic}
    traces = trace_block(
        opened, transactions, parse_trace_options(config).create_tracer, TraceSizeBudget(10**9), **limits
    )
    response = [{"txHash": data(tx.hash), "result": result} for tx, result in zip(transactions, traces, strict=True)]
    plain = json.dumps(json.loads(orjson.dumps(response)), sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(plain.encode()).hexdigest()[:12]
