"""Repairs of an op-node: leaving a discarded branch, and the backfill and rewind that upstream's binaries lack."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from flashblocks.actors.conductor.op_node_client import OpNodeClient, RewindOutcome
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.conductor.catch_up import rewind_targets
from flashblocks.conductor.events import OpNodeStatus
from flashblocks.conductor.external_build import from_payload
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.tracing.logs import Logger
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int, to_object

BACKFILL_BATCH_BLOCKS: Final = 256
STALL_S_MAX: Final = 15.0
"""How long to wait for the op-node's head to move once it has the blocks that it needs."""
TIMEOUT_S_MIN: Final = 0.5
"""An error that took this long may be a timeout, which rollup-boost reports as an error response."""
SLOW_REWIND_S_MAX: Final = 20.0
POLL_S: Final = 0.1
MOVE_ATTEMPTS_MAX: Final = 20
MOVE_RETRY_S: Final = 0.01  # times the attempt, so about two seconds in all
CALL_ERRORS: Final = (EngineRejected, EngineNoResponse, RpcRejected, RpcNoResponse, WireError)
ZERO_HASH: Final = bytes(32)  # leaves the safe and finalized heads unspecified

BlockReader = Callable[[int], Awaitable[Envelope | None]]
"""Returns the committed block with a number, if it is available."""


