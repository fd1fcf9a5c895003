"""Safe rejoin of a member that may have lost its log or its votes. It abstains from elections at first.

This applies when the journal was quarantined or the disk is empty. An empty disk may be new or wiped, and the two
cannot be told apart, so both are treated as data loss. Three rules apply:

- The member ignores leaders until it knows a term at least as high as any that it voted in. Otherwise a leader of an
  earlier term could count it toward a quorum against the leader that it helped elect. It queries enough peers to
  intersect every quorum that it was part of. (A quarantined journal keeps its vote file.)
- It votes and campaigns again once it has caught up with a leader that has committed an entry in its own term, because
  everything that it acknowledged is then restored.
- Alternatively, it does so once every other member has reported an empty log: nothing was ever acknowledged, so this is
  the cluster's first start. That requires all members, once. A majority is not enough, because members with wiped disks
  look like new ones.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from flashblocks.raft.journal import EMPTY_LOG_INDEX, REJOINING_FILE, Journal
from flashblocks.raft.replication import Message, election_rank, prevote_retry_s, term_at
from flashblocks.raft.settings import RaftSettings
from flashblocks.raft.syncobj import Library, clock
from flashblocks.raft.transport import Peer
from flashblocks.wire.durable import sync_directory, write_file

if TYPE_CHECKING:
    from flashblocks.raft.membership import Membership

MESSAGES_REQUIRING_STORED_TERM: Final = ("append_entries", "higher_term")
"""Message types that a member ignores until it knows in which terms it may have voted."""
WAIT_LOG_INTERVAL_ROUNDS: Final = 64
"""Query rounds (about 40 s) between log messages that name the members still being waited for."""

_log = logging.getLogger(__name__)


class LogStatus(msgspec.Struct, frozen=True):
    """A member's report of its term, its last log index, and whether it still has all that it acknowledged."""

    term: int
    last_index: int
    intact: bool


class PeerLogStatuses:
    """The latest log status reported by each peer."""

    def __init__(self) -> None:
        self._statuses: dict[str, LogStatus] = {}

    def record(self, member: str, status: LogStatus) -> None:
        """Store a member's status, replacing any earlier one."""
        self._statuses[member] = status

    def safe_term(self, others: Collection[str]) -> int | None:
        """Return a term at least as high as any that this member voted in, or None until enough peers have reported.

        Every quorum that included this member contains `majority - 1` peers, so fewer than that many may be missing.
        Peers that lost data themselves do not count.
        """
        members = len(others) + 1
        needed = min(members - members // 2, len(others))
        if sum(self._statuses[name].intact for name in others if name in self._statuses) < needed:
            return None
        return self.highest_term()

    def highest_term(self) -> int:
        """Return the highest reported term, or 0 if there are no reports."""
        return max((status.term for status in self._statuses.values()), default=0)

    def all_empty(self, others: Collection[str]) -> bool:
        """Return whether every other member has reported an empty log."""
        return all(name in self._statuses and self._statuses[name].last_index <= EMPTY_LOG_INDEX for name in others)

    def unreported(self, others: Collection[str]) -> list[str]:
        """Return the peers that have not reported yet."""
        return sorted(set(others) - set(self._statuses))


def needs_rejoin(directory: Path, journal: Journal) -> bool:
    """Return whether the disk may have lost acknowledged data, and record that in a marker file."""
    marker = directory / REJOINING_FILE
    if not marker.exists() and (journal.fresh or not journal.has_stored_vote):
        write_file(marker, b"rejoining\n")
    return marker.exists()


class Rejoin:
    """Rejoins a member after data loss. `is_active` starts as the result of `needs_rejoin`. Runs on the Raft thread."""

    def __init__(
        self, settings: RaftSettings, journal: Journal, library: Library, membership: Membership, *, is_active: bool
    ) -> None:
        self._settings = settings
        self._journal = journal
        self._library = library
        self._membership = membership
        self._peer_log_statuses = PeerLogStatuses()
        self._log_status_rounds = 0
        self.is_active = is_active

    def _other_voters(self) -> set[str]:
        return set(self._membership.voters) - {self._settings.node_id}

    def request_log_statuses(self, now: float) -> None:
        """Request the log status of all peers and schedule the next round."""
        self._log_status_rounds += 1
        self._library.election_deadline = now + random.uniform(*prevote_retry_s(self._log_status_rounds))
        for node in self._library.other_voters:
            self._library.transport.send(node, {"type": "ask_memory"})
        unreported = self._peer_log_statuses.unreported(self._other_voters())
        if self._log_status_rounds % WAIT_LOG_INTERVAL_ROUNDS == 0:
            _log.warning(
                "%s has an empty or damaged disk and cannot vote yet; waiting for: %s",
                self._settings.node_id,
                ", ".join(unreported) or "a leader to catch up with",
            )
        self._evaluate_log_statuses()

    def send_log_status(self, node: Peer) -> None:
        """Tell a peer this member's term, the end of its log, and whether it is rejoining."""
        self._library.transport.send(
            node,
            {
                "type": "memory",
                "term": self._library.term,
                "last_log_index": self._journal.last_index,
                "whole": not self.is_active,
            },
        )

    def on_log_status(self, node: Peer, message: Message) -> None:
        """Take a peer's response to `request_log_statuses`."""
        if self.is_active:
            self._peer_log_statuses.record(
                node.id, LogStatus(message["term"], message["last_log_index"], message["whole"])
            )
            self._evaluate_log_statuses()

    def _evaluate_log_statuses(self) -> None:
        others = self._other_voters()
        term = self._peer_log_statuses.safe_term(others)
        if term is not None and not self._journal.has_stored_vote:
            self._forfeit_votes_up_to(term)
        empty = self._journal.last_index <= EMPTY_LOG_INDEX and self._peer_log_statuses.all_empty(others)
        # A log that is still being refilled may end at a time when this member was the only voter.
        if empty or (not others and len(self._settings.peers) == 1):
            self._forfeit_votes_up_to(self._peer_log_statuses.highest_term())
            self._finish_rejoin()
            # First start: the first member campaigns first, because a cluster starts that member's group first.
            rank = election_rank(self._settings.node_id, "", others)
            self._library.election_deadline = clock() + rank * self._settings.election_stagger_s

    def _forfeit_votes_up_to(self, term: int) -> None:
        """Store a vote for this node in `term`, because it may already have voted in any term up to that one."""
        self._library.store_term(max(term, self._library.term), self._settings.node_id)

    def finish_if_caught_up(self, message: Message) -> None:
        """Finish rejoining if this member has caught up with a leader that has committed in its own term."""
        committed = self._library.commit_index
        if committed >= message["commit_index"] and term_at(self._journal, committed) == message["term"]:
            self._forfeit_votes_up_to(message["term"])
            self._finish_rejoin()

    def _finish_rejoin(self) -> None:
        self._journal.sync()  # must be durable before the marker is removed
        (self._settings.data_dir / REJOINING_FILE).unlink(missing_ok=True)
        sync_directory(self._settings.data_dir)
        self.is_active = False
        for node in self._library.other_voters:
            self.send_log_status(node)
