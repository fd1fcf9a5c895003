"""Every fault that a group can have, and what it means. `observations.find_faults` says which ones it has."""

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple

from flashblocks.conductor.health import Health, Readiness
from flashblocks.conductor.health import UnhealthyReason as Reason

CONDUCTOR: Final = "conductor"
OP_NODE: Final = "op-node"
ROLLUP_BOOST: Final = "rollup-boost"
FALLBACK_EL: Final = "fallback-el"
BUILDER: Final = "builder"

CLOSED: Final = "connection closed"
SILENT: Final = "not responding"
LAGS: Final = "behind the committed head"
REPORTED: Final = "reported unhealthy by rollup-boost"
NO_OUTPUT: Final = "produces no flashblocks"
UNREACHABLE: Final = "unreachable from the edge"
FORKS_DIFFER: Final = "fork times differ from the majority's"


class Fault(IntEnum):
    """Something that makes a group less suitable to lead.

    Causes come before their effects, because the first fault of a group is the one that is displayed and blamed.
    """

    STOPPED = auto()
    PAUSED = auto()
    CLOCKS_DISAGREE = auto()
    WRONG_CLOCK = auto()
    OTHER_FORKS = auto()
    OP_NODE_DOWN = auto()
    ROLLUP_BOOST_DOWN = auto()
    FALLBACK_EL_DOWN = auto()
    STARVED = auto()
    OP_NODE_SILENT = auto()
    ROLLUP_BOOST_SILENT = auto()
    LAGGING = auto()
    SAFE_HEAD_OLD = auto()
    FEW_PEERS = auto()
    STARTING = auto()
    FALLBACK_EL_UNHEALTHY = auto()
    EDGE_CUT = auto()
    EDGE_PARTLY_CUT = auto()
    RECOVER_MODE = auto()
    DISK_SLOW = auto()
    LINK_SLOW = auto()
    START_FAILED = auto()
    NO_PROGRESS = auto()
    BUILDER_DOWN = auto()
    BUILDER_BEHIND = auto()
    BUILDER_UNHEALTHY = auto()
    NO_BLOCKS = auto()
    CHAIN_STALLED = auto()
    BUILDER_TOLERATED = auto()


Faults = Mapping[Fault, float]
"""A set of faults, with the time at which each began."""


class Evidence(Enum):
    """What a fault proves about a leader."""

    CERTAIN = auto()
    TIMEOUT = auto()
    """A lack of CPU time on every host would look the same."""
    NONE = auto()
    """The fault is only reported, and causes no transfer."""


class Sequencer(Enum):
    """What a fault means for the sequencer of a leader that stays."""

    RUNS = auto()
    WAITS = auto()
    """It is not started while there is still time to wait for the components."""
    STOPS = auto()
    """A stalled chain can resume, but one that was built by a minority's rules or clock cannot."""


class FaultRow(NamedTuple):
    """The meaning of a fault. `reason` is displayed, and a failover's trace names `component` and `detail`."""

    readiness: Readiness
    evidence: Evidence
    sequencer: Sequencer
    reason: Reason
    component: str
    detail: str


