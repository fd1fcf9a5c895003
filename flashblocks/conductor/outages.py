"""Tell the end of an outage, during which an operator may have overridden a peer, from an ordinary failover."""

from typing import Final

OUTAGE_S_MIN: Final = 1.0
"""Longer than an election and than the interval between ticks."""


class OutageDetector:
    """Notices that this node has had no leader for some time. A process that did not run has had none either."""

    def __init__(self) -> None:
        self.is_recovering = True
        """Whether the chain has yet to run normally since the last outage."""
        self._may_be_partitioned = False
        self._had_leader_at = self._outage_at = float("-inf")

    def observe(self, now: float, *, has_leader: bool) -> None:
        """Record whether this node knows a Raft leader. Call this at least with every tick."""
        if now - self._had_leader_at > OUTAGE_S_MIN:
            self.is_recovering = True
            self._outage_at = now
        if has_leader:
            self._had_leader_at = now

    def on_leader_silent(self, now: float) -> None:
        """Record that the leadership has ended in a timeout, as it does in a network outage of any length."""
        self._may_be_partitioned = True
        self._outage_at = now

    def suspects_override(self, *, is_paused: bool) -> bool:
        """Return whether a new leader must look for a standalone peer.

        A brief outage looks like a failover, which must not be delayed. A paused leader delays nothing.
        """
        return self.is_recovering or (is_paused and self._may_be_partitioned)

    def on_commit(self, now: float) -> None:
        """Record a commit. The first ones after an outage prove nothing, because their entries may predate it."""
        if now - self._outage_at > OUTAGE_S_MIN:
            self.is_recovering = self._may_be_partitioned = False
