"""Safe rejoin of a member that may have lost its log or its votes. Meanwhile it does not campaign.

This applies after a quarantine, and when the disk is empty. An empty disk may be new or wiped, and the two cannot be
told apart, so both are treated as data loss. The member queries its peers (`log_statuses.py`), and these rules apply:

- Without its vote file, it ignores leaders and candidates until it knows a term at least as high as any in which its
  vote can count. Otherwise a leader of an earlier term could count it toward a quorum against the leader that it helped
  elect. A peer that reports its term therefore ignores the vote requests that are still in flight (`VoteFence`).
- It votes only for a candidate whose log is known to be complete. Either the peers' reports show that, or the member
  has lost only its vote or its snapshot, and knows where its log ended.
- The rejoin ends when its log reaches that end, or has caught up with a leader that has committed an entry in its own
  term, because everything that it acknowledged is then restored.
- It also ends once every other member has reported an empty log: nothing was ever acknowledged, so this is the
  cluster's first start. That requires all members, once. A majority is not enough, because members with wiped disks
  look like new ones. The configured peers may be fewer than the voters, so each member stores the voters beside its
  vote, where they survive a quarantine.

Raft's proof does not cover these rules, so `tests/raft/rejoin.pml` models them.

One gap remains. A founder with an empty disk, whose configured peers name only itself, cannot know that the cluster has
grown. It starts a second cluster unless another member dials it within 0.4 s.
"""

import logging
import math
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.raft.journal import (
    EMPTY_LOG_INDEX,
    QUARANTINE_PREFIX,
    REJOINING_FILE,
    Journal,
    LogPosition,
    encode_sector,
    mark_rejoining,
    read_sector_if_intact,
)
from flashblocks.raft.log_statuses import LogStatus, PeerLogStatuses
from flashblocks.raft.membership import Configuration, Membership
from flashblocks.raft.replication import Message, election_rank, prevote_retry_s, term_at
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.syncobj import Library, clock
from flashblocks.raft.transport import Peer
from flashblocks.wire.durable import sync_directory, write_file

MEMBERS_FILE: Final = "members"
MESSAGES_REQUIRING_STORED_TERM: Final = ("append_entries", "higher_term")
"""Message types that a member ignores until it knows in which terms it may have voted."""
WAIT_LOG_INTERVAL_ROUNDS: Final = 64
"""Query rounds (about 40 s) between log messages that name the members still being waited for."""

_log = logging.getLogger(__name__)


def needs_rejoin(directory: Path, journal: Journal) -> bool:
    """Return whether the disk may have lost acknowledged data, and record that in a marker file."""
    marker = directory / REJOINING_FILE
    if not marker.exists() and (journal.fresh or not journal.has_stored_vote):
        mark_rejoining(directory, journal.end if journal.last_index > EMPTY_LOG_INDEX else None)
    return marker.exists()


class VoteFence:
    """Identifies the vote requests that may have been sent before this member reported its term to a rejoining peer.

    That peer may have granted the same request, and forgotten it. A candidate sends all its requests at once, and a
    link keeps their order. A request is thus newer than the report if it follows the response to a later ping. Nothing
    is stored, because no request survives this member's restart.
    """

    def __init__(self, ping_all: Callable[[], None]) -> None:
        self._ping_all = ping_all
        self._reported_at = -math.inf
        self._informed: set[str] = set()
        self._pinged_at: dict[str, float] = {}  # the last ping to which each peer has responded

    def on_connected(self, name: str) -> None:
        """Handle a new link, whose peer may have restarted."""
        self._informed.discard(name)

    def on_report(self, name: str) -> None:
        """Handle a report to a peer. Only the first on a link counts, so that repeated queries stop no election."""
        if name not in self._informed:
            self._informed.add(name)
            self._reported_at = clock()
            self._ping_all()

    def on_pong(self, name: str, pinged_at: float) -> None:
        """Handle a peer's response to a ping."""
        self._pinged_at[name] = pinged_at

    def blocks(self, candidate: str) -> bool:
        """Return whether this candidate's request may be older than a report."""
        return self._pinged_at.get(candidate, -math.inf) < self._reported_at


