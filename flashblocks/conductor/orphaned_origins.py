"""Recovery from an L1 reorg that orphans the L1 origin of committed blocks.

Upstream's op-node then moves its head back to the last block with a canonical origin. It would import the later blocks
again if they were pushed, but could never build on them. The conductor has no L1 client, so it recognises such a reorg
by this move, and the leader rewinds the chain to its op-node's head.

An op-node also moves back when its engine has lost blocks, and then they must be pushed. The engine's head tells the
two cases apart, because op-geth and op-reth keep theirs when op-node moves back.

A sequencer may import the pushed blocks and leave them again between two polls. It is recognised by two resets that end
on the same block although its engine is ahead: the second has started from the engine's head.
"""

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from flashblocks.conductor.actions import ProposeAction, QueryEngineHeadAction
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import EngineHeadEvent, OpNodeStatus
from flashblocks.conductor.reorgs import ORPHANED_ORIGIN_REASON, REWIND_S_MAX
from flashblocks.replicated_state.commands import Rewind

CONFIRMATION_S: Final = 0.5
"""How long the head must stay where it has moved. No status takes longer, so a late response cannot imitate a move."""
HOLD_S_MAX: Final = 30.0
"""How long a follower waits for the leader's rewind. If none comes, its own L1 client was wrong."""


@dataclass(slots=True)
class _Retreat:
    """A move of the op-node's head from one committed block to an earlier one."""

    before: OpNodeStatus
    after: OpNodeStatus
    seen_at: float
    is_reorg: bool


class OrphanedOriginRecovery:
    """Watch the op-node's head, and propose the rewind."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._slot: RequestSlot[QueryEngineHeadAction | ProposeAction] = RequestSlot(context)
        self._previous: OpNodeStatus | None = None
        self._retreat: _Retreat | None = None
        self._last_target_hash = b""
        self._has_reset = False
        self._is_engine_ahead = False
        """Whether the engine was ahead of the op-node when last asked, and the op-node's head has not moved since."""

    @property
    def withholds_blocks(self) -> bool:
        """Whether the op-node may have left orphaned blocks, which must not be pushed to it."""
        return self._retreat is not None

    def on_op_node_resetting(self) -> None:
        """Record that the op-node has no head at the moment."""
        self._has_reset = True

    def on_op_node_status(self, status: OpNodeStatus, epoch: int | None) -> None:
        """Notice a retreat, or rewind once it is confirmed. `epoch` is this node's claimed epoch, or None."""
        context = self._context
        previous, self._previous = self._previous, status
        has_reset, self._has_reset = self._has_reset, False
        if previous is None or previous.head_hash != status.head_hash:
            self._is_engine_ahead = False
        retreat = self._retreat
        if retreat is None or status.head_hash != retreat.after.head_hash:
            self._start(previous, status)
            if has_reset and self._retreat is None and status.active and self._is_committed(status):
                self._on_sequencer_reset(status)
        elif not self._is_committed(retreat.before) or context.now - retreat.seen_at > HOLD_S_MAX:
            self._retreat = None
        elif retreat.is_reorg and context.now - retreat.seen_at >= CONFIRMATION_S and epoch is not None:
            self._rewind_to(status)

    def _rewind_to(self, status: OpNodeStatus) -> None:
        context = self._context
        if not self._slot.in_flight:
            target = status.head_number, status.head_hash
            rewind = Rewind(context.raft_status.epoch_min, context.node, *target, ORPHANED_ORIGIN_REASON)
            self._slot.send(ProposeAction(rewind, REWIND_S_MAX))

    def _start(self, before: OpNodeStatus | None, after: OpNodeStatus) -> None:
        self._retreat = None
        if before is None or not after.is_upstream or after.head_number >= before.head_number:
            return
        has_same_origin = bool(after.l1_origin_hash) and after.l1_origin_hash == before.l1_origin_hash
        if has_same_origin or not (self._is_committed(before) and self._is_committed(after)):
            return
        # An engine that moves back with its op-node looks as if it had lost the blocks, so they are pushed once.
        is_repeated = before.active and after.active and after.head_hash == self._last_target_hash
        self._last_target_hash = after.head_hash if after.active else b""
        self._retreat = _Retreat(before, after, self._context.now, is_repeated)
        if not is_repeated:
            self._slot.send(QueryEngineHeadAction())

    def _on_sequencer_reset(self, status: OpNodeStatus) -> None:
        child_hash = self._context.raft_status.replicated_state.hash_at(status.head_number + 1)
        if child_hash is None:
            return
        if self._is_engine_ahead:
            unseen = replace(status, head_number=status.head_number + 1, head_hash=child_hash)
            self._retreat = _Retreat(unseen, status, self._context.now, is_reorg=False)
        self._slot.send(QueryEngineHeadAction())

    def _is_committed(self, status: OpNodeStatus) -> bool:
        raft_status = self._context.raft_status
        is_canonical = raft_status.replicated_state.is_canonical(status.head_number, status.head_hash)
        return is_canonical and not raft_status.standalone

    def on_engine_head(self, event: EngineHeadEvent) -> None:
        """Decide whether the retreat is due to a reorg, or to the engine."""
        retreat = self._retreat
        if not self._slot.complete(event.request) or (retreat is not None and retreat.is_reorg):
            return
        self._is_engine_ahead = self._previous is not None and (event.number or 0) > self._previous.head_number
        if retreat is not None and event.number is not None and event.number >= retreat.before.head_number:
            retreat.is_reorg = True
        else:
            self._retreat = None

    def on_proposal_result(self, request: ProposeAction) -> bool:
        """Return whether the finished proposal was the rewind. The next op-node status shows whether to retry."""
        return self._slot.complete(request)
