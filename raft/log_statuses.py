"""What a rejoining member may conclude from its peers' reports. This module does no I/O.

`tests/raft/rejoin.pml` models these rules. Change and check the model first.

A peer is intact unless it is rejoining too.

- A member that lost its vote follows a leader once a majority of the voters are intact and have reported their terms.
  If all members have reported, half suffice, or none if the member knows where its own log ended.
- Among at most four voters, it votes once half of them are intact, and the candidate's log reaches all of theirs. All
  members must have reported, unless the member has stored the same membership.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from flashblocks.raft.journal import EMPTY_LOG_INDEX, LogPosition
from flashblocks.raft.membership import Configuration

EARLY_VOTERS_MAX: Final = 4
"""Among more voters, a candidate could win without any member that has received an entry since it reported."""


class LogStatus(msgspec.Struct, frozen=True, rename={"last_index": "last_log_index", "intact": "whole"}):
    """A member's report of its term, the end of its log, and whether it still has all that it acknowledged."""

    term: int
    last_index: int
    intact: bool
    last_term: int
    configuration: Configuration

    @property
    def log_end(self) -> LogPosition:
        """The position of the member's last entry."""
        return LogPosition(self.last_term, self.last_index)


class PeerLogStatuses:
    """The latest log status reported by each peer.

    The methods take `others`, the other voters that this member knows of. They may be outdated, so the configuration
    of the newest intact log counts too.
    """

    def __init__(self, node_id: str = "") -> None:
        self._node_id = node_id
        self._statuses: dict[str, LogStatus] = {}

    def record(self, member: str, status: LogStatus) -> None:
        """Store a member's status, replacing any earlier one."""
        self._statuses[member] = status

    @property
    def _intact(self) -> dict[str, LogStatus]:
        return {name: status for name, status in self._statuses.items() if status.intact}

    @property
    def configuration(self) -> Configuration:
        """The configuration of the newest intact log. It has no members until a peer has reported one."""
        newest = max(self._intact.values(), key=lambda status: status.log_end, default=None)
        return Configuration() if newest is None else newest.configuration

    def _intersects_every_quorum(self, others: Collection[str]) -> bool:
        """Return whether every quorum that included this member has another member that has reported an intact log."""
        known = (set(others), set(self.configuration.voters) - {self._node_id})
        return all(2 * len(peers.intersection(self._intact)) > len(peers) for peers in known if peers)

    def safe_term(self, others: Collection[str], *, knows_log_end: bool = False) -> int | None:
        """Return a term at least as high as any in which this member's vote can count, or None until that is known.

        A silent member may have a membership change that the others lack. Only a majority of the voters is then
        certain to intersect its quorums.

        Args:
            knows_log_end: Whether this member still knows the term of every entry that it acknowledged.
        """
        if self.unreported(others):
            voters = set(self.configuration.voters)
            has_majority = not voters or 2 * len(voters.intersection(self._intact)) > len(voters)
            is_known = has_majority and self._intersects_every_quorum(others)
        else:
            is_known = knows_log_end or self._intersects_every_quorum(others)
        return self.highest_term() if is_known else None

    def complete_log_end(self, others: Collection[str], stored: Configuration | None) -> LogPosition | None:
        """Return the end of a log that has every committed entry, or None if the reports show none.

        A member may be silent only if this one has `stored` the same configuration, and so took part in no later one.
        """
        if len(self.configuration.voters) > EARLY_VOTERS_MAX:
            return None
        if not self._intersects_every_quorum(others) or (self.unreported(others) and stored != self.configuration):
            return None
        return max((each.log_end for each in self._intact.values()), default=None)

    def highest_term(self) -> int:
        """Return the highest reported term, or 0 if there are no reports."""
        return max((status.term for status in self._statuses.values()), default=0)

    def all_empty(self, others: Collection[str]) -> bool:
        """Return whether every other member has reported an empty log."""
        return all(name in self._statuses and self._statuses[name].last_index <= EMPTY_LOG_INDEX for name in others)

    def unreported(self, others: Collection[str]) -> list[str]:
        """Return the members that have not reported yet."""
        return sorted({*others, *self.configuration.members} - {self._node_id, *self._statuses})
