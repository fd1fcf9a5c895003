"""A reorg that the protocol forces: derivation finds another block on L1 than the one that a majority sealed.

op-conductor holds on to what was committed, and the chain stands still, unless `reorg-recovery.enabled` is set (2026).
It means the same here, on the same evidence: the leader's own op-node is on another chain, and says that it is safe.
Then a majority goes back to where the two part, and adopts what the op-node has.
"""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import (
    CommonAncestorResultEvent,
    FindCommonAncestorAction,
    OpNodeStatus,
    ProposeAction,
)
from flashblocks.replicated_state.commands import Rewind

REWIND_S_MAX: Final = 1.0
FORCED_REORG_REASON: Final = "derivation from L1 forces a reorg"


class ReorgRecovery:
    """Looks at what the leader's op-node says is safe. One is followed at a time."""

    def __init__(self, context: StepContext, *, enabled: bool) -> None:
        self._context, self._enabled = context, enabled
        self._pending: FindCommonAncestorAction | ProposeAction | None = None
        self.adopting = False
        """A majority went back for the op-node: what it has beyond the ledger is to be adopted."""

    def on_op_node_status(self, status: OpNodeStatus, epoch: int | None) -> None:
        """The op-node told its heads; `epoch` is ours, or None."""
        raft_status = self._context.raft_status
        state, adopting = raft_status.replicated_state, self.adopting or raft_status.standalone
        known = state.hash_at(status.safe_number)
        beyond = status.safe_number > state.head_number and not adopting  # what is safe was to be committed before
        contradicts = bool(status.safe_hash) and (beyond or known not in (None, status.safe_hash))
        if not (self._enabled and contradicts) or status.head_hash in state.rewound_hashes:
            return
        if self._pending is None and epoch is not None:
            self._pending = FindCommonAncestorAction(min(status.safe_number, state.head_number + 1))
            self._context.actions.append(self._pending)

    def on_common_ancestor(self, event: CommonAncestorResultEvent, epoch: int | None) -> None:
        """Where the two chains part: have a majority go back there."""
        if event.request is not self._pending:
            return
        self._pending = None
        if event.block_hash is None or epoch is None:
            return
        context = self._context
        rewind = Rewind(
            context.raft_status.epoch_min, context.node, event.number, event.block_hash, FORCED_REORG_REASON
        )
        self._pending = ProposeAction(rewind, REWIND_S_MAX)
        context.actions.append(self._pending)

    def on_proposal_result(self, request: ProposeAction) -> bool:
        """Whether that was the rewind; whatever became of it, the next look at the op-node tells."""
        if request is not self._pending:
            return False
        self._pending = None
        return True
