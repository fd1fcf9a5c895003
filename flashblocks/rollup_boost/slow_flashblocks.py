"""Waiting for a flashblock that takes longer, as one of its transactions does.

Who makes or judges it says so again and again while it works. So long the builder is not replaced, the payload that the
op-node asks for is not closed without it, and the conductor knows why nothing is published.
"""

from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.rollup_boost.context import CoreContext

HEARTBEAT_GAP_S_MAX = 2.0
"""Between two signs of work, which come every 200 ms, but not where many others compute. Who dies is not waited for."""
SLOW_FLASHBLOCK_S_MAX = 60.0
"""For one flashblock. What a transaction may do takes seconds, also where many others compute: this ends only what is
stuck and says that it works."""
FIRST_POOL_FLASHBLOCK_WAIT_S_MAX = 0.3
"""For the first flashblock with others' transactions of a block that is begun when it should be over, as those are that
make up for a late one: without it none of them would take anybody's transaction."""


def record_heartbeat(context: CoreContext, block: BlockState | None, index: int, *, from_producer: bool) -> None:
    """Somebody is at this flashblock and needs longer: its maker, or who judges it."""
    if block is None or block.done or context.now >= block.last_flashblock_s + SLOW_FLASHBLOCK_S_MAX:
        return
    block.slow_index = index
    if from_producer:
        block.heartbeat_deadline_s = context.now + HEARTBEAT_GAP_S_MAX
    context.must_resend_health = True


def is_slow_flashblock_pending(context: CoreContext, block: BlockState) -> bool:
    """Whether a flashblock that takes long is on its way into this block."""
    until_s = slow_flashblock_deadline_s(context, block)
    return until_s is not None and context.now < until_s


def slow_flashblock_deadline_s(context: CoreContext, block: BlockState) -> float | None:
    """When to give up waiting for such a flashblock as things stand; None: there is none."""
    if not block.slow_index >= 0 or not context.may_submit(block):
        return None
    end_s = block.last_flashblock_s + SLOW_FLASHBLOCK_S_MAX
    if block.slow_index >= len(block.entries):
        producer = context.fallback_el if block.fallback_in_progress else context.builder
        return None if producer.connected is False else min(end_s, block.heartbeat_deadline_s)
    in_flight = block.entries[block.slow_index].stage is not FlashblockStage.COMMITTED
    return end_s if in_flight and context.fallback_el.connected is not False else None


def get_payload_deadline_s(context: CoreContext, block: BlockState) -> float | None:
    """Until when the op-node's question for the payload has to wait as things stand; None: it has not."""
    until_s = slow_flashblock_deadline_s(context, block)
    if until_s is None and _awaits_first_pool_flashblock(context, block):
        until_s = block.opened_s + FIRST_POOL_FLASHBLOCK_WAIT_S_MAX
    return until_s if until_s is not None and context.now < until_s else None


def _awaits_first_pool_flashblock(context: CoreContext, block: BlockState) -> bool:
    """Whether a block that is begun too late has no flashblock of the builder's choice yet, and one may come."""
    attributes = block.attributes
    if (
        attributes is None
        or attributes.no_tx_pool
        or block.is_single_flashblock
        or attributes.timestamp > block.opened_s
    ):
        return False
    expected = block.sent_to_builder and not block.distrust_reason and context.builder.connected is not False
    lacks = len(block.entries) < 2 or block.entries[1].stage is not FlashblockStage.COMMITTED
    return expected and lacks and context.may_submit(block)
