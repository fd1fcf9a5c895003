"""Election timing: when a member starts an election, implemented on top of PySyncObj's state.

Elections start with a pre-vote, so that a node returning from a partition does not depose a healthy leader. When the
leader's connection breaks, the remaining members start elections immediately, in staggered order.

A log without stored members may have been written by fewer voters than are configured now, so a majority of them need
not have its newest entries. The first election on such a log therefore waits for the pre-votes of all voters.
"""

from __future__ import annotations

import random
from typing import Any, Final, Protocol

from flashblocks.raft.journal import EMPTY_LOG_INDEX, Journal
from flashblocks.raft.leader_loss import LeaderWatch
from flashblocks.raft.membership import Membership
from flashblocks.raft.replication import Message, PreVotes, election_rank, is_log_up_to_date
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.transport import Peer, Transport
from flashblocks.replicated_state.commands import StateChange

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2

PREVOTE_RETRY_S: Final = (0.04, 0.08)
"""Range of the random delay before a failed pre-vote is retried. A pre-vote does not disrupt other members."""
PREVOTE_FAST_ROUNDS: Final = 3
PREVOTE_DOUBLINGS_MAX: Final = 3
"""How often the retry delay doubles after the fast rounds have failed, up to a delay of 0.64 s.

Responses take a round trip, which between distant hosts is longer than the fast rounds wait.
"""
LOW_PRIORITY_DELAY_S: Final = 0.25
"""Extra delay before a low-priority member starts an election; about the time another member needs to win."""
PREVOTE_HOLD_S: Final = 0.05
"""How long a granted pre-vote excludes other candidates; about the length of an election on a busy machine."""
UNANIMOUS_ELECTION_S_MAX: Final = 20.0
"""How long after its start a node whose log has no stored members waits for all voters, before a majority suffices."""


def prevote_retry_s(rounds: int) -> tuple[float, float]:
    """Return the range of the delay, in seconds, before the next pre-vote after `rounds` without a leader."""
    longer = 2 ** min(max(0, rounds - PREVOTE_FAST_ROUNDS), PREVOTE_DOUBLINGS_MAX)
    return PREVOTE_RETRY_S[0] * longer, PREVOTE_RETRY_S[1] * longer


class ConsensusListener(Protocol):
    """Receiver of notifications from `Consensus`; called on the Raft thread."""

    def on_change_applied(self, change: StateChange, replayed: bool) -> None:
        """Handle a change applied by the state machine."""

    def on_role_changed(self, leading: bool, term: int) -> None:
        """Handle this node gaining or losing leadership."""


class ElectionMixin:
    """The part of `Consensus` that starts, permits and suppresses elections. Runs on the Raft thread."""

    _settings: RaftSettings
    _journal: Journal
    _listener: ConsensusListener
    _pre_votes: PreVotes
    _deadline: float
    _leader_contact_at: float
    _started_at: float
    transport: Transport
    membership: Membership
    rejoining: bool
    low_priority = False
    """Whether to let other members campaign first. This one still campaigns, as it may have the only complete log."""
    _deferred_for_contact_at: float | None = None  # the last leader contact for which this member has already deferred
    leader_watch: LeaderWatch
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
        """Return the monotonic time in seconds."""
        raise NotImplementedError

    def leader_name(self) -> str | None:
        """Return the name of the leader if it is this node or is connected, otherwise None."""
        raise NotImplementedError

    def _request_log_statuses(self, now: float) -> None:
        """Query the peers' log statuses, which a rejoining member does instead of campaigning; see `rejoin`."""
        raise NotImplementedError

    def _on_state_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self._pre_votes.abandon()
            self.leader_watch.on_leader_contact(self._settings.node_id, self._SyncObj__raftCurrentTerm)
        if LEADER in (old, new):
            self._listener.on_role_changed(new == LEADER, self._SyncObj__raftCurrentTerm)

    def _on_peer_death(self, node: Peer) -> None:
        """Schedule an early election, staggered by rank, if the leader's connection broke."""
        self.leader_watch.on_connection_closed(node.id, self._SyncObj__raftCurrentTerm)
        if self._SyncObj__raftState != FOLLOWER or node != self._SyncObj__raftLeader:
            return
        names = {peer.id for peer in self._SyncObj__connectedNodes & self._SyncObj__otherNodes}
        rank = election_rank(self._settings.node_id, node.id, names)
        soon = self.clock() + rank * self._settings.election_stagger_s
        self._SyncObj__raftElectionDeadline = min(self._deadline, soon)

    def _may_start_election(self, now: float) -> bool:
        """Return whether PySyncObj may start an election in this tick: the deadline passed and a pre-vote was won.

        If the deadline has passed without a won pre-vote, request pre-votes.
        """
        if self._SyncObj__raftState == LEADER or self._SyncObj__raftElectionDeadline >= now:
            return False
        if not self._SyncObj__transferInProgress:
            self.leader_watch.on_election_timeout(self._SyncObj__raftCurrentTerm)
        if self.rejoining:
            self._request_log_statuses(now)
            return False
        if self._settings.node_id not in self.membership.voters:
            self._SyncObj__raftElectionDeadline = now + self._settings.raft_max_timeout_s
            return False
        if self._SyncObj__transferInProgress or self._pre_votes.consume_win() or not self._SyncObj__otherNodes:
            return True
        if self.low_priority and self._deferred_for_contact_at != self._leader_contact_at:
            self._deferred_for_contact_at = self._leader_contact_at
            self._SyncObj__raftElectionDeadline = now + LOW_PRIORITY_DELAY_S
            return False
        if self._is_quorum_connected():
            self._request_pre_votes(now)
        else:  # no quorum is connected: do not count a round, so that the backoff is still short when one connects
            self._SyncObj__raftElectionDeadline = now + random.uniform(*PREVOTE_RETRY_S)
        return False

    def _is_quorum_connected(self) -> bool:
        return self.membership.is_quorum([self._settings.node_id, *(node.id for node in self._SyncObj__connectedNodes)])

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
        if not leading and self._pre_votes.record_grant(
            node.id, message["round"], self._leader_contact_at, unanimous=self._needs_all_voters()
        ):
            self._SyncObj__raftElectionDeadline = 0.0

    def _needs_all_voters(self) -> bool:
        is_first_election = self._leader_contact_at < self._started_at
        is_unstored = not self.membership.is_stored and self._journal.last_index > EMPTY_LOG_INDEX
        return is_first_election and is_unstored and self.clock() - self._started_at < UNANIMOUS_ELECTION_S_MAX

    def _step_down(self, term: int) -> None:
        """Become a follower in a higher term that a peer reported (Raft, section 5.1)."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
