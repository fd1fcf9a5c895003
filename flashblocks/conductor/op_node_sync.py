"""Keep the local op-node in sync with the committed head, across a gap of any size, one request at a time."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.actions import (
    AdoptBlocksAction,
    BackfillOpNodeAction,
    PushBlockAction,
    QueryOpNodeAction,
    RewindOpNodeAction,
)
from flashblocks.conductor.catch_up import CATCH_UP_BATCH_BLOCKS, AheadOfLog, InSync, PushBlocks, plan_catch_up
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import (
    AdoptBlocksResultEvent,
    OpNodeStatus,
    PushBlockResultEvent,
    RewindOpNodeResultEvent,
)

CATCH_UP_BLOCKS_PER_PASS_MAX: Final = 4096
SYNC_RETRY_S_FIRST: Final = 0.1
SYNC_RETRY_S_MAX: Final = 1.0
SELF_INSERT_GRACE_S: Final = 0.5
"""How long the sequencer has to insert its own block before the conductor pushes that block."""
FOLLOWER_BATCH_INTERVAL_S: Final = 1.0
"""Interval at which a follower's op-node receives batches of sub-second blocks."""
STALL_S_MAX: Final = 2.0
"""How long an op-node's head may stay unchanged despite pushes before it is backfilled.

Upstream's op-node without peers stalls like this: it does not fetch missing blocks, and does not notice when its engine
has lost blocks.
"""