def _build_table() -> dict[Fault, FaultRow]:
    # Short names, so that each row fits on a line.
    unable = Readiness.UNABLE
    behind = Readiness.BEHIND
    unknown = Readiness.UNKNOWN
    without_builder = Readiness.WITHOUT_BUILDER
    ready = Readiness.READY
    certain = Evidence.CERTAIN
    timeout = Evidence.TIMEOUT
    none = Evidence.NONE
    runs = Sequencer.RUNS
    waits = Sequencer.WAITS
    stops = Sequencer.STOPS
    rows = {
        Fault.STOPPED: (unable, certain, runs, Reason.NONE, "", "conductor stopped"),
        Fault.PAUSED: (unable, certain, runs, Reason.NONE, "", "conductor paused"),
        Fault.CLOCKS_DISAGREE: (unable, certain, stops, Reason.CLOCKS_DISAGREE, CONDUCTOR, "clocks disagree"),
        Fault.WRONG_CLOCK: (unable, certain, stops, Reason.WRONG_CLOCK, CONDUCTOR, "wrong clock"),
        Fault.OTHER_FORKS: (unable, certain, stops, Reason.OTHER_FORKS, OP_NODE, FORKS_DIFFER),
        Fault.OP_NODE_DOWN: (unable, certain, waits, Reason.CONNECTION_DOWN, OP_NODE, CLOSED),
        Fault.ROLLUP_BOOST_DOWN: (unable, certain, runs, Reason.ROLLUP_BOOST_DOWN, ROLLUP_BOOST, CLOSED),
        Fault.FALLBACK_EL_DOWN: (unable, certain, runs, Reason.ROLLUP_BOOST_UNHEALTHY, FALLBACK_EL, REPORTED),
        Fault.STARVED: (without_builder, certain, runs, Reason.STARVED, CONDUCTOR, "starved of CPU"),
        Fault.OP_NODE_SILENT: (unable, timeout, waits, Reason.CONNECTION_DOWN, OP_NODE, SILENT),
        Fault.ROLLUP_BOOST_SILENT: (unable, timeout, runs, Reason.ROLLUP_BOOST_DOWN, ROLLUP_BOOST, SILENT),
        Fault.LAGGING: (behind, timeout, runs, Reason.LAGGING, OP_NODE, LAGS),
        Fault.SAFE_HEAD_OLD: (behind, timeout, runs, Reason.SAFE_HEAD_OLD, OP_NODE, "safe head too old"),
        Fault.FEW_PEERS: (behind, timeout, runs, Reason.FEW_PEERS, OP_NODE, "too few peers"),
        Fault.STARTING: (unknown, certain, waits, Reason.STARTING, OP_NODE, "still starting"),
        Fault.FALLBACK_EL_UNHEALTHY: (unable, timeout, runs, Reason.ROLLUP_BOOST_UNHEALTHY, FALLBACK_EL, REPORTED),
        Fault.EDGE_CUT: (behind, certain, runs, Reason.EDGE_UNREACHABLE, CONDUCTOR, UNREACHABLE),
        Fault.EDGE_PARTLY_CUT: (without_builder, certain, runs, Reason.EDGE_UNREACHABLE, CONDUCTOR, UNREACHABLE),
        Fault.RECOVER_MODE: (without_builder, certain, runs, Reason.NONE, "", "op-node in recover mode"),
        Fault.DISK_SLOW: (without_builder, timeout, runs, Reason.DISK_SLOW, CONDUCTOR, "slow disk"),
        Fault.LINK_SLOW: (behind, timeout, runs, Reason.LINK_SLOW, CONDUCTOR, "slow link"),
        Fault.START_FAILED: (behind, timeout, runs, Reason.NONE, OP_NODE, "sequencer did not start"),
        Fault.NO_PROGRESS: (behind, timeout, runs, Reason.NO_PROGRESS, BUILDER, NO_OUTPUT),
        Fault.BUILDER_DOWN: (without_builder, certain, runs, Reason.ROLLUP_BOOST_PARTIAL, BUILDER, CLOSED),
        Fault.BUILDER_BEHIND: (without_builder, timeout, runs, Reason.ROLLUP_BOOST_PARTIAL, BUILDER, LAGS),
        Fault.BUILDER_UNHEALTHY: (without_builder, timeout, runs, Reason.ROLLUP_BOOST_PARTIAL, BUILDER, REPORTED),
        Fault.NO_BLOCKS: (behind, timeout, runs, Reason.CHAIN_STALLED, BUILDER, NO_OUTPUT),
        Fault.CHAIN_STALLED: (ready, none, runs, Reason.CHAIN_STALLED, "", ""),
        Fault.BUILDER_TOLERATED: (without_builder, none, runs, Reason.NONE, "", ""),
    }
    return {fault: FaultRow(*row) for fault, row in rows.items()}


FAULT_TABLE: Final = _build_table()
HEALTHY: Final = Health(Reason.NONE, Readiness.READY)
WITHOUT_RECOVERY: Final = frozenset(
    (Fault.STOPPED, Fault.PAUSED, Fault.RECOVER_MODE, Fault.STARTING, Fault.CHAIN_STALLED)
)
"""The faults in which nothing in the group has failed, so that they are not reported beyond their end."""


def readiness_of(faults: Iterable[Fault]) -> Readiness:
    """Return the readiness of a group with these faults."""
    return Readiness(min((FAULT_TABLE[fault].readiness.value for fault in faults), default=Readiness.READY.value))


def health_of(faults: Collection[Fault]) -> Health:
    """Return what a group with these faults reports."""
    if not faults:
        return HEALTHY
    reasons = (FAULT_TABLE[fault].reason for fault in sorted(faults))
    return Health(next((each for each in reasons if each is not Reason.NONE), Reason.NONE), readiness_of(faults))


class FaultTracker:
    """Remember when each fault began, and report it until it has been absent for `recovery_s`."""

    def __init__(self, recovery_s: float) -> None:
        self.current: Faults = {}
        self._recovery_s = recovery_s
        self._reported_until: dict[Fault, float] = {}
        self._has_been_healthy = False  # the faults of a starting group need no recovery

    def update(self, now: float, found: Iterable[Fault]) -> Health:
        """Replace the current faults, and return the health to report."""
        self.current = current = {fault: self.current.get(fault, now) for fault in found}
        failures = [fault for fault in current if fault not in WITHOUT_RECOVERY]
        if self._has_been_healthy:
            recent = {fault: until for fault, until in self._reported_until.items() if now < until}
            self._reported_until = recent | dict.fromkeys(failures, now + self._recovery_s)
        else:
            self._has_been_healthy = not failures and Fault.STARTING not in current
        return health_of(self._reported_until | current)
