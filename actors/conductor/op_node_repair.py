"""Repairs of an op-node: leaving a discarded branch, and the backfill and rewind that upstream's binaries lack."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from flashblocks.actors.conductor.op_node_client import OpNodeClient, RewindOutcome
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.conductor.catch_up import rewind_candidates
from flashblocks.op_node.rewinds import RESEND_AFTER_S, TIMEOUT_S_MIN
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import WireError, quantity, to_bytes, to_int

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

    async def find_rewind_target(self, head: tuple[int, bytes], state: ReplicatedState) -> tuple[int, bytes] | None:
        """Return a committed ancestor of the op-node's `head`; None if the head is committed or nothing is certain."""
        number, block_hash = head
        if number <= state.head_number and state.hash_at(number) is None:  # older than the hashes that the state keeps
            committed = await self._blocks.fetch(number)
            if committed is None or committed.payload.block_hash == block_hash:
                return None
        try:
            if await self._execution_hash_at(number) != block_hash:
                return None  # the execution client is already moving to another chain
            for candidate in rewind_candidates(number, state):
                if await self._execution_hash_at(candidate[0]) == candidate[1]:
                    self._log.warning("op-node is on a discarded branch; rewinding", head=number, block=candidate[0])
                    return candidate
        except (RpcNoResponse, WireError) as error:
            self._log.info("failed to compare the op-node's chain with the committed chain", error=str(error))
        return None

    async def _execution_hash_at(self, number: int) -> bytes | None:
        try:
            block = await self._execution.call("eth_getBlockByNumber", quantity(number), False)
        except RpcRejected:  # it has pruned the block
            return None
        return to_bytes(block.get("hash"), 32, "hash") if isinstance(block, dict) else None

    async def rewind(self, number: int, block_hash: bytes) -> RewindOutcome:
        """Set the execution client's head to that block, and reset the op-node so that it follows."""
        loop = asyncio.get_running_loop()
        head = await self._head_number()
        sent_at = loop.time()
        was_sequencing = False
        try:
            await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
            # op-geth builds on that block but keeps its head
            if await self._execution_head_number() > number:
                await self._execution.call("debug_setHead", quantity(number), timeout_s=STALL_S_MAX)
        except (EngineRejected, EngineNoResponse, RpcRejected, RpcNoResponse, WireError) as error:
            if loop.time() - sent_at < TIMEOUT_S_MIN:
                self._log.warning("failed to rewind execution client", error=str(error))
                return RewindOutcome.REJECTED
            self._log.warning("waiting for execution client to finish a slow rewind", block=number, error=str(error))
            # A build on the old head would move the execution client forward again.
            was_sequencing = bool(await self._op_node.active()) and await self._op_node.stop()
            if not await self._wait_for_execution_rewind(number):
                return RewindOutcome.TIMED_OUT
        if not await self._op_node.reset():
            return RewindOutcome.REJECTED
        for _ in range(int(STALL_S_MAX / POLL_S)):
            if head is None or head <= number:
                break  # the op-node reached the block and dropped what it had built; it may continue
            await asyncio.sleep(POLL_S)
            head = await self._head_number()
        if head is None or head > number:
            return RewindOutcome.REJECTED
        if was_sequencing:
            await self._op_node.start(block_hash)  # a paused control loop would not; rejected if leadership has moved
        return RewindOutcome.DONE

    async def _execution_head_number(self) -> int:
        return to_int(await self._execution.call("eth_blockNumber"))

    async def _wait_for_execution_rewind(self, number: int) -> bool:
        """Return whether the execution client's head gets down to `number` within RESEND_AFTER_S."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RESEND_AFTER_S
        while loop.time() < deadline:
            with contextlib.suppress(RpcRejected, RpcNoResponse, WireError):  # it may be too busy to respond
                if await self._execution_head_number() <= number:
                    return True
            await asyncio.sleep(POLL_S)
        return False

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
