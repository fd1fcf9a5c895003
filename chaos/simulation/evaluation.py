"""The verdict on a simulated run: the checker's rules, and one that only virtual time allows – the stream never stalls.

On a real machine silence says something about the machine. Here time passes only where the system lets it pass, so a
stream that is silent although most groups are unhurt is the system's fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from flashblocks.chaos.checker import CheckReport, Violation, check
from flashblocks.chaos.history import ActorRestored, FaultInjected, FlashblockSeen, HistoryEvent, RewindAnnounced
from flashblocks.chaos.simulation import schedule as faults

STALLED: Final = "stalled"
SILENCE_S_MAX: Final = 4.0
"""Longest silence of the public stream while most groups are unhurt: a hang is noticed after a second, a successor may
turn out to be unfit, and the patience of the watchdog doubles."""
CLUSTER_WIDE_FAULTS: Final = (
    faults.MAJORITY,
    faults.EVERYBODY,
    faults.BRIDGE,
    faults.WEATHER,
    faults.BOUNCE_VOTERS,
    faults.POISON,
)
"""Faults that leave no group out."""


def evaluate(history: Sequence[HistoryEvent], groups: int, block_s: float) -> CheckReport:
    """Judge a history by every rule."""
    report = check(history)
    stalls = tuple(_stalls(history, groups, SILENCE_S_MAX + block_s))
    return msgspec.structs.replace(report, violations=(*report.violations, *stalls))


def silences(history: Sequence[HistoryEvent], groups: int) -> Iterator[tuple[float, float]]:
    """(begin, length) of every pause of the public stream, without the time in which a majority was hurt."""
    active_faults: dict[int, FaultInjected] = {}
    since, newest = 0.0, (-1, -1)
    for event in history:
        if isinstance(event, FaultInjected):
            active_faults[event.run] = event
        elif isinstance(event, ActorRestored):
            if not _majority_unaffected(active_faults, groups):
                since = event.at  # time counts from when it could go on
            active_faults.pop(event.run, None)
        elif isinstance(event, RewindAnnounced):
            newest = min(newest, (event.number + 1, -1))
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
            yield Violation(STALLED, f"no flashblock for {length:.1f} s after {since:.1f} s, and most groups were well")
