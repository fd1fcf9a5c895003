"""Fetching a range of blocks from a peer on a narrow link."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random

import pytest
import structlog

from flashblocks.actors.execution.sync.backfill import BATCH_BLOCKS
from flashblocks.actors.links.http import compression
from flashblocks.actors.links.jsonrpc.block_fetcher import BlockFetcher
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.execution.block_factory import BlockFactory
from tests.support.narrow_link import NarrowLink


def build_block(forge: BlockFactory, transactions: int) -> Block:
    """Return a block with this many transactions of 100 kB that cannot be compressed."""
    sender = TEST_ACCOUNTS[0]
    fields = {
        "to": sender.address,
        "data": Random(1).randbytes(100_000),
        "gas_limit": 4_100_000,
        "max_fee_per_gas": 10**10,
    }
    raws = [
        sign_transaction(sender.private_key, chain_id=forge.spec.chain_id, nonce=nonce, **fields)
        for nonce in range(transactions)
    ]
    return forge.seal(forge.block.header, forge.state, raws).block


@pytest.mark.extended
async def test_full_blocks_after_empty_ones_cross_the_link_once(idle_clock, monkeypatch):
    monkeypatch.setattr(compression, "INLINE_BYTES_MAX", 1 << 30)  # waiting for a thread would advance the clock
    idle_clock.speed = 20
    forge = BlockFactory()
    blocks = [build_block(forge, 0)] * 40 + [build_block(forge, 10)] * 14

    def serve(encode: Callable[[Block], bytes]) -> Callable[[str], Awaitable[str]]:
        async def method(number: str) -> str:
            return data(encode(blocks[int(number, 16)]))

        return method

    methods = {"debug_getRawBlock": serve(Block.rlp), "debug_getRawHeader": serve(lambda block: block.header.rlp())}
    server = RpcServer("127.0.0.1", 0, methods, name="peer", log=structlog.get_logger())
    async with AsyncExitStack() as stack:
        await server.start()
        stack.push_async_callback(server.close)
        link = await stack.enter_async_context(NarrowLink(12))
        peers = ExecutionPeers([await link.to(server.url)])
        stack.push_async_callback(peers.close)
        batches = [batch async for batch in BlockFetcher(peers).batches(range(len(blocks)), BATCH_BLOCKS)]
    assert [block.hash for batch in batches for block in batch] == [block.hash for block in blocks]
    assert len(batches[0]) == BATCH_BLOCKS
    assert link.received_bytes < 1.25 * sum(len(block.rlp()) for block in blocks)
