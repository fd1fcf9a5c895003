"""Health of the local group, distinguishing its own faults from a chain that is stalled for every group.

op-conductor checks only its own node, so all followers look unhealthy when the leader stalls. Here, an old head is
attributed to the chain if the replicated state has no newer block, and to this group only if the head is behind the
committed head.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.lag import HeadHistory, is_in_sync

ROLLUP_BOOST_HEALTHY: Final = 200
ROLLUP_BOOST_PARTIAL: Final = 206
ROLLUP_BOOST_UNAVAILABLE: Final = 503


class UnhealthyReason(Enum):
    """Why a group is unhealthy. The value is op-conductor's error text where one exists."""

    NONE = ""
    STARTING = "nothing is known about the sequencer yet"
    CONNECTION_DOWN = "cannot connect to sequencer rpc endpoints"
    LAGGING = "sequencer is not healthy"
    SAFE_HEAD_OLD = "sequencer is not healthy: the safe head is too old"
    FEW_PEERS = "sequencer is not healthy: too few peers"
    CHAIN_STALLED = "sequencer is not healthy: the chain stands still"
    NO_PROGRESS = "sequencer is not healthy: it leads and publishes nothing"
    OTHER_FORKS = "sequencer is not healthy: a majority has other fork times"
    WRONG_CLOCK = "sequencer is not healthy: its clock differs from the majority's"
    CLOCKS_DISAGREE = "sequencer is not healthy: the clocks differ, and no majority shows which is wrong"
    DISK_SLOW = "sequencer is not healthy: its disk is slow"
    STARVED = "sequencer is not healthy: it is starved of CPU"
    ROLLUP_BOOST_DOWN = "cannot connect to rollup boost endpoint"
    ROLLUP_BOOST_UNHEALTHY = "rollup boost is not healthy"
    ROLLUP_BOOST_PARTIAL = "rollup boost is partially healthy"


class Readiness(Enum):
    """How suitable a group is to lead; a higher value is better."""

    UNABLE = 0
    """Known to be unable to lead: paused, disconnected, or its op-node, rollup-boost or execution client is down."""
    BEHIND = 1
    """Running, but behind the committed head or stuck."""
    UNKNOWN = 2
    """Connected, but its health is unknown."""
    WITHOUT_BUILDER = 3
    """Builds blocks, but no flashblocks or only late ones."""
    READY = 4


READINESS_BY_REASON: Final = {
    UnhealthyReason.NONE: Readiness.READY,
    UnhealthyReason.STARTING: Readiness.UNKNOWN,
    UnhealthyReason.CONNECTION_DOWN: Readiness.UNABLE,
    UnhealthyReason.LAGGING: Readiness.BEHIND,
    UnhealthyReason.SAFE_HEAD_OLD: Readiness.BEHIND,
    UnhealthyReason.FEW_PEERS: Readiness.BEHIND,
    UnhealthyReason.CHAIN_STALLED: Readiness.READY,
    UnhealthyReason.NO_PROGRESS: Readiness.BEHIND,
    UnhealthyReason.OTHER_FORKS: Readiness.UNABLE,
    UnhealthyReason.WRONG_CLOCK: Readiness.UNABLE,
    UnhealthyReason.CLOCKS_DISAGREE: Readiness.UNABLE,
    UnhealthyReason.DISK_SLOW: Readiness.WITHOUT_BUILDER,
    UnhealthyReason.STARVED: Readiness.WITHOUT_BUILDER,
    UnhealthyReason.ROLLUP_BOOST_DOWN: Readiness.UNABLE,
    UnhealthyReason.ROLLUP_BOOST_UNHEALTHY: Readiness.UNABLE,
    UnhealthyReason.ROLLUP_BOOST_PARTIAL: Readiness.WITHOUT_BUILDER,
}


class Health(msgspec.Struct, frozen=True):
    """The result of a health check: the unhealthy reason, if any, and the group's readiness to lead."""

    unhealthy_reason: UnhealthyReason
    readiness: Readiness

    @property
    def healthy(self) -> bool:
        """Whether the group is healthy; the result of `conductor_sequencerHealthy`."""
        return self.unhealthy_reason is UnhealthyReason.NONE


class HealthLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Health check thresholds: op-conductor's and a few additional ones. Durations are in seconds.

    A closed socket is detected immediately, an unresponsive component after `silence_s_max`. To prevent flapping, a
    recovering group counts as healthy only after `recovery_s` without faults.
    """

    unsafe_interval_s: float = 5.0
    silence_s_max: float = 0.75
    safe_interval_s: float | None = None
    """Maximum age of the safe head; None disables the check (healthcheck.safe-enabled=false)."""
    min_peer_count: int = 1
    partial_tolerance_limit: int = 0
    partial_tolerance_interval_s: float = 0.0
    recovery_s: float = 1.0

    def __post_init__(self) -> None:
        if (self.partial_tolerance_limit > 0) != (self.partial_tolerance_interval_s > 0):
            raise ValueError("partial health tolerance: set both the limit and the interval, or neither")


class HealthMonitor:
    """Track the status of the op-node and rollup-boost and evaluate the group's health.

    All times are seconds on one monotonic clock; the I/O layer converts block timestamps to it.
    """

    def __init__(self, limits: HealthLimits) -> None:
        self._limits = limits
        self._op_node_up: bool | None = None
        self._op_node_responded_at = float("-inf")
        self._head_number = -1
        self._head_advanced_at = float("-inf")
        self._committed_heads = HeadHistory()
        self._peer_count: int | None = None
        self._safe_timestamp: float | None = None
        self._rollup_boost: int | None = None
        self._rollup_boost_known = False
        self._rollup_boost_at = float("-inf")
        self._partial_bucket = -1
        self._partial_count = 0
        self._unhealthy_at = float("-inf")
        self._was_healthy = False
        self._last_health = Health(UnhealthyReason.STARTING, Readiness.UNKNOWN)

    def set_min_peer_count(self, count: int) -> None:
        """Set how many peers a healthy op-node has."""
        self._limits = msgspec.structs.replace(self._limits, min_peer_count=count)

    def on_op_node_connection(self, now: float, up: bool) -> None:
        """Record that the liveness connection to the op-node opened or closed."""
        self._op_node_up = up
        if up:
            self._op_node_responded_at = now  # allow a full timeout for the first response

    def on_op_node_status(
        self,
        now: float,
        head_number: int,
        head_timestamp: float,
        peers: int | None,
        safe_timestamp: float | None = None,
    ) -> None:
        """Record the op-node's unsafe head, peer count and safe head timestamp."""
        self._op_node_up = True
        self._op_node_responded_at = now
        catches_up = 0 <= self._head_number < head_number  # its blocks may be old, but its head is advancing
        self._head_advanced_at = max(self._head_advanced_at, now if catches_up else head_timestamp)
        self._head_number = head_number
        self._peer_count = peers
        self._safe_timestamp = safe_timestamp

    def on_op_node_responded(self, now: float) -> None:
        """Record a response of the op-node that has no usable head."""
        self._op_node_responded_at = now

    def on_block_imported(self, number: int, timestamp: float) -> None:
        """Record that the op-node accepted a sealed block."""
        self._head_number = max(self._head_number, number)
        self._head_advanced_at = max(self._head_advanced_at, timestamp)

    def on_committed_head(self, now: float, head_number: int) -> None:
        """Record the number of the newest sealed block in this node's replicated state."""
        self._committed_heads.record(now, head_number)

    def is_recent(self, now: float, number: int) -> bool:
        """Return whether a node whose head is the committed block `number` lags little enough to be in sync."""
        return is_in_sync(self._committed_heads.lag_s(now, number))

    def on_rollup_boost_health(self, now: float, status: int | None) -> None:
        """Record rollup-boost's health status (200, 206 or 503), or None if the connection is down."""
        if status == ROLLUP_BOOST_PARTIAL and self._limits.partial_tolerance_limit > 0:
            bucket = int(now // self._limits.partial_tolerance_interval_s)
            self._partial_count = self._partial_count + 1 if bucket == self._partial_bucket else 1
            self._partial_bucket = bucket
        self._rollup_boost = status
        self._rollup_boost_known = self._rollup_boost_known or status is not None
        self._rollup_boost_at = now

    @property
    def rollup_boost_status(self) -> int | None:
        """The last health status that rollup-boost reported."""
        return self._rollup_boost

    @property
    def head_number(self) -> int:
        """The number of the op-node's unsafe head; -1 until it is known."""
        return self._head_number

    @property
    def deadlines(self) -> tuple[float, float]:
        """The times after which the op-node and rollup-boost count as unresponsive."""
        silence_s_max = self._limits.silence_s_max
        return self._op_node_responded_at + silence_s_max, self._rollup_boost_at + silence_s_max

    def evaluate(self, now: float) -> Health:
        """Return the health at `now`. Faults count immediately, recovery only after `recovery_s` without faults."""
        reason = self._unhealthy_reason(now)
        if reason in (UnhealthyReason.NONE, UnhealthyReason.CHAIN_STALLED):
            if self._was_healthy and now - self._unhealthy_at < self._limits.recovery_s:
                return self._last_health
            self._was_healthy = True
        elif reason is not UnhealthyReason.STARTING:
            self._unhealthy_at = now
        readiness = self._readiness(reason)
        if reason is not self._last_health.unhealthy_reason or readiness is not self._last_health.readiness:
            self._last_health = Health(reason, readiness)
        return self._last_health

    def _unhealthy_reason(self, now: float) -> UnhealthyReason:
        limits = self._limits
        if self._head_number < 0:
            # Not up yet, or without a head: no reason to transfer to a peer that is no further along.
            return UnhealthyReason.STARTING
        if not self._op_node_up:
            return UnhealthyReason.CONNECTION_DOWN
        if now - self._op_node_responded_at > limits.silence_s_max:
            return UnhealthyReason.CONNECTION_DOWN
        if not self.is_recent(now, self._head_number):
            return UnhealthyReason.LAGGING
        if self._safe_head_is_old(now):
            return UnhealthyReason.SAFE_HEAD_OLD
        if self._peer_count is not None and self._peer_count < limits.min_peer_count:
            return UnhealthyReason.FEW_PEERS
        rollup_boost = self._rollup_boost_unhealthy_reason(now)
        if rollup_boost is not UnhealthyReason.NONE:
            return rollup_boost
        return (
            UnhealthyReason.CHAIN_STALLED
            if now - self._head_advanced_at > limits.unsafe_interval_s
            else UnhealthyReason.NONE
        )

    def _safe_head_is_old(self, now: float) -> bool:
        limit = self._limits.safe_interval_s
        safe = self._safe_timestamp
        return limit is not None and safe is not None and now - safe > limit

    def _rollup_boost_unhealthy_reason(self, now: float) -> UnhealthyReason:
        status = self._rollup_boost
        if status is None:
            return UnhealthyReason.ROLLUP_BOOST_DOWN if self._rollup_boost_known else UnhealthyReason.STARTING
        if now - self._rollup_boost_at > self._limits.silence_s_max:
            return UnhealthyReason.ROLLUP_BOOST_DOWN
        if status == ROLLUP_BOOST_HEALTHY:
            return UnhealthyReason.NONE
        if status != ROLLUP_BOOST_PARTIAL:
            return UnhealthyReason.ROLLUP_BOOST_UNHEALTHY
        tolerated = 0 < self._partial_count <= self._limits.partial_tolerance_limit
        return UnhealthyReason.NONE if tolerated else UnhealthyReason.ROLLUP_BOOST_PARTIAL

    def _readiness(self, reason: UnhealthyReason) -> Readiness:
        if self._rollup_boost == ROLLUP_BOOST_PARTIAL and reason in (
            UnhealthyReason.NONE,
            UnhealthyReason.CHAIN_STALLED,
        ):
            return Readiness.WITHOUT_BUILDER  # a tolerated partial status still lowers readiness
        return READINESS_BY_REASON[reason]
