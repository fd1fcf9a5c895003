"""Claim the next leader epoch after an election, retrying until it is committed or leadership is lost.

A leader that already has the latest state builds while its first claim is in flight, which saves a round trip. These
pipelined proposals follow the claim in the log, so the state machine rejects them unless it has accepted the claim.

A claim fences a peer that leads alone under an override, so such a peer gets leadership first. After an outage, any
peer may be one until it reports otherwise. A leader that could sequence waits briefly for those reports. A paused
leader loses nothing by waiting, so it waits until it has them all, or until an operator needs its epoch.
"""

from typing import Final

from flashblocks.conductor.actions import ProposeAction, TransferLeadershipAction
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.replicated_state.commands import Accepted, Claim, ProposalOutcome, Rejected, RejectionReason

CLAIM_S_MAX: Final = 1.0
CLAIM_RETRY_S: Final = 0.05
PEER_REPORTS_WAIT_S_MAX: Final = 0.4
"""How long a claim waits for the first report from every peer."""
OUTAGE_REPORTS_WAIT_S_MAX: Final = 2.0
"""That time after an outage. It allows a second query to a peer that is silent although Raft reaches it."""
STANDALONE_PRIORITY_S_MAX: Final = 5.0
"""How long a new leader tries to transfer leadership to a standalone peer before it claims an epoch anyway."""
STANDALONE_TRANSFER_S_MAX: Final = 0.5


class EpochClaimer:
    """Claim a leader epoch, with one request in flight at a time. Each leadership change resets it."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.needed = False
        """Whether this node is the Raft leader and has yet to claim an epoch."""
        self.is_withheld = False
        """Whether the claim waits without a deadline, because this leader is paused and a peer may be standalone."""
        self._is_first = False
        self._is_after_outage = False
        self._leader_since = 0.0
        self._not_before = float("-inf")
        self._slot: RequestSlot[ProposeAction | TransferLeadershipAction] = RequestSlot(context)

    def on_leadership(self, leading: bool, *, after_outage: bool = False) -> None:
        """Reset after this node gained or lost Raft leadership."""
        self.needed = self._is_first = leading
        self._is_after_outage = after_outage
        self.is_withheld = False
        self._leader_since = self._context.now
        self._not_before = float("-inf")
        self._slot.abandon()

    def on_result(self, request: ProposeAction | TransferLeadershipAction, outcome: ProposalOutcome | None) -> bool:
        """Handle the result of a claim, or of a transfer to a standalone peer, and return whether it was awaited."""
        if not self._slot.complete(request):
            return False  # the request belongs to an earlier leadership
        self._is_first = False
        # A duplicate is a claim that this node made before a restart; this process never saw that epoch start.
        self.needed = not isinstance(outcome, Accepted) or outcome.duplicate
        stale = isinstance(outcome, Rejected) and outcome.reason is RejectionReason.STALE_EPOCH
        if self.needed and not stale and not isinstance(outcome, Accepted):
            # Other rejections (during a transfer, for example) return immediately, so delay to avoid a busy loop.
            self._not_before = self._context.now + CLAIM_RETRY_S
        return True

    def advance(self, *, is_paused: bool = False) -> int | None:
        """Propose the claim unless a request is in flight or the retry delay has not passed.

        Returns:
            The epoch of the claim, if one was proposed now and other proposals may be pipelined behind it.
        """
        context = self._context
        raft_status = self._context.raft_status
        if self._slot.in_flight or not raft_status.is_raft_leader:
            return None
        if context.now < self._not_before:
            context.schedule_tick(self._not_before)
            return None
        has_silent_peer = self._is_after_outage and not raft_status.standalone and bool(context.peers.silent)
        self.is_withheld = is_paused and has_silent_peer
        if self.is_withheld:
            self._leader_since = context.now
        if not raft_status.standalone and (self._defer_to_standalone_peer() or self.is_withheld):
            return None
        # A silent peer may be publishing in the next epoch, with a claim or a rewind that only its own log has.
        skips_epoch = has_silent_peer and raft_status.replicated_state.epoch > 0
        claim = Claim(raft_status.epoch_min + skips_epoch, context.node)
        self._slot.send(ProposeAction(claim, CLAIM_S_MAX))
        return claim.epoch if self._is_first and raft_status.had_applied_log and not raft_status.standalone else None

    def _defer_to_standalone_peer(self) -> bool:
        """Return whether the claim must wait because a peer is, or may be, standalone.

        A standalone peer gets leadership first, so that a quorum commits the flashblocks it published before any other
        leader extends the chain differently.
        """
        context = self._context
        node = context.peers.standalone_node
        wait_s = OUTAGE_REPORTS_WAIT_S_MAX if self._is_after_outage else PEER_REPORTS_WAIT_S_MAX
        if self._awaits_report() and context.now < self._leader_since + wait_s:
            context.schedule_tick(self._leader_since + wait_s)
            return True
        if node is None or context.now >= self._leader_since + STANDALONE_PRIORITY_S_MAX:
            return False
        self._slot.send(TransferLeadershipAction(node, STANDALONE_TRANSFER_S_MAX, before_claim=True))
        return True

    def _awaits_report(self) -> bool:
        peers = self._context.peers
        if peers.standalone_node is not None:
            return peers.standalone_node in peers.unqueried  # it may have rejoined since its last report
        connected = {voter.node for voter in self._context.raft_status.voters if voter.connected}
        return bool(peers.unqueried or (self._is_after_outage and peers.silent & connected))
