"""Keeping both execution clients level with the block: one flashblock at a time each, in order, and again where needed.

The execution client judges what arrives; the builder is only told what is promised.
"""

from flashblocks.rollup_boost.block_state import BlockState, ExecutionCursor, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import (
    ApplyFlashblockAction,
    ApplyResultEvent,
    ApplyStatus,
    ClientConnectionEvent,
    EngineCallFinishedEvent,
    EngineTarget,
    HeadPolledEvent,
    IncrementCounterAction,
    ResumeBuilderAction,
)
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.rollup_boost.slow_flashblocks import record_heartbeat

UNHEALTHY_AFTER_FAILURES = 2  # one time-out on a busy machine is not an outage; a dead process shows by its lifeline


def apply_next(context: CoreContext, target: EngineTarget, block: BlockState) -> float | None:
    """Give a client the next flashblock it has not executed; when to look again, or None."""
    is_fallback, now = target is EngineTarget.FALLBACK_EL, context.now
    cursor = _cursor(block, target)
    if cursor.in_flight_digest or cursor.retries_exhausted or cursor.next_index >= len(block.entries):
        return None
    if cursor.next_index >= (len(block.entries) if is_fallback and not block.done else block.committed_count):
        return None
    if context.peer(target).connected is False or (not is_fallback and context.mode is ExecutionMode.DISABLED):
        return None
    entry = block.entries[cursor.next_index]
    if block.payload_requested and entry.stage is FlashblockStage.RECEIVED:
        return None  # too late to be part of the block: nobody needs the verdict
    if now < cursor.not_before_s:
        return cursor.not_before_s
    if cursor.next_index == 0 and _lacks_parent(context, target, block):
        return None
    if (
        not is_fallback
        and block.fallback_cursor.in_flight_digest
        and block.fallback_cursor.next_index <= cursor.next_index
    ):
        return None  # it will be told what the execution client finds
    cursor.in_flight_digest = entry.frame.digest
    context.actions.append(
        ApplyFlashblockAction(target, block.payload_id, entry.frame, b"" if is_fallback else entry.execution_result)
    )
    return None


def apply_remaining(context: CoreContext, target: EngineTarget, block: BlockState) -> float | None:
    """As `execute`, for a block that is over: who has begun with it gets the rest, and what came whole."""
    return apply_next(context, target, block) if _has_remaining(target, block) else None


def has_executed(context: CoreContext, target: EngineTarget, block: BlockState) -> bool | None:
    """Whether a client has all that is promised of a block; None where it will not get there from here.

    A builder that made the block itself may be one of others, who want it handed over.
    """
    cursor, last = _cursor(block, target), block.entries[-1]
    if target is EngineTarget.BUILDER and last.from_local_builder and not last.frame.single_flashblock:
        return None
    if cursor.next_index >= block.committed_count:
        return True
    in_progress = _has_remaining(target, block) and not cursor.failures and context.peer(target).connected is not False
    return False if in_progress else None


def _has_remaining(target: EngineTarget, block: BlockState) -> bool:
    cursor = _cursor(block, target)
    started = cursor.next_index > 0 or len(block.entries) == 1
    return started and cursor.next_index < block.committed_count and not (cursor.retries_exhausted or block.rewound)


def resume_builder(context: CoreContext, block: BlockState) -> None:
    """A builder that came back goes on with the block, once all of it is promised and the builder has executed it.

    Before that it would build other flashblocks in the place of those that are still on their way.
    """
    if not block.builder_reconnected or not block.sent_to_builder or block.payload_requested or block.distrust_reason:
        return
    in_sync = block.builder_cursor.next_index == block.committed_count == len(block.entries)
    if block.payload_id == context.blocks.current_id and in_sync:
        block.builder_reconnected = False
        context.actions.append(ResumeBuilderAction(block.payload_id))


def on_apply_result(context: CoreContext, event: ApplyResultEvent) -> None:
    """A client answered."""
    peer, block, now = context.peer(event.target), context.blocks.get(event.payload_id), context.now
    if block is None:
        return
    cursor = _cursor(block, event.target)
    cursor.in_flight_digest = b""
    if event.status is not ApplyStatus.UNREACHABLE:
        peer.on_call_result()
    if event.index >= len(block.entries) or block.entries[event.index].frame.digest != event.digest:
        return  # the ledger has put another flashblock there meanwhile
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
                peer.on_call_result(event.error or "does not know the block's parent")


def on_peer_event(
    context: CoreContext, event: EngineCallFinishedEvent | ClientConnectionEvent | HeadPolledEvent
) -> None:
    """What was learned about a client otherwise than by a flashblock."""
    peer = context.peer(event.target)
    match event:
        case ClientConnectionEvent(target, up):
            peer.on_connection(up)
            if up:
                _reset_cursors(context, target, from_start=True)
                for block in context.blocks:
                    if target is EngineTarget.BUILDER:
                        block.builder_reconnected, block.fallback_active = True, False
        case HeadPolledEvent():
            peer.on_poll_result(event.failure)
            if not event.failure and event.number:  # a chain that nobody has begun yet is not old
                peer.on_head_age(context.now - event.timestamp_s, context.config.max_unsafe_interval_s)
        case EngineCallFinishedEvent():
            peer.on_call_result(event.failure)
            if not event.failure:
                # A block or a head went through: a parent that was unknown may be known now.
                _reset_cursors(context, event.target, from_start=False)


def _on_valid(event: ApplyResultEvent, block: BlockState, cursor: ExecutionCursor) -> None:
    cursor.failures = 0
    if cursor.next_index == event.index:
        cursor.next_index += 1
    entry = block.entries[event.index]
    if event.target is EngineTarget.FALLBACK_EL:
        entry.execution_result = event.execution_result
        if entry.stage is FlashblockStage.RECEIVED:
            entry.stage = FlashblockStage.VALIDATED


def _on_invalid(context: CoreContext, event: ApplyResultEvent, block: BlockState, cursor: ExecutionCursor) -> None:
    if event.target is EngineTarget.FALLBACK_EL and block.entries[event.index].stage is FlashblockStage.RECEIVED:
        block.truncate_from(event.index)
        context.record_violation(block, "invalid", event.error)
        return
    # What a majority holds was found invalid here: this client is broken, and it must not look healthy.
    cursor.retries_exhausted = True
    context.peer(event.target).on_call_result(f"refuses a committed flashblock: {event.error}")
    context.actions.append(IncrementCounterAction("committed_flashblock_invalid", event.target.value, event.error))


def _reset_cursors(context: CoreContext, target: EngineTarget, *, from_start: bool) -> None:
    for block in context.blocks:
        cursor = _cursor(block, target)
        cursor.reset_backoff()
        if from_start:
            cursor.next_index = 0


def _lacks_parent(context: CoreContext, target: EngineTarget, block: BlockState) -> bool:
    """Whether the client is still to execute the last of the block before."""
    return any(
        before.is_committed_as(block.parent_hash) and _has_remaining(target, before) for before in context.blocks
    )


def _cursor(block: BlockState, target: EngineTarget) -> ExecutionCursor:
    return block.fallback_cursor if target is EngineTarget.FALLBACK_EL else block.builder_cursor
