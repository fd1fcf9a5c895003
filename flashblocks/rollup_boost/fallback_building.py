"""Fallback building: decide when the fallback EL builds flashblocks in place of the builder.

The builder may die, hang or produce an invalid flashblock in the middle of a block. The fallback EL has executed the
valid prefix and continues from it with transactions from its own pool. Its flashblocks are submitted, committed and
published like any others, so the stream has no gap and the payload is in memory when getPayload is called. The builder
takes over again as soon as it sends a flashblock.
"""

import math

from flashblocks.rollup_boost.actions import BuildFallbackFlashblockAction
from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import FallbackBuildResultEvent
from flashblocks.rollup_boost.slow_flashblocks import record_heartbeat

TAKEOVER_INTERVALS = 2.75
"""Flashblock intervals of silence after which the fallback EL continues the block: just before a failover.

A starved builder is silent for two, plus its lateness. Superseding its flashblock would delay its transactions.
"""
BUILDER_TIMEOUT_INTERVALS = 3  # flashblock intervals by which a connected builder without violations may be late
SILENCE_GRACE_S = 0.8
"""How much later such a builder is reported. One on a busy machine returns sooner, and so costs no leadership."""
BUILD_CUTOFF_S = (
    0.110  # no build starts closer than this to the block's timestamp; matches the builder's default offset
)
FAILURES_MAX = 3
RETRY_S = 0.1
LATENESS_S_MAX = 0.03
# The next fallback flashblock comes at least a quarter of an interval after the previous flashblock.
MIN_GAP_DIVISOR = 4


def request_if_due(context: CoreContext, block: BlockState) -> float | None:
    """Request the next flashblock from the fallback EL if it is due. Return the next wake-up time, or None."""
    at_s = next_build_time_s(context, block)
    if at_s is None or context.now < at_s:
        return at_s
    if block.out_of_order:
        context.record_violation(block, "missing_flashblock", f"index {len(block.entries)} was never received")
    if context.builder_silent_at_s is None and not _is_builder_unavailable(context, block):
        timeout_s = BUILDER_TIMEOUT_INTERVALS * context.config.flashblock_time_s
        # The silence may have begun near the end of the previous block, but no flashblock was due in an idle time.
        late_since_s = max(context.builder_last_seen_s + timeout_s, block.opened_s)
        context.builder_silent_at_s = late_since_s + SILENCE_GRACE_S
    block.fallback_requested_index = len(block.entries)
    context.actions.append(BuildFallbackFlashblockAction(block.payload_id, len(block.entries)))
    return None


def report_silent_builder(context: CoreContext) -> float | None:
    """Record a violation once a replaced builder has stayed silent. Return the next wake-up time, or None."""
    block = context.blocks.current_block
    if block is None or not context.leading:
        context.builder_silent_at_s = None
    elif context.builder_silent_at_s is not None and context.now >= context.builder_silent_at_s:
        context.builder_silent_at_s = None
        if not block.distrust_reason:
            context.record_violation(block, "silent", "no flashblock for this payload")
    return context.builder_silent_at_s


def next_build_time_s(context: CoreContext, block: BlockState) -> float | None:
    """Return when the fallback EL should build the block's next flashblock, or None if it should not."""
    if not _may_build(context, block) or not _is_fallback_in_sync(block):
        return None
    assert block.attributes is not None
    if block.fallback_in_progress:
        return context.now
    last_s = block.attributes.due_s - BUILD_CUTOFF_S
    interval_s = context.config.flashblock_time_s
    if block.is_single_flashblock:
        # The only flashblock is built at the end of the slot. If the builder is merely late, getPayload fetches the
        # fallback payload instead.
        if block.entries or not _is_builder_unavailable(context, block):
            return None
        at_s = last_s
    elif not _is_builder_unavailable(context, block):
        at_s = max(_takeover_time_s(context, block), block.heartbeat_deadline_s)
    elif not block.entries:
        at_s = block.opened_s
    else:
        # Keep the builder's cadence: a whole number of intervals before the last flashblock. Index 0 has no pool
        # transactions, so a late one does not postpone the next.
        since_s = block.last_flashblock_s if len(block.entries) > 1 else block.opened_s
        earliest_s = since_s + interval_s / MIN_GAP_DIVISOR
        at_s = last_s - math.floor((last_s - earliest_s) / interval_s) * interval_s
    at_s = max(at_s, block.fallback_not_before_s)
    in_time = at_s <= last_s and context.now <= last_s + LATENESS_S_MAX
    return at_s if in_time else None


def on_build_result(context: CoreContext, event: FallbackBuildResultEvent) -> None:
    """Append the flashblock that the fallback EL built, unless another one has arrived in the meantime."""
    block = context.blocks.get(event.payload_id)
    if block is None or block.fallback_requested_index != event.index:
        return
    block.fallback_requested_index = -1
    if event.in_progress:
        record_heartbeat(context, block, event.index, from_producer=True)
        block.fallback_in_progress = True
        return
    block.fallback_in_progress = False
    if event.frame is None or event.flashblock is None:
        block.fallback_failures += 1
        block.fallback_not_before_s = context.now + RETRY_S * block.fallback_failures
        context.count("stand_in_failures", "", event.error)
        return
    if (
        block.payload_requested
        or block.done
        or event.index != len(block.entries)
        or event.frame.parent_hash != block.parent_hash
    ):
        return
    block.append_from_fallback(event.frame, event.flashblock, context.now)
    block.fallback_failures = 0
    context.count("stand_in_flashblocks")


def _takeover_time_s(context: CoreContext, block: BlockState) -> float:
    """Return when the fallback EL replaces a builder whose silence may have begun in the previous block."""
    interval_s = context.config.flashblock_time_s
    if context.is_builder_external:  # it cannot continue a block to which the fallback EL has added transactions
        return block.last_flashblock_s + BUILDER_TIMEOUT_INTERVALS * interval_s
    silent_since_s = block.last_flashblock_s if block.entries else context.builder_last_seen_s
    return max(silent_since_s + TAKEOVER_INTERVALS * interval_s, block.opened_s + interval_s / MIN_GAP_DIVISOR)


def _may_build(context: CoreContext, block: BlockState) -> bool:
    if block.attributes is None or block.attributes.no_tx_pool or not block.fallback_payload_started:
        return False
    if (
        block.payload_requested
        or block.requires_transaction
        or block.uses_fallback_payload
        or block.fallback_requested_index >= 0
        or block.fallback_failures > FAILURES_MAX
    ):
        return False
    # Without commits, the builder may legitimately stream nothing and deliver only a complete payload.
    is_current = context.config.commit_required and block.payload_id == context.blocks.current_id
    return is_current and context.fallback_el.connected is not False and context.may_submit(block)


def _is_fallback_in_sync(block: BlockState) -> bool:
    """Return whether the fallback EL has executed all flashblocks of the block."""
    validated = not block.entries or block.entries[-1].stage is not FlashblockStage.RECEIVED
    return (
        validated
        and not block.fallback_cursor.in_flight_digest
        and block.fallback_cursor.next_index == len(block.entries)
    )


def _is_builder_unavailable(context: CoreContext, block: BlockState) -> bool:
    """Return whether no more flashblocks are expected from the builder for this block."""
    gone = context.builder.connected is False or not block.sent_to_builder
    return bool(block.distrust_reason) or gone or block.fallback_active
