"""When a member stands for election: the part of the consensus that decides it, over the library's state.

Elections begin with a pre-vote, so that a node that was cut off does not depose a healthy leader on its return, and
begin at once when the leader's connection breaks, one survivor after the other.
"""

from __future__ import annotations

import random
import time
from typing import Any, Final, Protocol

from flashblocks.raft.journal import Journal
from flashblocks.raft.membership import Membership
from flashblocks.raft.replication import Message, PreVotes, election_rank, is_log_up_to_date
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import Peer, Transport
from flashblocks.replicated_state.commands import StateChange

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2

PREVOTE_RETRY_S: Final = (0.04, 0.08)
"""A pre-vote that failed is repeated after a random time of this range; it disturbs nobody."""
PREVOTE_FAST_ROUNDS: Final = 3
PREVOTE_DOUBLINGS_MAX: Final = 3
"""After so many rounds in vain the next ones wait longer, twice as long each time: the answers to a round come a round
trip later, and between far hosts that is longer than the first rounds wait. The last wait is up to 0.64 s."""
LOW_PRIORITY_DELAY_S: Final = 0.25
"""How much longer a member that had better not lead waits before it stands; about what the others' election takes."""
PREVOTE_HOLD_S: Final = 0.05
"""How long a pre-vote binds: about as long as the election that it allows takes on a busy machine."""


def prevote_retry_s(rounds: int) -> tuple[float, float]:
    """Within which time the next round of pre-votes begins, seconds, after so many without a leader."""
    longer = 2 ** min(max(0, rounds - PREVOTE_FAST_ROUNDS), PREVOTE_DOUBLINGS_MAX)
    return PREVOTE_RETRY_S[0] * longer, PREVOTE_RETRY_S[1] * longer


class ConsensusListener(Protocol):
    """Whom the consensus tells what happened; called on the Raft thread."""

    def on_change_applied(self, change: StateChange, replayed: bool) -> None:
        """The ledger applied something."""

    def on_role_changed(self, leading: bool, term: int) -> None:
        """This node became leader or ceased to be it."""


class ElectionMixin:
    """Mixed into the consensus: what begins, allows and forbids an election. Runs on the Raft thread."""

    _settings: RaftSettings
    _journal: Journal
    _listener: ConsensusListener
    _pre_votes: PreVotes
    _deadline: float
    _leader_contact_at: float
    transport: Transport
    membership: Membership
    rejoining: bool
    low_priority = False
    """Whether others had better lead: this one stands later, but it stands, as its log may be the only whole one."""
    _deferred_for_contact_at: float | None = (
        None  # when a leader was last heard of before this member let the others go first
    )
    leader_lost_at: float | None
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftState: int
    _SyncObj__raftLeader: Any
    _SyncObj__raftCurrentTerm: int
    _SyncObj__connectedNodes: set[Any]
    _SyncObj__otherNodes: set[Any]
    _SyncObj__transferInProgress: bool
    _SyncObj__setCurrentTerm: Any
    _SyncObj__setState: Any

    def clock(self) -> float:
        """Monotonic seconds."""
        raise NotImplementedError

    def leader_name(self) -> str | None:
        """The leader this node follows and has a link to, or itself, or None."""
        raise NotImplementedError

    def _request_log_statuses(self, now: float) -> None:
        """See `rejoining`: what a member without memory does instead of standing for election."""
        raise NotImplementedError

    def _on_state_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self._pre_votes.abandon()
        if LEADER in (old, new):
            self._listener.on_role_changed(new == LEADER, self._SyncObj__raftCurrentTerm)

    def _on_peer_death(self, node: Peer) -> None:
        """The leader's connection broke: stand for election soon, one survivor after the other."""
        if self._SyncObj__raftState != FOLLOWER or node != self._SyncObj__raftLeader:
            return
        self.leader_lost_at = time.time()
        names = {peer.id for peer in self._SyncObj__connectedNodes}
        rank = election_rank(self._settings.node_id, node.id, names)
        soon = self.clock() + rank * self._settings.election_stagger_s
        self._SyncObj__raftElectionDeadline = min(self._deadline, soon)

    def _may_start_election(self, now: float) -> bool:
        """Whether the library may stand for election in this tick: its deadline has passed and pre-votes were won.

        If the deadline has passed without them, they are asked for.
        """
        if self._SyncObj__raftState == LEADER or self._SyncObj__raftElectionDeadline >= now:
            return False
        if self.rejoining:
            self._request_log_statuses(now)
            return False
        if self._settings.node_id not in self.membership.addresses:
            self._SyncObj__raftElectionDeadline = now + self._settings.raft_max_timeout_s
            return False
        if self._SyncObj__transferInProgress or self._pre_votes.consume_win() or not self._SyncObj__otherNodes:
            return True
        if self.low_priority and self._deferred_for_contact_at != self._leader_contact_at:
            self._deferred_for_contact_at = self._leader_contact_at
            self._SyncObj__raftElectionDeadline = now + LOW_PRIORITY_DELAY_S
            return False
        if (len(self._SyncObj__connectedNodes) + 1) * 2 > len(self.membership.addresses):
            self._request_pre_votes(now)
        else:  # nobody could win: the first to be linked to a majority shall not have grown tired of asking
            self._SyncObj__raftElectionDeadline = now + random.uniform(*PREVOTE_RETRY_S)
        return False

    def _request_pre_votes(self, now: float) -> None:
        round_number = self._pre_votes.start_round(now, self._settings.node_id)
        self._SyncObj__raftElectionDeadline = now + random.uniform(*prevote_retry_s(self._pre_votes.rounds))
        _, last_index, last_term = self._journal[-1]
        for node in self._SyncObj__otherNodes:
            self.transport.send(
                node,
                {
                    "type": "pre_vote",
                    "term": self._SyncObj__raftCurrentTerm,
                    "last_log_index": last_index,
                    "last_log_term": last_term,
                    "round": round_number,
                },
            )

    def _on_pre_vote(self, node: Peer, message: Message) -> None:
        term = self._SyncObj__raftCurrentTerm
        if message["term"] < term:
            self.transport.send(node, {"type": "higher_term", "term": term})
            return
        complete = is_log_up_to_date(message["last_log_term"], message["last_log_index"], self._journal)
        free = not self.rejoining and not self._has_live_leader()
        if complete and free and self._pre_votes.try_grant(node.id, self.clock()):
            self.transport.send(node, {"type": "pre_vote_granted", "round": message["round"]})

    def _has_live_leader(self) -> bool:
        if self._SyncObj__raftState == LEADER:
            return True
        recently = self.clock() - self._leader_contact_at < self._settings.raft_min_timeout_s
        return recently and self.leader_name() is not None

    def _on_pre_vote_granted(self, node: Peer, message: Message) -> None:
        leading = self._SyncObj__raftState == LEADER
        if not leading and self._pre_votes.record_grant(node.id, message["round"], self._leader_contact_at):
            self._SyncObj__raftElectionDeadline = 0.0

    def _step_down(self, term: int) -> None:
        """Somebody is in a later term: follow into it (Raft, section 5.1)."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
