"""After an election: the next epoch is claimed, until it is ours or leadership is gone."""

from __future__ import annotations

from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import ProposeAction, TransferLeadershipAction
from flashblocks.replicated_state.commands import Accepted, Claim, ProposalOutcome, Rejected, RejectionReason

CLAIM_S_MAX: Final = 1.0
CLAIM_RETRY_S: Final = 0.05
PEER_REPORTS_WAIT_S_MAX: Final = 0.4
"""How long a claim waits for peers that were never asked yet."""
STANDALONE_PRIORITY_S_MAX: Final = 5.0
"""How long leadership is offered to a group that went on without a majority, before we claim all the same."""
STANDALONE_TRANSFER_S_MAX: Final = 0.5


class EpochClaimer:
    """One claim is under way at a time; a new leadership begins anew."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.needed = False
        """This leadership's epoch is not ours yet."""
        self._leader_since = 0.0
        self._not_before = float("-inf")
        self._pending: ProposeAction | TransferLeadershipAction | None = None

    def on_leadership(self, leading: bool) -> None:
        """Raft gave or took leadership."""
        self.needed, self._leader_since = leading, self._context.now
        self._not_before, self._pending = float("-inf"), None

    def on_result(self, request: ProposeAction | TransferLeadershipAction, outcome: ProposalOutcome | None) -> None:
        """A claim, or an offer of leadership, is through."""
        if request is not self._pending:
            return  # of an earlier leadership
        self._pending = None
        # A duplicate is a claim that this node made before it was started again: nobody here has heard of that epoch.
        self.needed = not isinstance(outcome, Accepted) or outcome.duplicate
        stale = isinstance(outcome, Rejected) and outcome.reason is RejectionReason.STALE_EPOCH
        if self.needed and not stale and not isinstance(outcome, Accepted):
            # Other refusals come at once (a hand-over under way, say): never spin on them.
            self._not_before = self._context.now + CLAIM_RETRY_S

    def advance(self) -> None:
        """A claim is wanted: make it, if it is time to."""
        context, raft_status = self._context, self._context.raft_status
        if self._pending is not None or not raft_status.is_raft_leader:
            return
        if context.now < self._not_before:
            context.schedule_tick(self._not_before)
            return
        if not raft_status.standalone and self._defer_to_standalone_peer():
            return
        claim = Claim(raft_status.epoch_min, context.node)
        self._pending = ProposeAction(claim, CLAIM_S_MAX)
        context.actions.append(self._pending)

    def _defer_to_standalone_peer(self) -> bool:
        """Whether a group that went on alone leads first, or may exist: a majority has to take in what that group
        streamed before anybody continues the ledger otherwise."""
        context = self._context
        if context.peers.unqueried and context.now < self._leader_since + PEER_REPORTS_WAIT_S_MAX:
            context.schedule_tick(self._leader_since + PEER_REPORTS_WAIT_S_MAX)
            return True
        node = context.peers.standalone_node
        if node is None or context.now >= self._leader_since + STANDALONE_PRIORITY_S_MAX:
            return False
        self._pending = TransferLeadershipAction(node, STANDALONE_TRANSFER_S_MAX, before_claim=True)
        context.actions.append(self._pending)
        return True
