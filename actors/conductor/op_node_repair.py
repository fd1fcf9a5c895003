"""What upstream's op-nodes and execution clients do not do by themselves: fetch what they lost, and go back."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.execution_peers import PayloadBackfill
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import WireError, quantity, to_int

BACKFILL_BATCH_BLOCKS: Final = 256
STALL_S_MAX: Final = 15.0
"""So long an op-node may stay where it is, once it has what it needs to move."""
POLL_S: Final = 0.1
ZERO_HASH: Final = bytes(32)  # says nothing about safe and finalized


class OpNodeRepair:
    """Of one op-node and its execution client, with the `blocks` that the other groups have."""

    def __init__(
        self, op_node: OpNodeClient, engine: EngineClient, execution: RpcClient, blocks: PayloadBackfill, log: Any
    ) -> None:
        self._op_node, self._engine, self._execution, self._blocks, self._log = op_node, engine, execution, blocks, log

    async def close(self) -> None:
        """Close the connections to the others."""
        await self._blocks.close()

    async def backfill(self, below_number: int) -> None:
        """Have the op-node look at its engine again, and hand it every block that it lacks below this one."""
        await self._op_node.reset()
        head = await self._head_number()
        self._log.warning("the op-node stands still and is filled up", block=head, below=below_number)
        while head is not None and head + 1 < below_number:
            last = min(below_number - 1, head + BACKFILL_BATCH_BLOCKS)
            for number in range(head + 1, last + 1):
                envelope = await self._blocks.fetch(number)
                if envelope is None or not await self._op_node.push_block(envelope):
                    return
            head = await self._wait_for_import(last)

    async def rewind(self, number: int, block_hash: bytes) -> bool:
        """Make that block the head of the execution client, and have the op-node look there; whether it is there."""
        head = await self._head_number()
        try:
            await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
            if to_int(await self._execution.call("eth_blockNumber")) > number:  # op-geth goes on from there, no more
                await self._execution.call("debug_setHead", quantity(number), timeout_s=STALL_S_MAX)
        except (EngineRejected, EngineNoResponse, RpcRejected, RpcNoResponse, WireError) as error:
            self._log.warning("the engine did not go back", error=str(error))
            return False
        if not await self._op_node.reset():
            return False
        for _ in range(int(STALL_S_MAX / POLL_S)):
            if head is None or head <= number:
                break  # it was there, and may go on: it has dropped what it built
            await asyncio.sleep(POLL_S)
            head = await self._head_number()
        return head is not None and head <= number

    async def _head_number(self) -> int | None:
        status = await self._op_node.status()
        return None if status is None else status.head_number

    async def _wait_for_import(self, last: int) -> int | None:
        """The op-node's head once it has that block; None where it stands below it."""
        head, waited_s = await self._head_number(), 0.0
        while head is not None and head < last:
            if waited_s >= STALL_S_MAX:
                return None
            await asyncio.sleep(POLL_S)
            before, head = head, await self._head_number()
            waited_s = waited_s + POLL_S if head == before else 0.0
        return head
