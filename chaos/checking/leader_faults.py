"""Which faults hit the leader, and whether a preconfirmation was at stake in any of them.

A sealed block survives every fault, so a fault of the leader tests preconfirmations only while some are unsealed.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import groupby, pairwise
from typing import NamedTuple

from flashblocks.chaos.checking.stakes import Stake
from flashblocks.chaos.history import (
    ConnectionChanged,
    DrillStarted,
    FailoverTraced,
    FaultInjected,
    FlashblockSeen,
    HistoryEvent,
    LeaderObserved,
    ProcessReplaced,
    RewindAnnounced,
    SealAnnounced,
)
from flashblocks.raft.leader_loss import CONDUCTOR, Cause

PARTITION = "partition"
DEAF = "deaf"
CUTS = (PARTITION, DEAF, "mute")
SLOW_LINK = "slow link"
TRANSFER = "transfer"
IMMEDIATE_KINDS = ("kill", "hang", "down", *CUTS, TRANSFER)
"""The faults that act when they are injected. The others wait for a moment of their own, which may be a seal."""
SELF_TIMED_DRILLS = ("kill-at-*", "dev-methods")
"""The built-in drills that choose the moment of such a fault themselves."""
NOTHING_AT_STAKE = (
    "no preconfirmed transaction was unsealed when the leader was faulted, so none could be lost; "
    "raise tps, or call `wait_for_stake()` right before the fault"
)
STAKE_DISCARDED = "a revert or rewind discarded what was at stake when the leader was faulted; revert after `checked`"


class OpenBlock:
    """Follows a history, to tell which group leads, and which preconfirmed transactions are unsealed.

    The conductors' streams count too, because a user may have a receipt before a proxy delivers its flashblock.
    """

    def __init__(self) -> None:
        self.leader = ""
        self.epoch = 0
        self.number = -1
        self.unsealed: dict[str, int] = {}
        """The index of each transaction's flashblock."""
        self.groups: set[str] = set()
        self.has_restarted_leader = False
        """Whether a process of a group that leads, or has led, was replaced, as after `ray.kill`."""
        self._leaders: set[str] = set()

    def record(self, event: HistoryEvent) -> None:
        """Take the next event of the history."""
        match event:
            case FlashblockSeen():
                if not event.edge and event.epoch >= self.epoch:
                    self.leader = event.source.partition("/")[0]
                    self._leaders.add(self.leader)
                self.epoch = max(self.epoch, event.epoch)
                if event.number > self.number:
                    self._open(event.number)
                if event.number == self.number:
                    self.unsealed.update(dict.fromkeys(event.preconfirmed, event.index))
            case SealAnnounced() if event.number >= self.number:
                self._open(event.number + 1)
            case RewindAnnounced():
                self._open(event.number + 1)
            case LeaderObserved():
                self.leader = event.group
            case ProcessReplaced():
                self.has_restarted_leader |= event.name.partition("/")[0] in self._leaders
            case ConnectionChanged() if event.source.endswith(f"/{CONDUCTOR}"):
                self.groups.add(event.source.partition("/")[0])

    def is_leader_hit(self, kind: str, groups: set[str], peers: Sequence[str] = ()) -> bool:
        """Return whether a fault of these groups hits the leader. A partition may name the other side."""
        if peers or self.leader in groups:
            return self.leader in (*groups, *peers)
        return kind in CUTS and 2 * len(groups & self.groups) >= len(self.groups)

    def _open(self, number: int) -> None:
        self.number = number
        self.unsealed = {}


class LeaderFault(NamedTuple):
    """A fault of the leader of `epoch`, and the number of preconfirmed transactions that were `unsealed` then."""

    kind: str
    epoch: int
    unsealed: int
    stops_conductor: bool


def find_leader_faults(history: Sequence[HistoryEvent]) -> list[LeaderFault]:
    """Return the injected faults that hit the leader, in order."""
    block = OpenBlock()
    faults = []
    for run, events in groupby(history, lambda event: event.run if isinstance(event, FaultInjected) else None):
        if run is None:
            for event in events:
                block.record(event)
            continue
        victims = [event for event in events if isinstance(event, FaultInjected)]
        kind = victims[0].kind
        groups = {each.group for each in victims if each.group}
        peers = victims[0].peers
        if block.is_leader_hit(kind, groups, peers):
            own = {each.actor for each in victims if each.group == block.leader}
            stops_conductor = kind == PARTITION or (kind != TRANSFER and not own.isdisjoint({CONDUCTOR, ""}))
            if kind.startswith(SLOW_LINK) or (peers and any(map(block.groups.isdisjoint, (groups, peers)))):
                stops_conductor = False  # Raft's links are not cut
            faults.append(LeaderFault(kind, block.epoch, len(block.unsealed), stops_conductor))
    return faults


def count_stake_at_faults(history: Sequence[HistoryEvent]) -> int:
    """Return the number of preconfirmed transactions that were unsealed at the faults that the conductor outlived.

    Such a leader may seal the block before it hands over, or stay the leader. If a fault has deposed the conductor,
    only its failover tells the stake, because a seal may have been on its way to the subscribers.
    """
    faults = find_leader_faults(history)
    last_epoch = max((event.epoch for event in history if isinstance(event, FlashblockSeen)), default=0)
    epochs = pairwise([*(each.epoch for each in faults), last_epoch])
    rewinds = _rewind_epochs(history)
    return sum(
        fault.unsealed
        for fault, (before, after) in zip(faults, epochs, strict=True)
        if not fault.stops_conductor or rewinds.issuperset(range(before + 1, after + 1))
    )


def check_stake(
    history: Sequence[HistoryEvent], started: DrillStarted, stakes: Sequence[Stake], other_restarts: Sequence[str]
) -> list[str]:
    """Return a doubt if the leader was faulted under load, on a chain with flashblocks, with nothing at stake."""
    has_flashblocks = any(isinstance(event, FlashblockSeen) and event.index for event in history)
    is_self_timed = any(fnmatchcase(started.drill, pattern) for pattern in SELF_TIMED_DRILLS) and started.count
    if not started.tps or not has_flashblocks or is_self_timed:
        return []
    if any(each.unsealed for each in stakes) or count_stake_at_faults(history):
        return []
    faults = find_leader_faults(history)
    has_seals = any(isinstance(event, SealAnnounced) for event in history)
    if not has_seals and any(each.unsealed for each in faults):  # as in a history of 0.6.0, whose failovers cannot tell
        return []
    is_injected = any(each.kind in IMMEDIATE_KINDS for each in faults)
    restarted = {name.partition("/")[0] for name in other_restarts}
    restarted |= {event.group for event in history if isinstance(event, FaultInjected) and not event.actor}
    if not is_injected and restarted.isdisjoint(_deposed_groups(history)):
        return []
    return [STAKE_DISCARDED if _rewind_epochs(history) and any(each.unsealed for each in faults) else NOTHING_AT_STAKE]


def _rewind_epochs(history: Sequence[HistoryEvent]) -> set[int]:
    return {event.epoch for event in history if isinstance(event, RewindAnnounced)}


def _deposed_groups(history: Sequence[HistoryEvent]) -> set[str]:
    """Return the groups that lost the leadership other than by a transfer, such as a rollout's."""
    published = (event for event in history if isinstance(event, FlashblockSeen) and not event.edge)
    leaders = {event.epoch: event.source.partition("/")[0] for event in published}
    planned = {event.epoch for event in history if isinstance(event, FailoverTraced) and event.cause == Cause.TRANSFER}
    planned |= _rewind_epochs(history)
    return {leaders[before] for before, after in pairwise(sorted(leaders)) if after not in planned}
