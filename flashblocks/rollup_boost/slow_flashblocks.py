"""Deadlines for a flashblock that is delayed by a long-running transaction.

The client that builds or validates the flashblock sends heartbeats while it works. As long as they arrive, the fallback
EL does not replace the builder, getPayload waits for the flashblock, and the conductor is told why nothing is being
published.
"""

from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext

HEARTBEAT_GAP_S_MAX = 2.0
"""Longest gap between heartbeats.

They come every 200 ms, or later on a busy machine. A dead client is not waited for.
"""
SLOW_FLASHBLOCK_S_MAX = 60.0
"""Longest wait for one flashblock.

A worst-case transaction takes seconds even on a busy machine, so this limit only catches a client that is stuck but
still sends heartbeats.
"""
FIRST_POOL_FLASHBLOCK_WAIT_S_MAX = 0.3
"""How long getPayload waits for the first pool transactions in a block that started late.

Without this wait, the blocks that catch up after a delay would include no user transactions. On a busy machine the
next block's first flashblock would then be larger still, and be too late again.
"""
WORKING_BUILDER_WAIT_S_MAX = 1.0
"""The same wait after each flashblock of that block: its builder is alive, and may only be short of CPU time."""
SEAL_LEAD_S_MAX = 0.1  # a getPayload this near the timestamp is on schedule, and an earlier one is on demand


def record_heartbeat(context: CoreContext, block: BlockState | None, index: int, *, from_producer: bool) -> None:
    """Record that flashblock `index` is slow and that its producer or its validator is still working on it."""
    if block is None or block.done or context.now >= block.last_flashblock_s + SLOW_FLASHBLOCK_S_MAX:
        return
    block.slow_index = index
    if from_producer:
        block.heartbeat_deadline_s = context.now + HEARTBEAT_GAP_S_MAX
    context.must_resend_health = True


def is_slow_flashblock_pending(context: CoreContext, block: BlockState) -> bool:
    """Return whether this block is waiting for a slow flashblock."""
    until_s = slow_flashblock_deadline_s(context, block)
    return until_s is not None and context.now < until_s


def slow_flashblock_deadline_s(context: CoreContext, block: BlockState) -> float | None:
    """Return the current deadline for the block's slow flashblock, or None if there is none to wait for."""
    if not block.slow_index >= 0 or not context.may_submit(block):
        return None
    end_s = block.last_flashblock_s + SLOW_FLASHBLOCK_S_MAX
    if block.slow_index >= len(block.entries):
        producer = context.fallback_el if block.fallback_in_progress else context.builder
        return None if producer.connected is False else min(end_s, block.heartbeat_deadline_s)
    in_flight = block.entries[block.slow_index].stage is not FlashblockStage.COMMITTED
    return end_s if in_flight and context.fallback_el.connected is not False else None


def get_payload_deadline_s(context: CoreContext, block: BlockState) -> float | None:
    """Return the time until which getPayload must currently wait, or None if it can proceed."""
    until_s = slow_flashblock_deadline_s(context, block)
    if until_s is None and _awaits_early_flashblock(context, block):
        if block.entries and not context.is_builder_external:
            until_s = block.last_flashblock_s + WORKING_BUILDER_WAIT_S_MAX
        else:
            until_s = block.opened_s + FIRST_POOL_FLASHBLOCK_WAIT_S_MAX
    elif until_s is None and _awaits_validation(context, block):
        until_s = block.last_flashblock_s + WORKING_BUILDER_WAIT_S_MAX
    return until_s if until_s is not None and context.now < until_s else None


def _awaits_validation(context: CoreContext, block: BlockState) -> bool:
    """Return whether a block that is due has a validation in progress that began before getPayload.

    The fallback EL could not import the block any sooner. If it hangs, the seal would count as the leader's progress.
    """
    cursor = block.fallback_cursor
    if block.is_single_flashblock or not _is_due(context, block):
        return False
    if not cursor.in_flight_digest or cursor.next_index != block.closing_index:
        return False
    is_unvalidated = any(entry.stage is FlashblockStage.RECEIVED for entry in block.entries)
    return is_unvalidated and context.fallback_el.connected is not False and context.may_submit(block)


def _awaits_early_flashblock(context: CoreContext, block: BlockState) -> bool:
    """Return whether a block that is to be sealed still expects a flashblock.

    A block that is due expects the first one with pool transactions. One that is sealed on demand needs index 0.
    """
    attributes = block.attributes
    if attributes is None or attributes.no_tx_pool or block.is_single_flashblock:
        return False
    is_due = _is_due(context, block)
    if not is_due and not attributes.due_ms:
        return False
    index = 1 if is_due else 0
    expected = block.sent_to_builder and not block.distrust_reason and context.builder.connected is not False
    lacks = len(block.entries) <= index or block.entries[index].stage is not FlashblockStage.COMMITTED
    return expected and lacks and context.may_submit(block)


def _is_due(context: CoreContext, block: BlockState) -> bool:
    return block.attributes is not None and block.attributes.due_s <= context.now + SEAL_LEAD_S_MAX
