"""What a conductor reports of its group's health, and the thresholds of its checks."""

from enum import Enum
from typing import Final

import msgspec

ROLLUP_BOOST_HEALTHY: Final = 200
ROLLUP_BOOST_PARTIAL: Final = 206
ROLLUP_BOOST_UNAVAILABLE: Final = 503


class UnhealthyReason(Enum):
    """Why a group is unhealthy, for display only. The value is op-conductor's error text where one exists."""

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
    LINK_SLOW = "sequencer is not healthy: its network link is slow"
    STARVED = "sequencer is not healthy: it is starved of CPU"
    EDGE_UNREACHABLE = "sequencer is not healthy: the edge cannot reach it"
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
            raise ValueError(
                "--healthcheck-rollup-boost-partial-healthiness-tolerance-limit and "
                "--healthcheck-rollup-boost-partial-healthiness-tolerance-interval-s: "
                "set both the limit and the interval, or neither"
            )
