"""When a member starts an election. PySyncObj then requests and counts the votes.

Elections start with a pre-vote, so that a node returning from a partition does not depose a healthy leader. When the
leader's connection breaks, the remaining members start elections immediately, in staggered order. Every wait allows
for the round trips of the exchange that it awaits, so that the first candidate wins with one pre-vote and one vote.
The others offer it their pre-votes when they lose the leader, because its request would take another round trip.

A log without stored members may have been written by fewer voters than are configured now, so a majority of them need
not have its newest entries. The first election on such a log therefore waits for the pre-votes of all voters.
"""

import math
import random
from typing import Final

from flashblocks.raft.journal import EMPTY_LOG_INDEX, Journal
from flashblocks.raft.leader_loss import LeaderLossCallback, LeaderWatch
from flashblocks.raft.membership import Membership
from flashblocks.raft.rejoin import Rejoin
from flashblocks.raft.replication import (
    PREVOTE_RETRY_S,
    Message,
    PreVotes,
    election_rank,
    is_log_up_to_date,
    prevote_retry_s,
)
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.syncobj import FOLLOWER, LEADER, Library, clock
from flashblocks.raft.transport import Peer

LOW_PRIORITY_DELAY_S: Final = 0.25
"""Extra delay before a low-priority member starts an election; about the time another member needs to win."""
PREVOTE_HOLD_S: Final = 0.05
"""How long a granted pre-vote excludes other candidates; about the length of an election on a busy machine."""
ELECTION_ROUND_TRIPS: Final = 2
"""The pre-vote and the vote, by which both of these waits grow."""
UNANIMOUS_ELECTION_S_MAX: Final = 20.0
"""How long after its start a node whose log has no stored members waits for all voters, before a majority suffices."""
OFFER_ROUND: Final = -1
"""The round of a pre-vote that was granted without a request."""
NEVER: Final = float("inf")


