"""Recovery from a reorg forced by derivation, when L1 yields a different block than the quorum sealed.

op-conductor keeps the committed chain and stalls unless `reorg-recovery.enabled` is set (2026). The option has the same
meaning and trigger here: the leader's op-node reports a safe head on a different chain. The quorum then rewinds to the
common ancestor and adopts the op-node's blocks.
"""

from typing import Final

from flashblocks.conductor.actions import FindCommonAncestorAction, ProposeAction
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import CommonAncestorResultEvent, OpNodeStatus
from flashblocks.replicated_state.commands import ChainRewound, Rewind
from flashblocks.replicated_state.state import ReplicatedState

REWIND_S_MAX: Final = 1.0
FORCED_REORG_REASON: Final = "derivation from L1 forces a reorg"
ORPHANED_ORIGIN_REASON: Final = "an L1 reorg orphaned the origin of the next block"


def has_derived_discarded_block(status: OpNodeStatus, state: ReplicatedState) -> bool:
    """Return whether the safe head is a block that op-batcher had sent to L1 before a rewind discarded it.

    Derivation restores that block after every reset, unless L1 itself was reorganised.
    """
    is_discarded = status.safe_hash in state.rewound_hashes and not state.is_canonical(
        status.safe_number, status.safe_hash
    )
    if not (status.is_upstream and is_discarded):
        return False
    last = state.rewinds[-1]
    return last.reason != ORPHANED_ORIGIN_REASON or status.safe_number <= last.number


def has_derived_uncommitted_block(status: OpNodeStatus, state: ReplicatedState) -> bool:
    """Return whether upstream's op-node has derived a block that is not committed. No rewind makes it leave that."""
    if status.safe_hash in state.rewound_hashes:
        return has_derived_discarded_block(status, state)
    is_other = state.hash_at(status.safe_number) not in (None, status.safe_hash)
    return status.is_upstream and bool(status.safe_hash) and (is_other or status.safe_number > state.head_number)


class ReorgRecovery:
    """Detect a safe head that conflicts with the committed chain and recover, one reorg at a time."""

    def __init__(self, context: StepContext, *, enabled: bool) -> None:
        self._context = context
        self._enabled = enabled
        self._slot: RequestSlot[FindCommonAncestorAction | ProposeAction] = RequestSlot(context)
        self.adopting = False
        """Whether the quorum has rewound for a reorg, so that the op-node's newer blocks must be adopted."""

    def on_op_node_status(self, status: OpNodeStatus, epoch: int | None) -> None:
        """Start recovery if the safe head conflicts. `epoch` is this node's claimed epoch, or None."""
        raft_status = self._context.raft_status
        state = raft_status.replicated_state
        adopting = self.adopting or raft_status.standalone
        known = state.hash_at(status.safe_number)
        # A safe block should have been committed earlier.
        beyond = status.safe_number > state.head_number and not adopting
        contradicts = bool(status.safe_hash) and (beyond or known not in (None, status.safe_hash))
        is_yet_to_rewind = status.head_hash in state.rewound_hashes and not has_derived_discarded_block(status, state)
        if not (self._enabled and contradicts) or is_yet_to_rewind:
            return
        if not self._slot.in_flight and epoch is not None:
            safe_head = status.safe_number, status.safe_hash
            self._slot.send(FindCommonAncestorAction(min(status.safe_number, state.head_number + 1), safe_head))

    def on_common_ancestor(self, event: CommonAncestorResultEvent, epoch: int | None) -> None:
        """Propose a rewind to the common ancestor of the two chains."""
        if not self._slot.complete(event.request) or event.block_hash is None or epoch is None:
            return
        context = self._context
        rewind = Rewind(
            context.raft_status.epoch_min, context.node, event.number, event.block_hash, FORCED_REORG_REASON
        )
        self._slot.send(ProposeAction(rewind, REWIND_S_MAX))

    def on_proposal_result(self, request: ProposeAction) -> bool:
        """Return whether the finished proposal was the rewind. The next op-node status shows whether to retry."""
        return self._slot.complete(request)

    def on_chain_rewound(self, change: ChainRewound) -> None:
        """Start adopting the op-node's blocks if the committed rewind is the one that this node proposed."""
        self.adopting = change.reason == FORCED_REORG_REASON and change.node == self._context.node

    def on_blocks_adopted(self) -> None:
        """End the recovery, because the committed chain has reached the op-node's head."""
        self.adopting = False
