"""How the leader of each term ended, as one member saw it. This feeds traces only and never affects an election.

A transfer cannot be inferred from an election, so the leader announces it to every member (`leader_notice`). Anything
else is a failure: the leader's connection closed, or its heartbeats stopped. A hung process, a partition and a dead
host all look like the latter.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

import msgspec

CONDUCTOR: Final = "conductor"


class Cause(StrEnum):
    """Why leadership moved; the values of the span attribute `failover.cause`."""

    START = "start"
    """No earlier leader is known."""
    LEADER_LOST = "leader lost"
    """The leader's conductor failed or became unreachable, and the others held an election."""
    UNHEALTHY = "unhealthy"
    """The leader transferred leadership because a component of its group failed."""
    TRANSFER = "transfer"
    """The leader transferred leadership on request."""


class LeaderLoss(msgspec.Struct, frozen=True, omit_defaults=True):
    """Why a leadership ends. `component` is the failed component of the leader's group, or empty if none failed."""

    cause: Cause
    component: str
    reason: str
    cut_off_s: float = 0.0
    """For how long the leader's flashblocks have reached no proxy."""


CONNECTION_CLOSED: Final = LeaderLoss(Cause.LEADER_LOST, CONDUCTOR, "connection closed")
NO_HEARTBEAT: Final = LeaderLoss(Cause.LEADER_LOST, CONDUCTOR, "no heartbeat: hung, partitioned or host down")
QUORUM_LOST: Final = LeaderLoss(Cause.LEADER_LOST, CONDUCTOR, "lost contact with the quorum")
DISK_FULL: Final = LeaderLoss(Cause.LEADER_LOST, CONDUCTOR, "disk full")
LOOP_BLOCKED: Final = LeaderLoss(Cause.UNHEALTHY, CONDUCTOR, "event loop blocked")

LeaderLossCallback = Callable[[int, LeaderLoss | None], None]
"""Called with (term, loss). None means that the term's leader leads: it is new, or it was not lost after all."""


class LeaderWatch:
    """Follows the current leader and reports its loss once, or again if a transfer turns into a failure."""

    def __init__(self, node: str, on_change: LeaderLossCallback) -> None:
        self._on_change = on_change
        self._node = node
        self._leader: str | None = None
        self._term = -1
        self._loss: LeaderLoss | None = None

    def on_leader_contact(self, leader: str, term: int) -> None:
        """Record a heartbeat from `leader`, or this member's own election."""
        if term != self._term:
            self.on_election_timeout(term)  # another member timed out first
            self._leader = leader
            self._term = term
            self._report(None)
        elif self._has_failed:
            self._report(None)

    def on_notice(self, term: int, loss: LeaderLoss | None) -> None:
        """Record the leader's announcement that it is leaving or, with None, that it stays after all."""
        if term == self._term:
            self._report(loss)

    def on_connection_closed(self, node: str, term: int) -> None:
        """Record that `node` closed its connection while this member is in `term`."""
        if node == self._leader:
            self._on_failure(term, CONNECTION_CLOSED)

    def on_election_timeout(self, term: int) -> None:
        """Record that this member, in `term`, has waited too long for a heartbeat."""
        self._on_failure(term, QUORUM_LOST if self._leader == self._node else NO_HEARTBEAT)

    def _on_failure(self, term: int, loss: LeaderLoss) -> None:
        # A transfer that has led to a later term succeeded, whatever becomes of the old leader.
        if self._leader is not None and (self._loss is None or (term == self._term and not self._has_failed)):
            self._report(loss)

    @property
    def _has_failed(self) -> bool:
        return self._loss is not None and self._loss.cause is Cause.LEADER_LOST

    def _report(self, loss: LeaderLoss | None) -> None:
        self._loss = loss
        self._on_change(self._term, loss)
