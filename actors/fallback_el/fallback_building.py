"""Fallback building: the fallback EL builds flashblocks from its own pool, on top of those it has followed."""

import asyncio
from collections.abc import Callable

from flashblocks.actors.execution.engine_api.payload_source import UnexpectedIndex
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.flashblock_builder import BuiltFlashblock, FlashblockBuilder
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.wire.flashblock import Flashblock

EXECUTION_S_MAX = 0.060


async def build_fallback_flashblock(
    live: LiveChain, payload_id: bytes, index: int, base_flashblock: Callable[[], BuiltFlashblock | FlashblockBuilder]
) -> Flashblock:
    """Build flashblock `index` of a payload, add it to the executor and return it.

    Filling takes at most EXECUTION_S_MAX, unless it waits for a CPU. Index 1 may run a long-running transaction first.

    Args:
        base_flashblock: Returns index 0, either built or as a builder to fill. Its exceptions propagate.

    Raises:
        UnexpectedIndex: If `index` is not the payload's next index.
    """
    async with live.apply_lock:
        followed = live.executor.followed_block(payload_id)
        expected = 0 if followed is None else followed.last_index + 1
        if index != expected:
            raise UnexpectedIndex(f"cannot build flashblock {index}: the next index is {expected}")
        if followed is None:
            opened = base_flashblock()
            built = opened if isinstance(opened, BuiltFlashblock) else await _fill_and_seal(opened)
        else:
            builder = create_flashblock_builder(live, payload_id, index, followed.copy_open_block())
            if index == 1:  # early enough in the block to afford a delay
                await run_long_running(builder)
            built = await _fill_and_seal(builder)
        live.executor.adopt(
            payload_id, built.flashblock, built.assembled, built.working, transactions=built.transactions
        )
        return built.flashblock


def create_flashblock_builder(
    live: LiveChain,
    payload_id: bytes,
    index: int,
    block: OpenBlock,
    forced: tuple[Transaction, ...] = (),
    *,
    block_bytes_max: int | None = None,
) -> FlashblockBuilder:
    """Create a builder that fills from the client's pool, with the block's full gas limit as its budget.

    `forced` are transactions already in `block` that also belong to this flashblock (see `FlashblockBuilder`).
    """
    limits = live.miner.restrict(BlockLimits(gas_limit=block.gas_limit, uncompressed_bytes_per_block=block_bytes_max))
    full_budget = flashblock_budget(limits, 1, 1)
    return FlashblockBuilder(
        payload_id,
        index,
        block,
        live.pool,
        live.bundles,
        full_budget,
        live.platform.monotonic,
        live.prefetcher,
        forced,
        live.crash_guard,
        live.platform.cpu_time,
    )


async def run_long_running(builder: FlashblockBuilder) -> None:
    """Execute one long-running transaction in a thread, if there is one."""
    while (long_running := builder.next_long_running()) is not None:
        await asyncio.to_thread(builder.run_long_running, long_running)
        builder.report_to_pool()


async def _fill_and_seal(builder: FlashblockBuilder) -> BuiltFlashblock:
    builder.refresh_transactions()
    for _ in builder.fill_for(EXECUTION_S_MAX):
        await asyncio.sleep(0)
    return builder.assemble()
