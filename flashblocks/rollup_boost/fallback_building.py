"""When the execution client makes the flashblocks, in the builder's place.

The builder may be dead, hang, or have been caught lying in the middle of a block.  The block then goes on from its last
good prefix: the execution client, which has executed all of it, makes one flashblock after another from its own pool.
They take the way of all flashblocks – offered, committed, streamed – so the stream has no hole, and what getPayload is
asked for at the end is in memory.  As soon as the builder gets a flashblock in, it has its place back.
"""

import math

from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import BuildFallbackFlashblockAction, FallbackBuildResultEvent
from flashblocks.rollup_boost.slow_flashblocks import record_heartbeat

BUILDER_TIMEOUT_INTERVALS = 3  # a builder that is connected and not accused of anything may be this late
BUILD_CUTOFF_S = (
    0.110  # nothing is begun later than this before the timestamp, as the builder's own default offset has it
)
FAILURES_MAX = 3
RETRY_S = 0.1
LATENESS_S_MAX = 0.03
MIN_GAP_DIVISOR = 4  # the first one after another's comes at least a quarter of the interval later


def request_if_due(context: CoreContext, block: BlockState) -> float | None:
    """Ask for the next flashblock if it is time; when to look again, or None."""
    at_s = next_build_time_s(context, block)
    if at_s is None or context.now < at_s:
        return at_s
    if block.out_of_order:
        context.record_violation(block, "missing_flashblock", f"index {len(block.entries)} never came")
    block.fallback_requested_index = len(block.entries)
    context.actions.append(BuildFallbackFlashblockAction(block.payload_id, len(block.entries)))
    return None


def next_build_time_s(context: CoreContext, block: BlockState) -> float | None:
    """When the execution client shall make the block's next flashblock as things stand; None: it shall not."""
    if not _may_build(context, block) or not _is_fallback_in_sync(block):
        return None
    assert block.attributes is not None
    if block.fallback_in_progress:
        return context.now
    last_s = block.attributes.time_s - BUILD_CUTOFF_S
    interval_s = context.config.flashblock_time_s
    if block.is_single_flashblock:
        # Its one flashblock comes at the end; where the builder is merely late, getPayload asks for another.
        if block.entries or not _is_builder_unavailable(context, block):
            return None
        at_s = last_s
    elif not _is_builder_unavailable(context, block):
        at_s = max(block.last_flashblock_s + BUILDER_TIMEOUT_INTERVALS * interval_s, block.heartbeat_deadline_s)
    elif not block.entries:
        at_s = block.opened_s
    else:
        # At the times at which a builder publishes: a whole number of intervals before the last one.
        earliest_s = block.last_flashblock_s + interval_s / MIN_GAP_DIVISOR
        at_s = last_s - math.floor((last_s - earliest_s) / interval_s) * interval_s
    at_s = max(at_s, block.fallback_not_before_s)
    in_time = at_s <= last_s and context.now <= last_s + LATENESS_S_MAX
    return at_s if in_time else None


def on_build_result(context: CoreContext, event: FallbackBuildResultEvent) -> None:
    """Take what the execution client made, unless somebody else's flashblock has come in between."""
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


def _may_build(context: CoreContext, block: BlockState) -> bool:
    if block.attributes is None or block.attributes.no_tx_pool or not block.fallback_payload_started:
        return False
    if (
        block.payload_requested
        or block.uses_fallback_payload
        or block.fallback_requested_index >= 0
        or block.fallback_failures > FAILURES_MAX
    ):
        return False
    # Without a ledger a builder may have nothing but a whole block to offer, at the end.
    is_current = context.config.commit_required and block.payload_id == context.blocks.current_id
    return is_current and context.fallback_el.connected is not False and context.may_submit(block)


def _is_fallback_in_sync(block: BlockState) -> bool:
    """Whether the execution client has executed all there is."""
    validated = not block.entries or block.entries[-1].stage is not FlashblockStage.RECEIVED
    return (
        validated
        and not block.fallback_cursor.in_flight_digest
        and block.fallback_cursor.next_index == len(block.entries)
    )


def _is_builder_unavailable(context: CoreContext, block: BlockState) -> bool:
    """Whether nothing is to be expected of the builder in this block."""
    gone = context.builder.connected is False or not block.sent_to_builder
    return bool(block.distrust_reason) or gone or block.fallback_active
