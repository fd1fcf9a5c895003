"""Keep both execution clients in sync with a block by applying its flashblocks in order, one at a time, with retries.

The fallback EL executes every received flashblock to validate it. The builder receives only committed flashblocks.

An empty flashblock changes nothing but the next index, so a follower defers it. It goes along with the next flashblock
that has transactions, or when the group takes over the block. If the block ends first, it is never sent.
"""

from collections.abc import Sequence

from flashblocks.rollup_boost import external_builder
from flashblocks.rollup_boost.actions import ApplyFlashblockAction, IncrementCounterAction, ResumeBuilderAction
from flashblocks.rollup_boost.block_state import BlockState, ExecutionCursor, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    ClientConnectionEvent,
    EngineCallFinishedEvent,
    EngineTarget,
    HeadPolledEvent,
)
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.rollup_boost.slow_flashblocks import record_heartbeat

# One timeout on a busy machine is not an outage, and the lifeline connection detects a dead process.
UNHEALTHY_AFTER_FAILURES = 2


def apply_next(
    context: CoreContext, target: EngineTarget, block: BlockState, parents: Sequence[BlockState]
) -> float | None:
    """Send a client the next flashblock that it has not executed. Return the next wake-up time, or None.

    `parents` are the unsettled blocks that end in this block's parent hash.
    """
    is_fallback = target is EngineTarget.FALLBACK_EL
    now = context.now
    cursor = _cursor(block, target)
    if cursor.in_flight_digest or cursor.retries_exhausted or cursor.next_index >= len(block.entries):
        return None
    if not context.leading and block.attributes is None and block.are_empty(cursor.next_index, len(block.entries)):
        return None
    if cursor.next_index >= (len(block.entries) if is_fallback and not block.done else block.committed_count):
        return None
    if context.peer(target).connected is False or (not is_fallback and context.mode is ExecutionMode.DISABLED):
        return None
    index = cursor.next_index
    # Deferred flashblocks that do not fit into a request are omitted, and cause a gap. So a retry sends only one.
    while block.are_empty(index, index + 1) and index + 1 < block.committed_count and not cursor.failures:
        index += 1
    entry = block.entries[index]
    if block.payload_requested and entry.stage is FlashblockStage.RECEIVED:
        return None  # too late to be included in the block, so validation is pointless
    if now < cursor.not_before_s:
        return cursor.not_before_s
    if cursor.next_index == 0 and any(_has_remaining(target, one) for one in parents if one.is_fully_committed):
        return None  # the client has yet to execute the rest of the parent
    if (
        not is_fallback
        and block.fallback_cursor.in_flight_digest
        and block.fallback_cursor.next_index <= index
        and not block.are_empty(index, index + 1)
    ):
        return None  # wait for the fallback EL's execution result, which is sent along
    cursor.in_flight_digest = entry.frame.digest
    execution_result = b"" if is_fallback else entry.execution_result
    deferred_bodies = tuple(each.frame.body for each in block.entries[cursor.next_index : index])
    context.actions.append(
        ApplyFlashblockAction(target, block.payload_id, entry.frame, execution_result, deferred_bodies)
    )
    return None


def apply_remaining(
    context: CoreContext, target: EngineTarget, block: BlockState, parents: Sequence[BlockState]
) -> float | None:
    """Like `apply_next` for a finished block, if the client has started it or it is a single flashblock."""
    cursor = _cursor(block, target)
    if block.are_empty(cursor.next_index, block.committed_count):
        cursor.next_index = block.committed_count
    return apply_next(context, target, block, parents) if _has_remaining(target, block) else None


def has_executed(context: CoreContext, target: EngineTarget, block: BlockState) -> bool | None:
    """Return whether a client has executed a block's committed flashblocks, or None if it is not going to.

    The result is also None for a builder that built the block itself: it may be a third-party builder, which expects
    engine_newPayload.
    """
    cursor = _cursor(block, target)
    last = block.entries[-1]
    if target is EngineTarget.BUILDER and last.from_local_builder and not last.frame.single_flashblock:
        return None
    if cursor.next_index >= block.committed_count or block.are_empty(cursor.next_index, block.committed_count):
        return True
    in_progress = _has_remaining(target, block) and not cursor.failures and context.peer(target).connected is not False
    return False if in_progress else None


def _has_remaining(target: EngineTarget, block: BlockState) -> bool:
    cursor = _cursor(block, target)
    started = cursor.next_index > 0 or len(block.entries) == 1
    return started and cursor.next_index < block.committed_count and not (cursor.retries_exhausted or block.rewound)


def resume_builder(context: CoreContext, block: BlockState) -> None:
    """Let the builder resume the block once all flashblocks are committed and it has executed them.

    If it resumed earlier, it would build flashblocks that conflict with those still in flight.
    """
    if not block.builder_awaits_update or not block.sent_to_builder or block.payload_requested or block.distrust_reason:
        return
    in_sync = block.builder_cursor.next_index == block.committed_count == len(block.entries)
    if block.payload_id == context.blocks.current_id and in_sync:
        block.builder_awaits_update = False
        attributes = external_builder.resume(block) if context.is_builder_external else None
        context.actions.append(ResumeBuilderAction(block.payload_id, attributes))