class Rejoin:
    """Rejoins a member after data loss. `is_active` starts as the result of `needs_rejoin`. Runs on the Raft thread."""

    def __init__(
        self,
        settings: RaftSettings,
        journal: Journal,
        library: Library,
        membership: Membership,
        fence: VoteFence,
        *,
        is_active: bool,
    ) -> None:
        self._settings = settings
        self._journal = journal
        self._library = library
        self._membership = membership
        self._fence = fence
        self._statuses = PeerLogStatuses(settings.node_id)
        self._log_status_rounds = 0
        self._stored = read_sector_if_intact(settings.data_dir / MEMBERS_FILE, Configuration)
        self._former_log_end = read_sector_if_intact(settings.data_dir / REJOINING_FILE, LogPosition)
        self._listens_until = clock() + settings.raft_max_timeout_s
        self.is_active = is_active

    @property
    def acknowledged_end(self) -> LogPosition | None:
        """A position that no entry acknowledged by this member exceeds, or None if it has lost that knowledge."""
        if self.is_active:
            return self._former_log_end and max(self._former_log_end, self._journal.end)
        return self._journal.end

    @property
    def _known_term(self) -> int:
        return max(self._library.term, (self.acknowledged_end or self._journal.end).term)

    def _other_voters(self) -> set[str]:
        return set((self._stored or self._membership).voters) - {self._settings.node_id}

    def store_configuration(self) -> None:
        """Store the log's configuration, unless it may be an old one of a log that is being refilled."""
        current = self._membership.configuration
        is_newer = self._stored is not None and self._membership.is_stored and current.version >= self._stored.version
        if current != self._stored and (is_newer or not self.is_active):
            write_file(self._settings.data_dir / MEMBERS_FILE, encode_sector(current))
            self._stored = current

    def may_vote_for(self, request: Message) -> bool:
        """Return whether the log of a candidate has every committed entry that this member may have lost."""
        if not self.is_active:
            return True
        sufficient = (self._former_log_end, self._statuses.complete_log_end(self._other_voters(), self._stored))
        offered = LogPosition(request["last_log_term"], request["last_log_index"])
        return self._journal.has_stored_vote and any(end is not None and offered >= end for end in sufficient)

    def request_log_statuses(self, now: float) -> None:
        """Request the log status of all peers and schedule the next round."""
        self._log_status_rounds += 1
        self._library.election_deadline = now + random.uniform(*prevote_retry_s(self._log_status_rounds))
        for node in self._library.linked_nodes():
            self._library.transport.send(node, {"type": "ask_memory"})
        if self._log_status_rounds % WAIT_LOG_INTERVAL_ROUNDS == 0:
            _log.warning(
                "%s has an empty or damaged disk and cannot vote yet; waiting for: %s",
                self._settings.node_id,
                ", ".join(self._statuses.unreported(self._other_voters())) or "a leader to catch up with",
            )
        self._evaluate_log_statuses()

    def send_log_status(self, node: Peer) -> None:
        """Send a peer this member's term, the end and the configuration of its log, and whether it is rejoining."""
        self._fence.on_report(node.id)
        end = self._journal.end
        status = LogStatus(
            self._known_term, end.last_index, not self.is_active, end.term, self._membership.configuration
        )
        self._library.transport.send(node, {"type": "memory", **msgspec.to_builtins(status)})

    def on_log_status(self, node: Peer, status: LogStatus) -> None:
        """Take a peer's response to `request_log_statuses`."""
        if self.is_active:
            self._statuses.record(node.id, status)
            self._evaluate_log_statuses()

    def _evaluate_log_statuses(self) -> None:
        own = self._settings.node_id
        others = self._other_voters()
        configured = self._settings.peers.keys() - {own}
        known = {*others, *configured, *self._membership.voters, *self._statuses.configuration.voters} - {own}
        if not known and self._must_wait_for_unknown_voters():
            return
        term = self._statuses.safe_term(others, knows_log_end=self._former_log_end is not None)
        if term is not None and not self._journal.has_stored_vote:
            self._forfeit_votes_up_to(term)
        is_empty = self._journal.last_index <= EMPTY_LOG_INDEX and self._statuses.all_empty(known)
        if not known or (is_empty and known == configured):
            self._finish_rejoin(self._statuses.highest_term())
            # First start: the first member campaigns first, because a cluster starts that member's group first.
            rank = election_rank(own, "", known)
            self._library.election_deadline = clock() + rank * self._settings.election_stagger_s
        elif self._has_former_log() and self._journal.has_stored_vote:
            self._finish_rejoin(self._library.term)

    def _must_wait_for_unknown_voters(self) -> bool:
        """Return whether a member without peers may be the founder of a grown cluster, whose members will dial it."""
        if self._stored is not None or self._has_former_log():
            return False
        if clock() < self._listens_until:
            self._library.election_deadline = self._listens_until
            return True
        quarantines = sorted(map(str, self._settings.data_dir.glob(f"{QUARANTINE_PREFIX}*")))
        if quarantines and self._log_status_rounds % WAIT_LOG_INTERVAL_ROUNDS == 2:  # the first round after listening
            _log.warning("the voters are unknown; if this member was the only one, remove %s", ", ".join(quarantines))
        return bool(quarantines)

    def _has_former_log(self) -> bool:
        return self._former_log_end is not None and self._journal.end >= self._former_log_end

    def _forfeit_votes_up_to(self, term: int) -> None:
        """Store a vote in `term`, because this member may already have voted in any term up to that one."""
        term = max(term, self._known_term)
        if term > self._journal.getCurrentTerm() or self._journal.getVotedForNodeId() is None:
            self._library.store_term(term, self._settings.node_id)

    def finish_if_caught_up(self, message: Message) -> None:
        """Finish rejoining if this member has its former log, or all that a leader has committed in its own term."""
        committed = self._library.commit_index
        is_caught_up = committed >= message["commit_index"] and term_at(self._journal, committed) == message["term"]
        if is_caught_up or self._has_former_log():
            self._finish_rejoin(message["term"])

    def _finish_rejoin(self, term: int) -> None:
        self._forfeit_votes_up_to(term)
        self._journal.sync()  # must be durable before the marker is removed
        self.is_active = False
        self.store_configuration()
        (self._settings.data_dir / REJOINING_FILE).unlink(missing_ok=True)
        sync_directory(self._settings.data_dir)
        for node in self._library.other_voters:
            self.send_log_status(node)
