"""Backfill and rewind for upstream op-nodes and execution clients, which do neither by themselves."""

from __future__ import annotations

import asyncio
from typing import Final

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.execution_peers import PayloadBackfill
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import WireError, quantity, to_int

BACKFILL_BATCH_BLOCKS: Final = 256
STALL_S_MAX: Final = 15.0
"""How long to wait for the op-node's head to move once it has the blocks that it needs."""
POLL_S: Final = 0.1
ZERO_HASH: Final = bytes(32)  # leaves the safe and finalized heads unspecified


class OpNodeRepair:
    """Repair one op-node and its execution client, using `blocks` fetched from the other groups."""

    def __init__(
        self, op_node: OpNodeClient, engine: EngineClient, execution: RpcClient, blocks: PayloadBackfill, log: Logger
    ) -> None:
        self._op_node = op_node
        self._engine = engine
        self._execution = execution
        self._blocks = blocks
        self._log = log

    async def close(self) -> None:
        """Close the connections to the other groups."""
        await self._blocks.close()

    async def backfill(self, below_number: int) -> None:
        """Reset the op-node to its engine's head and push every block that it lacks below `below_number`."""
        await self._op_node.reset()
        head = await self._head_number()
        self._log.warning("op-node stalled; backfilling blocks", block=head, below=below_number)
        while head is not None and head + 1 < below_number:
            last = min(below_number - 1, head + BACKFILL_BATCH_BLOCKS)
            for number in range(head + 1, last + 1):
                envelope = await self._blocks.fetch(number)
                if envelope is None or not await self._op_node.push_block(envelope):
                    return
            head = await self._wait_for_import(last)

    async def rewind(self, number: int, block_hash: bytes) -> bool:
        """Set the execution client's head to that block and reset the op-node; return whether the op-node followed."""
        head = await self._head_number()
        try:
            await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
            # op-geth builds on that block but keeps its head
            if to_int(await self._execution.call("eth_blockNumber")) > number:
                await self._execution.call("debug_setHead", quantity(number), timeout_s=STALL_S_MAX)
        except (EngineRejected, EngineNoResponse, RpcRejected, RpcNoResponse, WireError) as error:
            self._log.warning("failed to rewind execution client", error=str(error))
            return False
        if not await self._op_node.reset():
            return False
        for _ in range(int(STALL_S_MAX / POLL_S)):
            if head is None or head <= number:
                break  # the op-node reached the block and dropped what it had built; it may continue
            await asyncio.sleep(POLL_S)
            head = await self._head_number()
        return head is not None and head <= number

    async def _head_number(self) -> int | None:
        status = await self._op_node.status()
        return None if status is None else status.head_number

    async def _wait_for_import(self, last: int) -> int | None:
        """Wait until the op-node has imported block `last` and return its head number; None if it stalls first."""
        head, waited_s = await self._head_number(), 0.0
        while head is not None and head < last:
            if waited_s >= STALL_S_MAX:
                return None
            await asyncio.sleep(POLL_S)
            before, head = head, await self._head_number()
            waited_s = waited_s + POLL_S if head == before else 0.0
        return head
