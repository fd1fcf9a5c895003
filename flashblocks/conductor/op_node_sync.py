"""Keeping the own op-node level with the ledger, over a gap of any size: one question or block at a time."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.catch_up import CATCH_UP_BATCH_BLOCKS, AheadOfLog, InSync, PushBlocks, plan_catch_up
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import (
    AdoptBlocksAction,
    AdoptBlocksResultEvent,
    BackfillOpNodeAction,
    OpNodeStatus,
    PushBlockAction,
    PushBlockResultEvent,
    QueryOpNodeAction,
    RewindOpNodeAction,
    RewindOpNodeResultEvent,
)

CATCH_UP_BLOCKS_PER_PASS_MAX: Final = 4096
SYNC_RETRY_S_FIRST: Final = 0.1
SYNC_RETRY_S_MAX: Final = 1.0
SELF_INSERT_GRACE_S: Final = 0.5
"""How long the sequencer gets to insert its own block before the conductor hands it over."""
FOLLOWER_BATCH_INTERVAL_S: Final = 1.0
"""How often a follower's op-node is handed blocks that come several to a second."""
STALL_S_MAX: Final = 2.0
"""An op-node that is at one block for so long, whatever it is handed, does not fetch by itself what it lacks, or does
not know that its engine lost blocks: upstream's, without peers."""


class OpNodeSync:
    """Passes over the op-node's lacks; each ends with the op-node on the ledger's head, or in vain."""

    def __init__(self, context: StepContext) -> None:
        self.needed = False
        """Something may have changed: look whether the op-node is level."""
        self.pending: (
            QueryOpNodeAction | PushBlockAction | BackfillOpNodeAction | RewindOpNodeAction | AdoptBlocksAction | None
        ) = None
        """What the pass under way waits for."""
        self._context = context
        self._not_before = float("-inf")
        self._retry_s = SYNC_RETRY_S_FIRST
        self._grace_given = False
        self._required_number = 0
        """What a sequencer that inserts its own blocks must have by now; 0: all there is."""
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
        """Where a following op-node stands, as far as is known without asking."""
        self.on_fast_path = False
        """It is being handed what comes upon that: what it answers is all that has to be known."""

    def observe_status(self, status: OpNodeStatus | None) -> None:
        """It told its head to another question; None: it is another one, which has told nothing yet."""
        if status is None or self.pending is None:
            self._cached_head = None if status is None or status.active else (status.head_number, status.head_hash)

    def on_rewind(self) -> None:
        """The ledger went back: the op-node follows at once, whatever is under way."""
        self._cached_head, self.on_fast_path = None, False
        self.needed = self._grace_given = self._context.rewinding = True
        self.pending, self._not_before = None, float("-inf")

    def advance(self, sequencing: bool, operation_count: int) -> None:
        """A pass is wanted: begin it, if it is due. `sequencing`: the op-node inserts blocks of its own."""
        now = self._context.now
        if self.pending is not None:
            return
        if now >= self._not_before and sequencing and not self._grace_given:
            self._grace_given, self._not_before = True, now + SELF_INSERT_GRACE_S  # what it missed comes here
            self._required_number = self._context.raft_status.replicated_state.head_number
        due = self._not_before
        if not sequencing and not self._context.raft_status.is_leader and self._head_is_single_flashblock:
            due = max(due, self._in_sync_at + FOLLOWER_BATCH_INTERVAL_S)  # who is to lead has to be level at once
        if now < due:
            self._context.schedule_tick(due)
            return
        required_number = self._required_number if sequencing else 0
        self.start_pass(operation_count)
        self._required_number = required_number

    @property
    def _head_is_single_flashblock(self) -> bool:
        """Whether the newest block has a single flashblock, as all have that share a second."""
        blocks = self._context.raft_status.replicated_state.sealed_blocks
        return bool(blocks) and len(blocks[-1].entries) == 1

    def start_pass(self, operation_count: int) -> None:
        """Begin a pass now."""
        self._required_number = 0
        self.needed = self._grace_given = False
        self._pushed_in_pass, self._head_at_last_push, self._reorg_depth, self._failed_rewinds = 0, b"", 0, 0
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
        """The op-node told its head: whether the pass has ended level or in vain; None while it goes on.

        `epoch`: the claimed epoch in which blocks of the op-node may be adopted, or None.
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
                return self._finish_pass(False)  # it waits for blocks that it has to fetch itself
            self._head_since = status.head_hash, context.now
            self._send_request(BackfillOpNodeAction(context.raft_status.replicated_state.sealed_blocks[0].number))
            return None
        self._head_before_batch, self._batch, self._pushed_in_batch = status.head_hash, plan, 0
        if _can_push_at_once(plan):
            self._send_request(PushBlockAction(plan.blocks[-1], len(plan.blocks), plan.blocks[:-1]))
        else:
            self._send_request(PushBlockAction(plan.blocks[0], len(plan.blocks)))
        return None

    def _rewind_op_node(self, status: OpNodeStatus) -> bool | None:
        """Down to where the op-node's chain is still the ledger's: it may have missed more than the last rewind."""
        state = self._context.raft_status.replicated_state
        if self._failed_rewinds >= len(state.rewinds):
            return self._finish_pass(False)
        if status.head_hash in state.rewound_hashes:
            target = state.rewinds[-1 - self._failed_rewinds]
            self._send_request(RewindOpNodeAction(target.number, target.block_hash))
        else:  # it has to drop what it builds, that is all
            self._send_request(RewindOpNodeAction(status.head_number, status.head_hash))
        return None

    def on_rewind_result(self, event: RewindOpNodeResultEvent, operation_count: int) -> None:
        """The op-node went back, or has not that block; see `told`."""
        if event.ok:
            self._context.rewinding = False
        else:
            self._failed_rewinds += 1
        self._send_request(QueryOpNodeAction(operation_count))

    def on_push_result(self, event: PushBlockResultEvent, operation_count: int) -> bool | None:
        """The op-node took a block, or did not; see `told`."""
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
            )  # what it made without a majority goes further down than that
        else:
            return self._finish_pass(False)
        if self._pushed_in_pass >= CATCH_UP_BLOCKS_PER_PASS_MAX:
            return self._finish_pass(False)
        self._send_request(QueryOpNodeAction(operation_count))
        return None

    def _on_fast_path_result(self, event: PushBlockResultEvent, operation_count: int) -> bool | None:
        state, last = self._context.raft_status.replicated_state, event.request.block
        self._cached_head = (last.number, last.block_hash) if event.ok else None
        if event.ok and (self._cached_head == state.head or not self._context.raft_status.is_leader):
            self.on_fast_path = False
            return self._finish_pass(True)
        self.start_pass(operation_count)
        return None

    def on_backfill_finished(self, operation_count: int) -> None:
        """The op-node was helped; see `told`."""
        self._send_request(QueryOpNodeAction(operation_count))

    def on_adopt_result(self, event: AdoptBlocksResultEvent, operation_count: int) -> bool | None:
        """The ledger took the op-node's blocks, or did not; see `told`."""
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
    """Whether the op-node can be handed these at once: the engine has followed them, a flashblock each."""
    return not (plan.replaces_head or plan.needs_backfill) and all(len(block.entries) == 1 for block in plan.blocks)
