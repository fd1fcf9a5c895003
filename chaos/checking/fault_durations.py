"""How long each fault of a history was in effect, and the doubt about one that ended before it could act."""

from collections.abc import Sequence

import msgspec

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.chaos.checking.leader_faults import DEAF, PARTITION
from flashblocks.chaos.history import FaultInjected, FaultLifted, HistoryEvent

EFFECTIVE_MS_MIN = 300.0
"""Raft's shortest election timeout. No component reacts to a silent peer earlier."""
NOTICEABLE_MS_MIN = 15.0
"""A few of the kernel's time slices. Every process is paused for that long without any fault."""


class FaultDuration(msgspec.Struct, frozen=True):
    """A fault, such as ``hang sequencer-0``. `held_ms` is None for one that does not last, such as a kill."""

    run: int
    fault: str
    held_ms: float | None

    def __str__(self) -> str:
        if self.held_ms is None:
            return self.fault
        held = f"{self.held_ms / 1000:.1f} s" if self.held_ms >= 1000 else f"{self.held_ms:.0f} ms"
        return f"{self.fault} for {held}"


def fault_durations(history: Sequence[HistoryEvent]) -> list[FaultDuration]:
    """Return every fault that was injected, in order."""
    held_ms = {event.run: event.held_ms for event in history if isinstance(event, FaultLifted)}
    faults: dict[int, list[FaultInjected]] = {}
    for event in history:
        if isinstance(event, FaultInjected):
            faults.setdefault(event.run, []).append(event)
    return [FaultDuration(run, describe_fault(victims), held_ms.get(run)) for run, victims in faults.items()]


def warn_of_brief_faults(history: Sequence[HistoryEvent]) -> list[str]:
    """Return a warning for each fault that was lifted ahead of its time, and before it could act."""
    early = {event.run for event in history if isinstance(event, FaultLifted) and event.is_early}
    return [
        f"{each.fault} was lifted after {each.held_ms:.0f} ms, before it could act; "
        "wait for its effect, or give it `seconds` inside `checked`"
        for each in fault_durations(history)
        if each.run in early and each.held_ms is not None and each.held_ms < EFFECTIVE_MS_MIN
    ]


def check_fault_durations(history: Sequence[HistoryEvent]) -> list[str]:
    """Return a doubt for each fault that could not act: one that was lifted too early, or was given too little time."""
    timed = {event.run for event in history if isinstance(event, FaultLifted) and not event.is_early}
    return warn_of_brief_faults(history) + [
        f"{each} was too brief to act; give it more `seconds`"
        for each in fault_durations(history)
        if each.run in timed and each.held_ms is not None and each.held_ms < NOTICEABLE_MS_MIN
    ]


def describe_fault(victims: Sequence[FaultInjected]) -> str:
    """Return a fault's kind and targets, such as ``partition sequencer-0`` or ``kill sequencer-1/builder``."""
    actors: dict[str, list[str]] = {}
    for each in victims:
        actors.setdefault(each.group, []).append(each.actor)
    names = (
        group if set(own) == set(GROUP_COMPONENTS) else "/".join(filter(None, (group, "+".join(own))))
        for group, own in actors.items()
    )
    return f"{victims[0].kind} {', '.join(names)}{describe_peers(victims[0].kind, victims[0].peers)}".rstrip()


def describe_peers(kind: str, peers: Sequence[str]) -> str:
    """Return what follows the victims of a link fault, such as `` from edge``."""
    return f" {'from' if kind in (PARTITION, DEAF) else 'to'} {', '.join(peers)}" if peers else ""
