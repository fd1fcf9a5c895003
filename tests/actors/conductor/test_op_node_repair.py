"""Tests of backfilling and rewinding a fake of upstream's op-node and execution client."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
import structlog

from flashblocks.actors.conductor.op_node_client import OpNodeClient, RewindOutcome
from flashblocks.actors.conductor.op_node_repair import BACKFILL_BATCH_BLOCKS, OpNodeRepair
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.primitives.header import Block
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import data, quantity


def hash_of(number: int) -> bytes:
    return b"\x01" * 30 + number.to_bytes(2, "big")


class FakeOpNode:
    """A fake op-node that accepts only the next block and rereads its engine's head only when reset."""

    def __init__(self, head: int, engine_head: int) -> None:
        self.head = head
        self.engine_head = engine_head
        self.resets = 0
        self.defers_resets = False

    async def status(self) -> Any:
        head = {"number": self.head, "hash": data(hash_of(self.head)), "timestamp": 0}
        return {"unsafe_l2": head, "safe_l2": head}

    async def active(self) -> bool:
        return False

    async def rollup(self) -> Any:
        return {}

    async def reset(self) -> None:
        self.resets += 1
        if not self.defers_resets:
            self.head = self.engine_head

    async def forkchoice(self, state: Any, attributes: Any) -> Any:
        return {"payloadStatus": {"status": "VALID"}}  # op-geth does not move its head back

    async def block_number(self) -> str:
        return quantity(self.engine_head)

    async def block(self, name: str, full: bool) -> Any:
        number = self.engine_head if name == "latest" else int(name, 16)
        return {"hash": data(hash_of(number))} if number <= self.engine_head else None

    async def set_head(self, number: str) -> None:
        self.engine_head = int(number, 16)

    async def post(self, payload: Any) -> None:
        number = Envelope.from_json(payload).payload.block_number
        if number == self.head + 1 == self.engine_head + 1:
            self.head = self.engine_head = number


@asynccontextmanager
async def repair_for(op_node: FakeOpNode, top: int = 1000) -> AsyncIterator[OpNodeRepair]:
    """Yield an `OpNodeRepair` for the fake; the peers' execution clients have blocks up to `top`."""
    _, genesis, _ = load_genesis(default_genesis(chain_id=901, timestamp=1_700_000_000))

    async def raw_block(number: str) -> str | None:
        header = msgspec.structs.replace(genesis.header, number=int(number, 16))
        return data(Block(header, ()).rlp()) if header.number <= top else None

    methods: dict[str, Any] = {
        "engine_forkchoiceUpdatedV3": op_node.forkchoice,
        "eth_blockNumber": op_node.block_number,
        "eth_getBlockByNumber": op_node.block,
        "debug_setHead": op_node.set_head,
        "optimism_syncStatus": op_node.status,
        "optimism_rollupConfig": op_node.rollup,
        "admin_sequencerActive": op_node.active,
        "admin_resetDerivationPipeline": op_node.reset,
        "admin_postUnsafePayload": op_node.post,
        "debug_getRawBlock": raw_block,
    }
    server = RpcServer("127.0.0.1", 0, methods, name="both", log=structlog.get_logger())
    await server.start()
    log = structlog.get_logger()
    client = OpNodeClient(RpcClient(server.url), lambda *_: None, time.time, structlog.get_logger())
    engine = EngineClient(RpcClient(server.url))
    execution = RpcClient(server.url)
    repair = OpNodeRepair(client, engine, execution, PayloadBackfill([server.url], log), log)
    yield repair
    for each in (repair, client, engine, execution, server):
        await each.close()


async def no_block(number: int) -> None:
    return None


async def head_after_backfill(op_node: FakeOpNode, below: int, top: int = 1000) -> int:
    async with repair_for(op_node, top) as repair:
        await repair.backfill(below, no_block)
    return op_node.head


async def test_backfills_empty_engine_from_first_block() -> None:
    assert await head_after_backfill(FakeOpNode(0, 0), BACKFILL_BATCH_BLOCKS + 3) == BACKFILL_BATCH_BLOCKS + 2


async def test_resets_op_node_whose_engine_lost_blocks() -> None:
    assert await head_after_backfill(FakeOpNode(9, 4), 8) == 7
    assert await head_after_backfill(FakeOpNode(9, 4), 3) == 4, "retained blocks are not backfilled from peers"


@pytest.mark.parametrize(("engine_head", "resets"), [(9, 0), (4, 1)])
async def test_op_node_is_reset_only_if_its_engine_lost_blocks_and_only_once(engine_head: int, resets: int) -> None:
    op_node = FakeOpNode(9, engine_head)
    op_node.defers_resets = True
    async with repair_for(op_node, top=0) as repair:
        for _ in range(3):
            await repair.backfill(500, no_block)
    assert op_node.resets == resets


async def test_backfill_stops_at_block_no_peer_has() -> None:
    assert await head_after_backfill(FakeOpNode(2, 2), 9, 5) == 5


async def test_rewinds_upstream_op_node_with_set_head_if_no_sibling_can_be_built() -> None:
    async def read_nothing(number: int) -> None:
        return None

    op_node = FakeOpNode(9, 9)
    async with repair_for(op_node) as repair:
        assert await repair.rewind(7, hash_of(7), read_nothing) is RewindOutcome.DONE
    assert (op_node.head, op_node.engine_head) == (7, 7)