class OpNodeRepair:
    """Repair one op-node and its execution client, using `blocks` fetched from the other groups.

    Attributes:
        failure: Why the last backfill or rewind failed, or an empty string.
    """

    def __init__(
        self, op_node: OpNodeClient, engine: EngineClient, execution: RpcClient, blocks: PayloadBackfill, log: Logger
    ) -> None:
        self.failure = ""
        self._op_node = op_node
        self._engine = engine
        self._execution = execution
        self._blocks = blocks
        self._log = log
        self._reset_from_hash = b""

    async def close(self) -> None:
        """Close the connections to the other groups."""
        await self._blocks.close()

    async def backfill(self, below_number: int, read_block: BlockReader) -> None:
        """Push every block that the op-node lacks below `below_number`, as far as the other groups have them."""
        self.failure = ""
        status = await self._op_node.status()
        head = None if status is None else status.head_number
        if status is not None and status.is_upstream and await self._insert_large(status, below_number, read_block):
            return
        if status is not None and await self._needs_reset(status) and await self._op_node.reset(status.head_hash):
            self._reset_from_hash = status.head_hash
            head = await self._head_number()
        self._log.warning("op-node stalled; backfilling blocks", block=head, below=below_number)
        if head is not None and self._op_node.is_upstream and (known := await read_block(head)) is not None:
            # Upstream's op-node retries a failed import only when it gets a block that is not in its queue.
            await self._op_node.push_block(known)
        while head is not None and head + 1 < below_number:
            last = min(below_number - 1, head + BACKFILL_BATCH_BLOCKS)
            for number in range(head + 1, last + 1):
                envelope = await self._blocks.fetch(number)
                if envelope is None:
                    self.failure = (
                        f"no client in --peer-execution-urls has block {number}; add one that has it, or rewind the "
                        f"chain to block {number - 1} if every node has lost it"
                    )
                    return
                if not await self._op_node.push_block(envelope):
                    self.failure = f"it refuses block {number}"
                    return
            head = await self._wait_for_import(last)

    async def _insert_large(self, status: OpNodeStatus, below_number: int, read_block: BlockReader) -> bool:
        """Return whether the op-node's next block is too large for a push. If so, give it to the engine instead.

        The op-node finds the block there after a reset. That is slow, so the engine gets the later blocks too.
        """
        first = status.head_number + 1
        read = partial(self._read_committed, below_number, read_block)
        if (block := await read(first)) is None or not self._op_node.is_too_large(block):
            return False
        if block.payload.parent_hash != status.head_hash:
            return False
        self._log.warning("the block is too large to be posted to op-node; inserting it into the engine", block=first)
        try:
            while block is not None and (number := block.payload.block_number) < first + BACKFILL_BATCH_BLOCKS:
                if await self.execution_hash_at(number) != block.payload.block_hash:
                    await self._switch_to(block)
                    self._reset_from_hash = b""
                block = await read(number + 1)
        except CALL_ERRORS as error:
            self.failure = (
                f"block {first} is too large for op-node's RPC, and its engine failed too ({error}); give the "
                "execution client peers, or use this project's rollup-boost"
            )
            return True
        await self._reset_once(status.head_hash)
        return True

    async def _reset_once(self, head_hash: bytes) -> None:
        if head_hash != self._reset_from_hash and await self._op_node.reset(head_hash):
            self._reset_from_hash = head_hash

    async def _read_committed(self, below_number: int, read_block: BlockReader, number: int) -> Envelope | None:
        return await (self._blocks.fetch(number) if number < below_number else read_block(number))

    async def _needs_reset(self, status: OpNodeStatus) -> bool:
        """Return whether the op-node must reread its engine's head.

        Upstream's op-node does not ask its peers for blocks while a reset is pending, which lasts until the next L1
        block. It is therefore reset only if its engine has lost blocks, and only once.
        """
        if not status.is_upstream:
            return True
        with contextlib.suppress(*CALL_ERRORS):
            if await self._execution_head_number() < status.head_number:
                return status.head_hash != self._reset_from_hash
        return False

    async def find_rewind_target(self, head: tuple[int, bytes], state: ReplicatedState) -> tuple[int, bytes] | None:
        """Return a committed ancestor of the op-node's `head`; None if the head is committed or nothing is certain."""
        number, block_hash = head
        if number <= state.head_number and state.hash_at(number) is None:  # older than the hashes that the state keeps
            committed = await self._blocks.fetch(number)
            if committed is None or committed.payload.block_hash == block_hash:
                return None
        try:
            if await self.execution_hash_at(number) != block_hash:
                if self._op_node.is_upstream:  # it does not notice that its client has moved
                    await self._reset_once(block_hash)
                return None  # the execution client is already moving to another chain
            for target in rewind_targets(number, state):
                if await self.execution_hash_at(target[0]) == target[1]:
                    self._log.warning("op-node is on a discarded branch; rewinding", head=number, block=target[0])
                    return target
        except (RpcNoResponse, WireError) as error:
            self._log.info("failed to compare the op-node's chain with the committed chain", error=str(error))
        return None

    async def align(self, number: int, block_hash: bytes) -> bool:
        """Move the execution client to the op-node's head if it has left that block. Return whether it has the block.

        op-geth deletes blocks in a rewind. The op-node is then reset, so that it derives or receives them again.
        """
        try:
            for attempt in range(MOVE_ATTEMPTS_MAX):  # see `_move_head`
                if await self.execution_hash_at(number) == block_hash:
                    self._reset_from_hash = b""
                    return True
                status = await self._op_node.status()
                if status is None or status.head_hash != block_hash:
                    return False
                if not attempt:
                    self._log.warning("execution client has left op-node's head; moving it back", block=number)
                await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
                await asyncio.sleep(MOVE_RETRY_S * attempt)
        except CALL_ERRORS as error:
            self._log.info("failed to find op-node's head in the execution client", block=number, error=str(error))
            if isinstance(error, EngineRejected) and error.syncing:
                await self._reset_once(block_hash)
        return False

    async def ancestor_hash(self, head: tuple[int, bytes] | None, number: int) -> bytes | None:
        """Return the hash of block `number` on the branch of `head`, or None if the execution client cannot tell.

        The client's canonical chain may be another branch. Without a `head`, that chain decides.
        """
        with contextlib.suppress(*CALL_ERRORS):
            while head is None or head[0] > number:
                canonical = await self.execution_hash_at(number)
                if head is None or await self.execution_hash_at(head[0]) == head[1]:
                    return canonical
                block = to_object(await self._execution.call("eth_getBlockByHash", data(head[1]), False), "block")
                head = head[0] - 1, to_bytes(block.get("parentHash"), 32, "parentHash")
            return head[1]
        return None

    async def execution_hash_at(self, number: int) -> bytes | None:
        """Return the hash of the execution client's block, or None. Raises RpcNoResponse or WireError."""
        return await block_hash_at(self._execution, number)

    async def rewind(self, number: int, block_hash: bytes, read_block: BlockReader) -> RewindOutcome:
        """Set the execution client's head to that block, and reset the op-node so that it follows."""
        loop = asyncio.get_running_loop()
        status = await self._op_node.status()
        if status is None:
            return RewindOutcome.TIMED_OUT
        sent_at = loop.time()
        was_sequencing = False
        self.failure = ""
        try:
            if status.head_hash == block_hash and await self._execution_head_number() > number:
                return RewindOutcome.DONE  # it has left the later blocks by itself, after an L1 reorg
            await self._lower_execution_head(number, block_hash, read_block)
        except CALL_ERRORS as error:
            self.failure = f"its execution client did not go back to block {number}: {error}"
            if loop.time() - sent_at < TIMEOUT_S_MIN:
                self._log.warning("failed to rewind execution client", error=str(error))
                return RewindOutcome.REJECTED
            self._log.warning("waiting for execution client to finish a slow rewind", block=number, error=str(error))
            # A build on the old head would move the execution client forward again.
            was_sequencing = bool(await self._op_node.active()) and await self._op_node.stop()
            if not await self._wait_for_execution_rewind(block_hash):
                return RewindOutcome.TIMED_OUT
        is_discarded = status.head_number >= number and status.head_hash != block_hash
        if not await self._op_node.reset(status.head_hash if is_discarded else None):
            return RewindOutcome.REJECTED
        if is_discarded and not await self._wait_for_reset(status, number, block_hash, read_block):
            return RewindOutcome.TIMED_OUT
        self.failure = ""
        if was_sequencing:
            await self._op_node.start(block_hash)  # a paused control loop would not; rejected if leadership has moved
        return RewindOutcome.DONE

    async def _lower_execution_head(self, number: int, block_hash: bytes, read_block: BlockReader) -> None:
        """Make an ancestor of the execution client's head its head. Raises one of `CALL_ERRORS` if that fails."""
        await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
        if await self.execution_hash_at(number) != block_hash:  # it is on another branch, such as the target's sibling
            await self._move_head(number, block_hash)
        if await self._is_head(block_hash):  # op-geth and op-reth keep their head if the target is its ancestor
            return
        # Both clients do move to a block on another branch, so the target is made such a block.
        block = await read_block(number)
        is_genesis = block is not None and block.payload.block_hash == block_hash and not block.payload.transactions
        try:
            sibling = await self._build_sibling(number, block_hash, block)
        except CALL_ERRORS:
            if await self._delete_blocks_after(number, block_hash):
                return
            if not is_genesis:
                raise
            await self._switch_to(await self._first_new_block(number + 1, read_block))
            return
        await self._switch_to(sibling)
        await self._move_head(number, block_hash)
        await self._lower_safe_head(number, block_hash)

    async def _build_sibling(self, number: int, block_hash: bytes, block: Envelope | None) -> Envelope:
        """Return another block with the same parent. Raises one of `CALL_ERRORS`, as without that parent's state."""
        if block is None or block.payload.block_hash != block_hash:
            raise WireError(f"block {number} cannot be read; add debug to the client's --http.api")
        if not block.payload.transactions:  # only the genesis block lacks L1 attributes
            raise WireError("the genesis block has no sibling")
        attributes = sibling_attributes(block)
        parent = ForkchoiceState(block.payload.parent_hash, ZERO_HASH, ZERO_HASH)
        payload_id = await self._engine.start_build(parent, attributes)
        return await self._engine.get_payload(payload_id, version=self._op_node.payload_version(attributes.timestamp))

    async def _delete_blocks_after(self, number: int, block_hash: bytes) -> bool:
        """Call `debug_setHead`, and return whether that made the block the head. op-reth accepts it and does nothing.

        This is the last resort. If a forkchoice update of the op-node coincides with it, op-geth makes a deleted block
        its head. Its next reorg then fails without releasing a lock, and it hangs until it is restarted.
        """
        with contextlib.suppress(RpcRejected):  # the client may lack the debug API
            await self._execution.call("debug_setHead", quantity(number), timeout_s=STALL_S_MAX)
        return await self._is_head(block_hash)

    async def _lower_safe_head(self, number: int, block_hash: bytes) -> None:
        """Make the head the safe block if a later one has that label, which op-geth keeps in a reorg.

        An op-node that finds the safe block above the head in its reset marks the head as finalized.
        """
        with contextlib.suppress(RpcRejected):  # no block has the label
            safe = await self._execution.call("eth_getBlockByNumber", "safe", False)
            if isinstance(safe, dict) and to_int(safe.get("number")) > number:
                await self._engine.set_head(ForkchoiceState(block_hash, block_hash, ZERO_HASH))

    async def _first_new_block(self, first: int, read_block: BlockReader) -> Envelope:
        """Return the oldest committed block, from `first` on, that is not on the execution client's chain."""
        for number in range(first, first + BACKFILL_BATCH_BLOCKS):
            if (block := await read_block(number)) is None:
                break
            if block.payload.block_hash != await self.execution_hash_at(number):
                return block
        raise WireError("the client cannot go back to the genesis block, so it waits for a block of the new chain")

    async def _switch_to(self, block: Envelope) -> None:
        await self._engine.new_payload(block)
        await self._move_head(block.payload.block_number, block.payload.block_hash)

    async def _move_head(self, number: int, block_hash: bytes) -> None:
        """Move the client to the branch of a block. Raises one of `CALL_ERRORS` if that fails.

        op-reth takes a block for canonical until it has removed it from its disk. Meanwhile it responds with VALID, and
        does not move. The block becomes the head, unless the op-node names a descendant at the same time. No further
        update would change that.
        """
        for attempt in range(MOVE_ATTEMPTS_MAX):
            await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
            if await self.execution_hash_at(number) == block_hash:
                return
            await asyncio.sleep(MOVE_RETRY_S * (attempt + 1))
        raise WireError(f"it accepts {data(block_hash)} as its head, but does not move")

    async def _is_head(self, block_hash: bytes) -> bool:
        return await block_hash_at(self._execution, "latest") == block_hash

    async def _wait_for_reset(
        self, before: OpNodeStatus, number: int, block_hash: bytes, read_block: BlockReader
    ) -> bool:
        """Return whether the op-node leaves the discarded blocks. It begins its reset at the next L1 block."""
        waited_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            status = await self._op_node.status()
            if self._op_node.is_resetting:
                continue  # which takes minutes on a long chain, unless the op-node skips its sync start check
            waited_s += POLL_S
            if status is None or waited_s > STALL_S_MAX:
                return False
            if status.head_hash != before.head_hash:
                return True
            with contextlib.suppress(*CALL_ERRORS):  # a forkchoice update of the op-node may have undone the rewind
                if await self._is_head(block_hash):
                    continue
                if status.safe_number > number:  # it may have derived a discarded block again
                    return False
                await self._lower_execution_head(number, block_hash, read_block)

    async def _execution_head_number(self) -> int:
        return to_int(await self._execution.call("eth_blockNumber"))

    async def _wait_for_execution_rewind(self, block_hash: bytes) -> bool:
        """Return whether that block becomes the execution client's head within SLOW_REWIND_S_MAX."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SLOW_REWIND_S_MAX
        while loop.time() < deadline:
            with contextlib.suppress(RpcRejected, RpcNoResponse, WireError):  # it may be too busy to respond
                if await self._is_head(block_hash):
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


async def block_hash_at(client: RpcClient, block: int | str) -> bytes | None:
    """Return the hash of a client's block with this number or tag, or None. Raises RpcNoResponse or WireError."""
    try:
        found = await client.call("eth_getBlockByNumber", quantity(block) if isinstance(block, int) else block, False)
    except RpcRejected:  # it has pruned the block
        return None
    return to_bytes(found.get("hash"), 32, "hash") if isinstance(found, dict) else None


def sibling_attributes(envelope: Envelope) -> PayloadAttributes:
    """Return the attributes of another valid block with the same parent: its L1 attributes, and an idle deposit.

    Raises:
        WireError: If the block is from before Holocene.
    """
    # Imported lazily, because it loads the execution code.
    from flashblocks.op_node.deposits import UserDeposit, encode_deposit

    block = from_payload(envelope)
    attributes = attributes_from_flashblock(Flashblock(block.payload_id, 0, block.base, block.diff, block.metadata))
    marker = encode_deposit(block.diff.block_hash, UserDeposit(sender=bytes(20), to=bytes(20)))
    return replace(attributes, transactions=(*block.diff.transactions[:1], marker), no_tx_pool=True, era=0)