class Elections:
    """Starts, permits and suppresses one member's elections. Runs on the Raft thread."""

    def __init__(
        self,
        settings: RaftSettings,
        journal: Journal,
        library: Library,
        membership: Membership,
        rejoin: Rejoin,
        on_leader_loss: LeaderLossCallback,
    ) -> None:
        self._settings = settings
        self._journal = journal
        self._library = library
        self._membership = membership
        self._rejoin = rejoin
        self.pre_votes = PreVotes(len(settings.peers), PREVOTE_HOLD_S)
        self.leader_watch = LeaderWatch(settings.node_id, on_leader_loss)
        self.low_priority = False
        """Whether others campaign first. This member still campaigns, as it may have the only complete log."""
        self.is_loop_blocked = False
        self._started_at = self._deadline = clock()
        self._leader_contact_at = -math.inf
        self._deferred_for_contact_at: float | None = None  # the last leader contact for which this member has deferred
        self._offers: dict[str, tuple[Message, float]] = {}  # the last of each member, and when it came
        self._early_request: tuple[Peer, Message, float] | None = None
        """The first recent request for a pre-vote that came while the leader seemed alive, and when it came."""

    def set_timeouts(self, settings: RaftSettings) -> None:
        """Use the timeouts of these settings from now on."""
        self._settings = settings
        self.pre_votes.hold_s = PREVOTE_HOLD_S + ELECTION_ROUND_TRIPS * self._round_trip_s

    @property
    def _round_trip_s(self) -> float:
        return self._settings.round_trip_ms / 1000

    def start(self) -> None:
        """Schedule the first pre-vote. It is not disruptive, so it need not wait a full election timeout."""
        self._library.election_deadline = clock() + random.uniform(*PREVOTE_RETRY_S)

    def tick(self, now: float, wait_s_max: float) -> None:
        """Run one iteration of the library, which may start an election only if the rules here allow it."""
        library = self._library
        may_campaign = self._may_start_election(now)
        self._deadline = library.election_deadline
        if not may_campaign:
            library.election_deadline = NEVER  # however long this thread stalls before the library checks
        library.tick(wait_s_max if library.role == LEADER else min(wait_s_max, max(0.0, self._deadline - now)))
        if library.election_deadline == NEVER:
            library.election_deadline = self._deadline

    def on_elected(self) -> None:
        """Handle this member's own election."""
        self.pre_votes.abandon()
        self.leader_watch.on_leader_contact(self._settings.node_id, self._library.term)

    def on_leader_contact(self, leader: str, term: int) -> None:
        """Handle a message from the current leader."""
        self._leader_contact_at = clock()
        self.leader_watch.on_leader_contact(leader, term)
        self.pre_votes.abandon()

    def on_partial_message(self, leader: str) -> None:
        """Handle bytes from the current leader that complete no message. They count as a heartbeat."""
        self.on_leader_contact(leader, self._library.term)
        if not self._library.is_transfer_target:
            timeout_s = random.uniform(self._settings.raft_min_timeout_s, self._settings.raft_max_timeout_s)
            self._library.election_deadline = clock() + timeout_s

    def leader_name(self) -> str | None:
        """Return the name of the leader if it is this node or is connected, otherwise None. Thread-safe."""
        leader = self._library.leader
        if leader is None or (leader.id != self._settings.node_id and leader not in self._library.connected):
            return None
        return leader.id

    def on_peer_death(self, node: Peer) -> None:
        """Schedule an early election, staggered by rank, if the leader's connection broke."""
        self.leader_watch.on_connection_closed(node.id, self._library.term)
        if self._library.role != FOLLOWER or node != self._library.leader:
            return
        names = {peer.id for peer in self._library.connected & self._library.other_voters}
        rank = election_rank(self._settings.node_id, node.id, names)
        soon = clock() + rank * self._settings.election_stagger_s
        self._library.election_deadline = min(self._deadline, soon)
        if (request := self._recent_early_request()) is not None:
            self.on_pre_vote(*request)
        if rank and not self._rejoin.is_active and self._settings.node_id in self._membership.voters:
            first = min(self._library.connected & self._library.other_voters - {node}, key=lambda peer: peer.id)
            self._library.transport.send(first, self._describe_log("pre_vote_granted", OFFER_ROUND))

    def _recent_early_request(self) -> tuple[Peer, Message] | None:
        early = self._early_request
        return early[:2] if early is not None and clock() - early[2] < self.pre_votes.hold_s else None

    def _may_start_election(self, now: float) -> bool:
        """Return whether PySyncObj may start an election in this tick: the deadline passed and a pre-vote was won.

        If the deadline has passed without a won pre-vote, request pre-votes.
        """
        if self._library.role == LEADER or self._library.election_deadline >= now:
            return False
        if not self._library.is_transfer_target:
            self.leader_watch.on_election_timeout(self._library.term)
        if self._rejoin.is_active:
            self._rejoin.request_log_statuses(now)
            return False
        if self._settings.node_id not in self._membership.voters:
            self._library.election_deadline = now + self._settings.raft_max_timeout_s
            return False
        if self._library.is_transfer_target or self.pre_votes.consume_win() or not self._library.other_voters:
            return True
        if (self.low_priority or self.is_loop_blocked) and self._deferred_for_contact_at != self._leader_contact_at:
            self._deferred_for_contact_at = self._leader_contact_at
            self._library.election_deadline = now + LOW_PRIORITY_DELAY_S + ELECTION_ROUND_TRIPS * self._round_trip_s
            return False
        if self.is_quorum_connected():
            self._request_pre_votes(now)
        else:  # no quorum is connected: do not count a round, so that the backoff is still short when one connects
            self._library.election_deadline = now + random.uniform(*PREVOTE_RETRY_S)
        return False

    def is_quorum_connected(self) -> bool:
        """Return whether this member and those connected to it are a majority of the voters."""
        return self._membership.is_quorum([self._settings.node_id, *(node.id for node in self._library.connected)])

    def _request_pre_votes(self, now: float) -> None:
        round_number = self.pre_votes.start_round(now, self._settings.node_id)
        self._library.election_deadline = (
            now + self._round_trip_s + random.uniform(*prevote_retry_s(self.pre_votes.rounds))
        )
        for node in self._library.other_voters:
            self._library.transport.send(node, self._describe_log("pre_vote", round_number))
        self._count_offers()

    def _describe_log(self, kind: str, round_number: int) -> Message:
        last_term, last_index = self._journal.end
        position = {"last_log_index": last_index, "last_log_term": last_term}
        return {"type": kind, "term": self._library.term, **position, "round": round_number}

    def on_pre_vote(self, node: Peer, message: Message) -> None:
        """Grant a pre-vote if this member knows no live leader, and the candidate's log is complete."""
        term = self._library.term
        if message["term"] < term:
            self._library.transport.send(node, {"type": "higher_term", "term": term})
            return
        last_term, last_index = message["last_log_term"], message["last_log_index"]
        if not is_log_up_to_date(last_term, last_index, self._journal) or not self._rejoin.may_vote_for(message):
            return
        is_longer = is_log_up_to_date(last_term, last_index - 1, self._journal)
        if self._has_live_leader():
            if self._recent_early_request() is None:  # a candidate near the leader notices its death first
                self._early_request = node, message, clock()
        elif self.pre_votes.try_grant(node.id, clock(), has_longer_log=is_longer):
            self._library.transport.send(node, {"type": "pre_vote_granted", "round": message["round"]})
            self._library.election_deadline = max(self._library.election_deadline, clock() + self.pre_votes.hold_s)

    def _has_live_leader(self) -> bool:
        if self._library.role == LEADER:
            return True
        recently = clock() - self._leader_contact_at < self._settings.raft_min_timeout_s
        return recently and self.leader_name() is not None

    def on_pre_vote_granted(self, node: Peer, message: Message) -> None:
        """Count a pre-vote, and let the next tick start the election if it wins the round."""
        if message["round"] == OFFER_ROUND:
            self._offers[node.id] = message, clock()
            self._count_offers()
        else:
            self._count_grant(node.id, message["round"])

    def _count_offers(self) -> None:
        """Count the recent offers of the members that would grant a request, if this member is asking for any."""
        for name, (offer, received_at) in self._offers.items():
            is_current = offer["term"] == self._library.term and clock() - received_at < self.pre_votes.hold_s
            if is_current and self._journal.end >= (offer["last_log_term"], offer["last_log_index"]):
                self._count_grant(name, self.pre_votes.open_round)

    def _count_grant(self, name: str, round_number: int | None) -> None:
        if self._library.role != LEADER and round_number is not None:
            unanimous = self._needs_all_voters()
            if self.pre_votes.record_grant(name, round_number, self._leader_contact_at, unanimous=unanimous):
                self._library.election_deadline = 0.0

    def _needs_all_voters(self) -> bool:
        is_first_election = self._leader_contact_at < self._started_at
        is_unstored = not self._membership.is_stored and self._journal.last_index > EMPTY_LOG_INDEX
        return is_first_election and is_unstored and clock() - self._started_at < UNANIMOUS_ELECTION_S_MAX
