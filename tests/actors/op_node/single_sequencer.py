"""A single-node sequencer for testing stream consumers: a real fallback EL, its pool and a frame server.

A test publishes flashblocks and seals blocks explicitly, or calls `run` to do so on a timer.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import structlog

from flashblocks.actors.fallback_el.actor import FallbackEl
from flashblocks.actors.fallback_el.actor import Settings as FallbackElSettings
from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.actor import Settings as RpcNodeSettings
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.chain.flashblock_executor import build_flashblock
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.payload_id import payload_id
from tests.execution.block_factory import BlockFactory
from tests.support.waiting import until

LOG = structlog.get_logger()


class SingleSequencer:
    """Builds consecutive blocks from the fallback EL's pool and publishes them as flashblocks."""

    def __init__(self, directory: Path, *, genesis_time: int | None = None, forge: BlockFactory | None = None) -> None:
        self.forge = forge or BlockFactory()
        genesis = self.forge.genesis
        if genesis_time is not None:
            genesis = genesis | {"timestamp": hex(genesis_time)}
        self.genesis_path = directory / "genesis.json"
        self.genesis_path.write_text(json.dumps(genesis))
        self.el = FallbackEl(
            FallbackElSettings(name="el-0", engine_port=0, rpc_port=0, genesis_path=str(self.genesis_path)), LOG
        )
        self.proxy = FrameServer("127.0.0.1", 0, "/ws", greet=self._greet)
        self.epoch = 1
        self.frames: list[FlashblockFrame] = []
        self.withheld: set[tuple[int, int]] = set()  # (block, index) pairs that are not published but can be resent
        self.resendable = True
        self._open_block: OpenBlock | None = None
        self._index = -1
        self._payload_id = b""
        self.sealed_blocks: list[BuiltBlock] = []
        self._running: asyncio.Task[None] | None = None

    @property
    def rpc_url(self) -> str:
        return self.el.client.rpc_server.url

    @property
    def stream_url(self) -> str:
        return f"ws://127.0.0.1:{self.proxy.port}/ws"

    async def start(self) -> None:
        await self.el.start()
        await self.proxy.start()

    async def close(self) -> None:
        await self.proxy.close()
        await self.el.close()

    def _greet(self, query: Query) -> list[FlashblockFrame]:
        if query.start is None or not self.resendable:
            return []
        return [frame for frame in self.frames if frame.key >= tuple(query.start)]

    # Building

    def parent(self) -> tuple[Header, WorldState]:
        if self.sealed_blocks:
            return self.sealed_blocks[-1].header, self.sealed_blocks[-1].state
        head = self.el.client.live.chain.head
        assert head.state is not None
        return head.header, head.state

    def start_block(self, *, randao: int = 7) -> FlashblockFrame:
        """Start the next block and publish its index 0."""
        header, state = self.parent()
        attributes = self.forge.attributes(header, randao=randao)
        self._payload_id = payload_id(header.hash, attributes)
        self._open_block = OpenBlock.start(self.el.client.live.spec, header, state, attributes)
        self._index = -1
        return self.publish_flashblock(*attributes.transactions, from_pool=False)

    def publish_flashblock(self, *raws: bytes, from_pool: bool = True) -> FlashblockFrame:
        """Publish a flashblock with these transactions and, with `from_pool`, all executable ones in the pool."""
        block = self._open_block
        assert block is not None
        before = block.transaction_count
        for raw in raws:
            block.append(raw)
        if from_pool:
            self._fill_from_pool(block)
        self._index += 1
        sealed = block.assemble()
        flashblock = build_flashblock(self._payload_id, self._index, sealed, block.new_account_balances(), before)
        frame = build_frame(flashblock, encode_body(flashblock), block.parent_hash, epoch=self.epoch)
        self.frames.append(frame)
        del self.frames[:-200]
        if frame.key not in self.withheld:
            self.proxy.publish(frame)
        return frame

    def _fill_from_pool(self, block: OpenBlock) -> None:
        best = self.el.client.live.pool.best(block.base_fee, block.state.get_nonce)
        for transaction in best:
            try:
                block.append(transaction)
            except InvalidTransaction:
                best.invalidate()

    async def seal(self) -> BuiltBlock:
        """Seal the open block and make it the fallback EL's head."""
        assert self._open_block is not None
        sealed = self._open_block.assemble()
        self._open_block = None
        await self.import_sealed(sealed)
        return sealed

    async def import_sealed(self, sealed: BuiltBlock) -> None:
        """Make this block the fallback EL's head, regardless of the flashblocks that were published."""
        self._open_block = None
        imported = await self.el.client.live.import_block(sealed.block)
        assert imported.status == "VALID", imported
        self.el.client.live.set_head(sealed.header.hash, bytes(32), bytes(32))
        self.sealed_blocks.append(sealed)
        del self.sealed_blocks[:-8]

    # Timer-driven operation

    async def run(self, *, flashblock_s: float = 0.2, per_block: int = 10) -> None:
        """Produce blocks until cancelled: index 0, then `per_block` flashblocks, then the seal."""
        while True:
            started = time.monotonic()
            self.start_block()
            for turn in range(per_block):
                await asyncio.sleep(max(0.0, started + flashblock_s * (turn + 1) - time.monotonic()))
                self.publish_flashblock()
            await self.seal()


@asynccontextmanager
async def following_rpc_node(
    sequencer: SingleSequencer, *, ingress_urls: list[str] | None = None, **changes: Any
) -> AsyncIterator[RpcNode]:
    """Run an rpc-node that is subscribed to this sequencer's stream."""
    settings = {
        "name": "rpc-0",
        "port": 0,
        "genesis_path": str(sequencer.genesis_path),
        "stream_urls": [sequencer.stream_url],
        "execution_urls": [sequencer.rpc_url],
        "ingress_urls": ingress_urls or [],
    }
    node = RpcNode(RpcNodeSettings(**(settings | changes)), LOG)
    await node.start()
    running = asyncio.create_task(node.run())
    try:
        await until(lambda: node.driver.streams_up() or running.done(), "the rpc-node is subscribed to the stream")
        yield node
        assert not running.done(), running.exception()
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await node.close()
