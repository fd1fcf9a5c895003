"""Evaluate a simulated run with the checker's rules plus a liveness rule: the stream must not stall.

On a real machine, silence may just mean that the machine is slow. Virtual time advances only when the system waits, so
silence while a majority of groups is healthy is the system's fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from flashblocks.chaos.checking.checker import CheckReport, Violation, check
from flashblocks.chaos.history import ActorRestored, FaultInjected, FlashblockSeen, HistoryEvent, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults

STALLED: Final = "stalled"
NOTHING_SEEN: Final = "nothing seen"
SILENCE_S_MAX: Final = 4.0
"""Longest allowed stream silence while a majority of groups is healthy.

Detecting a hang takes a second, the successor may turn out to be unhealthy, and the watchdog's timeout doubles.
"""
CLUSTER_WIDE_FAULTS: Final = (
    faults.MAJORITY,
    faults.KILL_ALL,
    faults.BRIDGE,
    faults.LOSSY_NETWORK,
    faults.BOUNCE_VOTERS,
    faults.POISON,
    faults.POWER_LOSS,
    faults.EDGE_POWER_LOSS,
    faults.RECOVER_MODE,
)
"""Fault kinds that affect every group, or every proxy."""


def evaluate(history: Sequence[HistoryEvent], groups: int, allowance_s: float) -> CheckReport:
    """Check a simulated history against every checker rule, and for a silence of SILENCE_S_MAX plus `allowance_s`."""
    report = check(history)
    stalls = tuple(_stalls(history, groups, SILENCE_S_MAX + allowance_s))
    doubts = (Violation(NOTHING_SEEN, text) for text in report.doubts)  # every run is built to be conclusive
    return msgspec.structs.replace(report, violations=(*report.violations, *stalls, *doubts))


def silences(history: Sequence[HistoryEvent], groups: int) -> Iterator[tuple[float, float]]:
    """Yield (start, length) in seconds for each stream pause, excluding time without a healthy majority."""
    active_faults: dict[int, FaultInjected] = {}
    since = 0.0
    newest = (-1, -1)
    rewound_in = 0
    for event in history:
        if isinstance(event, FaultInjected):
            active_faults[event.run] = event
        elif isinstance(event, ActorRestored):
            if not _majority_unaffected(active_faults, groups):
                since = event.at  # measure from the time at which the stream could resume
            active_faults.pop(event.run, None)
        elif isinstance(event, RewindAnnounced):
            newest = min(newest, (event.number + 1, -1))
            if event.epoch > rewound_in:  # a development chain pauses for a snapshot, and again after the revert
                if _majority_unaffected(active_faults, groups):
                    yield since, event.at - since
                since, rewound_in = event.at, event.epoch
        elif isinstance(event, FlashblockSeen) and event.edge and (event.number, event.index) > newest:
            newest = (event.number, event.index)
            if _majority_unaffected(active_faults, groups):
                yield since, event.at - since
            since = event.at


def _majority_unaffected(active_faults: dict[int, FaultInjected], groups: int) -> bool:
    if any(fault.kind in CLUSTER_WIDE_FAULTS for fault in active_faults.values()):
        return False
    return len({fault.group for fault in active_faults.values()}) <= (groups - 1) // 2


def _stalls(history: Sequence[HistoryEvent], groups: int, silence_s_max: float) -> Iterator[Violation]:
    for since, length in silences(history, groups):
        if length > silence_s_max:
            yield Violation(
                STALLED, f"no flashblock for {length:.1f} s from {since:.1f} s, with a majority of groups healthy"
            )