def on_apply_result(context: CoreContext, event: ApplyResultEvent) -> None:
    """Handle a client's response to an `ApplyFlashblockAction`."""
    peer = context.peer(event.target)
    block = context.blocks.get(event.payload_id)
    now = context.now
    if block is None:
        return
    cursor = _cursor(block, event.target)
    cursor.in_flight_digest = b""
    if event.status is not ApplyStatus.UNREACHABLE:
        peer.on_call_result()
    if event.index >= len(block.entries) or block.entries[event.index].frame.digest != event.digest:
        return  # a commit has replaced this flashblock in the meantime
    match event.status:
        case ApplyStatus.WORKING:
            if (
                event.target is EngineTarget.FALLBACK_EL
                and block.entries[event.index].stage is FlashblockStage.RECEIVED
            ):
                record_heartbeat(context, block, event.index, from_producer=False)
        case ApplyStatus.VALID | ApplyStatus.DUPLICATE:
            _on_valid(event, block, cursor)
        case ApplyStatus.INVALID:
            _on_invalid(context, event, block, cursor)
        case ApplyStatus.GAP:
            cursor.next_index = min(event.expected_index, event.index)
            cursor.schedule_retry(now, immediately=event.expected_index < event.index)
        case ApplyStatus.UNKNOWN_PARENT | ApplyStatus.UNREACHABLE:
            cursor.schedule_retry(now)
            unreachable = event.status is ApplyStatus.UNREACHABLE and cursor.failures >= UNHEALTHY_AFTER_FAILURES
            if unreachable or cursor.retries_exhausted:
                peer.on_call_result(event.error or "parent block is unknown")


def on_peer_event(
    context: CoreContext, event: EngineCallFinishedEvent | ClientConnectionEvent | HeadPolledEvent
) -> None:
    """Update a client's health and cursors after a connection change, a head poll or an Engine API call."""
    peer = context.peer(event.target)
    match event:
        case ClientConnectionEvent(target, up):
            peer.on_connection(up)
            if up and target is EngineTarget.BUILDER:
                context.is_builder_external = event.is_external
            if up:
                _reset_cursors(context, target, from_start=True)
                for block in context.blocks:
                    if target is EngineTarget.BUILDER:
                        block.builder_awaits_update = True
                        block.fallback_active = False
        case HeadPolledEvent():
            peer.on_poll_result(event.failure)
            if not event.failure and event.number:  # a chain that is still at genesis is not stale
                peer.on_head_age(context.now - event.timestamp_s, context.config.max_unsafe_interval_s)
                committed = [each.number or 0 for each in context.blocks if each.committed_count and not each.rewound]
                if committed and event.number >= max(committed) - 1:  # the newest block may be open
                    peer.at_chain_head_s = context.now
        case EngineCallFinishedEvent():
            peer.on_call_result(event.failure)
            if not event.failure:
                # A newPayload or forkchoice update succeeded, so a previously unknown parent may now be known.
                _reset_cursors(context, event.target, from_start=False)


def _on_valid(event: ApplyResultEvent, block: BlockState, cursor: ExecutionCursor) -> None:
    cursor.failures = 0
    if cursor.next_index == event.index or block.are_empty(cursor.next_index, event.index):
        cursor.next_index = event.index + 1
    entry = block.entries[event.index]
    if event.target is EngineTarget.FALLBACK_EL:
        entry.execution_result = event.execution_result
        if entry.stage is FlashblockStage.RECEIVED:
            entry.stage = FlashblockStage.VALIDATED


def _on_invalid(context: CoreContext, event: ApplyResultEvent, block: BlockState, cursor: ExecutionCursor) -> None:
    if event.target is EngineTarget.FALLBACK_EL and block.entries[event.index].stage is FlashblockStage.RECEIVED:
        block.truncate_from(event.index)
        if event.index - 1 == block.superseded_index >= 0:  # it may have been built on the superseded one
            block.superseded_index = event.index
            context.count("flashblocks_late", "superseded", event.error)
        else:
            context.record_violation(block, "invalid", event.error)
        return
    # The client rejects a flashblock that a quorum committed. It is broken and must not be reported as healthy.
    cursor.retries_exhausted = True
    context.peer(event.target).on_call_result(f"rejected a committed flashblock: {event.error}")
    context.actions.append(IncrementCounterAction("committed_flashblock_invalid", event.target.value, event.error))


def _reset_cursors(context: CoreContext, target: EngineTarget, *, from_start: bool) -> None:
    for block in context.blocks if from_start else context.blocks.unsettled():
        cursor = _cursor(block, target)
        cursor.reset_backoff()
        if from_start:
            cursor.next_index = 0


def _cursor(block: BlockState, target: EngineTarget) -> ExecutionCursor:
    return block.fallback_cursor if target is EngineTarget.FALLBACK_EL else block.builder_cursor