class OpNodeSync:
    """Sync the op-node to the committed head in passes, retrying a failed pass with backoff."""

    def __init__(self, context: StepContext) -> None:
        self.needed = False
        """Whether a sync pass is needed because the op-node or the committed head may have changed."""
        self.pending: (
            QueryOpNodeAction | PushBlockAction | BackfillOpNodeAction | RewindOpNodeAction | AdoptBlocksAction | None
        ) = None
        """The request that the current pass is waiting for."""
        self._context = context
        self._not_before = float("-inf")
        self._retry_s = SYNC_RETRY_S_FIRST
        self._grace_given = False
        self._required_number = 0
        """The height that a sequencing op-node must have reached by now; 0 means the committed head."""
        self._in_sync_at = float("-inf")
        self._pushed_in_pass = 0
        self._head_at_last_push = b""
        self._head_since: tuple[bytes, float] = b"", 0.0
        self._reorg_depth = 0
        self._head_before_batch = b""
        self._batch = PushBlocks((), needs_backfill=False)
        self._pushed_in_batch = 0
        self._failed_rewinds = 0
        self._cached_head: tuple[int, bytes] | None = None
        """The last known head of a non-sequencing op-node, which saves a status query."""
        self.on_fast_path = False
        """Whether blocks are being pushed on top of the cached head, relying on push results instead of queries."""

    def observe_status(self, status: OpNodeStatus | None) -> None:
        """Cache the op-node's head from a status obtained elsewhere. None (no response, or a restart) clears it."""
        if status is None or self.pending is None:
            self._cached_head = None if status is None or status.active else (status.head_number, status.head_hash)

    def on_rewind(self) -> None:
        """Abandon the current pass after a chain rewind, so that the op-node is rewound immediately."""
        self._cached_head = None
        self.on_fast_path = False
        self.needed = self._grace_given = self._context.rewinding = True
        self.pending, self._not_before = None, float("-inf")

    def advance(self, sequencing: bool, operation_count: int) -> None:
        """Start the needed pass if it is due. `sequencing` is whether the op-node inserts its own blocks."""
        now = self._context.now
        if self.pending is not None:
            return
        if now >= self._not_before and sequencing and not self._grace_given:
            # Blocks that it has not inserted by then are pushed.
            self._grace_given = True
            self._not_before = now + SELF_INSERT_GRACE_S
            self._required_number = self._context.raft_status.replicated_state.head_number
        due = self._not_before
        if not sequencing and not self._context.raft_status.is_leader and self._head_is_single_flashblock:
            # Only followers batch; a new leader must sync immediately.
            due = max(due, self._in_sync_at + FOLLOWER_BATCH_INTERVAL_S)
        if now < due:
            self._context.schedule_tick(due)
            return
        required_number = self._required_number if sequencing else 0
        self.start_pass(operation_count)
        self._required_number = required_number

    @property
    def _head_is_single_flashblock(self) -> bool:
        """Whether the newest sealed block has a single flashblock, as all sub-second blocks do."""
        blocks = self._context.raft_status.replicated_state.sealed_blocks
        return bool(blocks) and len(blocks[-1].entries) == 1

    def start_pass(self, operation_count: int) -> None:
        """Start a sync pass immediately."""
        self._required_number = 0
        self.needed = self._grace_given = False
        self._pushed_in_pass = 0
        self._head_at_last_push = b""
        self._reorg_depth = 0
        self._failed_rewinds = 0
        state = self._context.raft_status.replicated_state
        plan = (
            plan_catch_up(*self._cached_head, state)
            if self._cached_head is not None and self._head_is_single_flashblock
            else None
        )
        self.on_fast_path = isinstance(plan, PushBlocks) and _can_push_at_once(plan) and not self._context.rewinding
        if self.on_fast_path:
            assert isinstance(plan, PushBlocks)
            self._send_request(PushBlockAction(plan.blocks[-1], len(plan.blocks), plan.blocks[:-1]))
        else:
            self._send_request(QueryOpNodeAction(operation_count))

    def on_status(self, status: OpNodeStatus | None, epoch: int | None, operation_count: int) -> bool | None:
        """Continue the pass with the op-node's status.

        Args:
            epoch: The claimed epoch in which the op-node's own blocks may be adopted, or None.

        Returns:
            True if the op-node is in sync, False if the pass failed, None if the pass continues.
        """
        if status is None:
            return self._finish_pass(False)
        self._cached_head = None if status.active else (status.head_number, status.head_hash)
        context = self._context
        if status.head_hash in context.raft_status.replicated_state.rewound_hashes or (
            context.rewinding and status.active
        ):
            return self._rewind_op_node(status)
        context.rewinding = False
        if 0 < self._required_number <= status.head_number:
            return self._finish_pass(True)
        plan = plan_catch_up(
            status.head_number, status.head_hash, self._context.raft_status.replicated_state, self._reorg_depth
        )
        if isinstance(plan, InSync):
            return self._finish_pass(True)
        if isinstance(plan, AheadOfLog):
            if epoch is None:
                return self._finish_pass(False)
            self._send_request(AdoptBlocksAction(epoch, status.head_number, status.head_hash))
            return None
        if status.head_hash != self._head_since[0]:
            self._head_since = status.head_hash, context.now
        if status.head_hash == self._head_at_last_push and not plan.replaces_head:
            if context.now - self._head_since[1] < STALL_S_MAX:
                return self._finish_pass(False)  # the op-node is waiting for blocks that it must fetch itself
            self._head_since = status.head_hash, context.now
            self._send_request(BackfillOpNodeAction(context.raft_status.replicated_state.sealed_blocks[0].number))
            return None
        self._head_before_batch = status.head_hash
        self._batch = plan
        self._pushed_in_batch = 0
        if _can_push_at_once(plan):
            self._send_request(PushBlockAction(plan.blocks[-1], len(plan.blocks), plan.blocks[:-1]))
        else:
            self._send_request(PushBlockAction(plan.blocks[0], len(plan.blocks)))
        return None

    def _rewind_op_node(self, status: OpNodeStatus) -> bool | None:
        """Rewind the op-node to a block that is still canonical; it may have missed more than one rewind."""
        state = self._context.raft_status.replicated_state
        if self._failed_rewinds >= len(state.rewinds):
            return self._finish_pass(False)
        if status.head_hash in state.rewound_hashes:
            target = state.rewinds[-1 - self._failed_rewinds]
            self._send_request(RewindOpNodeAction(target.number, target.block_hash))
        else:  # the op-node only has to drop the block that it is building
            self._send_request(RewindOpNodeAction(status.head_number, status.head_hash))
        return None

    def on_rewind_result(self, event: RewindOpNodeResultEvent, operation_count: int) -> None:
        """Continue the pass after the op-node rewound, or failed to because it lacks the target block."""
        if event.ok:
            self._context.rewinding = False
        else:
            self._failed_rewinds += 1
        self._send_request(QueryOpNodeAction(operation_count))

    def on_push_result(self, event: PushBlockResultEvent, operation_count: int) -> bool | None:
        """Continue the pass with the result of a push; return values are as for `on_status`."""
        if self.on_fast_path:
            return self._on_fast_path_result(event, operation_count)
        blocks = self._batch.blocks
        if event.ok:
            accepted = 1 + len(event.request.ancestors)
            self._pushed_in_batch += accepted
            self._pushed_in_pass += accepted
            if self._pushed_in_batch < len(blocks):
                self._send_request(PushBlockAction(blocks[self._pushed_in_batch], 0))
                return None
        if event.ok and self._head_before_batch != self._head_at_last_push:
            self._head_at_last_push = self._head_before_batch
        elif (
            self._batch.replaces_head
            and blocks[0].number > self._context.raft_status.replicated_state.sealed_blocks[0].number
        ):
            self._reorg_depth += (
                CATCH_UP_BATCH_BLOCKS - 1
            )  # the blocks that it built without a quorum reach deeper than this batch
        else:
            return self._finish_pass(False)
        if self._pushed_in_pass >= CATCH_UP_BLOCKS_PER_PASS_MAX:
            return self._finish_pass(False)
        self._send_request(QueryOpNodeAction(operation_count))
        return None

    def _on_fast_path_result(self, event: PushBlockResultEvent, operation_count: int) -> bool | None:
        state = self._context.raft_status.replicated_state
        last = event.request.block
        self._cached_head = (last.number, last.block_hash) if event.ok else None
        if event.ok and (self._cached_head == state.head or not self._context.raft_status.is_leader):
            self.on_fast_path = False
            return self._finish_pass(True)
        self.start_pass(operation_count)
        return None

    def on_backfill_finished(self, operation_count: int) -> None:
        """Continue the pass after a backfill by querying the op-node again."""
        self._send_request(QueryOpNodeAction(operation_count))

    def on_adopt_result(self, event: AdoptBlocksResultEvent, operation_count: int) -> bool | None:
        """Continue the pass with the result of adopting blocks; return values are as for `on_status`."""
        if not event.ok:
            return self._finish_pass(False)
        self._send_request(QueryOpNodeAction(operation_count))
        return None

    def _send_request(
        self,
        request: QueryOpNodeAction | PushBlockAction | BackfillOpNodeAction | RewindOpNodeAction | AdoptBlocksAction,
    ) -> None:
        self.pending = request
        self._context.actions.append(request)

    def _finish_pass(self, in_sync: bool) -> bool:
        self.pending = None
        if in_sync:
            self._retry_s = SYNC_RETRY_S_FIRST
            self._not_before, self._in_sync_at = float("-inf"), self._context.now
        else:
            self.needed = True
            self._not_before = self._context.now + self._retry_s
            self._retry_s = min(SYNC_RETRY_S_MAX, 2 * self._retry_s)
        return in_sync


def _can_push_at_once(plan: PushBlocks) -> bool:
    """Return whether the blocks fit in one push: each is a single flashblock that the engine has executed."""
    return not (plan.replaces_head or plan.needs_backfill) and all(len(block.entries) == 1 for block in plan.blocks)
