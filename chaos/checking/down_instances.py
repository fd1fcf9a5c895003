"""The groups and edge components that a run went on without, and what the checker could therefore not observe."""

from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from flashblocks.chaos.history import ConnectionChanged, FaultInjected, HistoryEvent, InstancesDown, WindowOpened
from flashblocks.raft.leader_loss import CONDUCTOR


class DownInstances(NamedTuple):
    """Each field has the host of each instance, which is empty on one machine."""

    at_any_time: dict[str, str]
    at_end: dict[str, str]
    by_other_means: dict[str, str]
    """The instances that went down during the run, and that no recorded fault was aimed at."""


def find_down_instances(history: Sequence[HistoryEvent]) -> DownInstances:
    """Return what was down during a run."""
    at_any_time: dict[str, str] = {}
    at_end: dict[str, str] = {}
    explained: set[str] = set()
    for event in history:
        if isinstance(event, InstancesDown):
            at_any_time |= event.hosts
            at_end = event.hosts
        elif isinstance(event, WindowOpened):
            explained.update(at_end)
        elif isinstance(event, FaultInjected):
            explained.add(event.group)
    return DownInstances(at_any_time, at_end, {name: host for name, host in at_end.items() if name not in explained})


def never_connected(history: Sequence[HistoryEvent]) -> list[str]:
    """Return the streams and nodes to which the checker never connected."""
    changes = [event for event in history if isinstance(event, ConnectionChanged)]
    return sorted({each.source for each in changes} - {each.source for each in changes if each.up})


def find_absent_groups(history: Sequence[HistoryEvent]) -> set[str]:
    """Return the groups that were down when the user's code began, and whose conductors the checker never reached."""
    before = list(takewhile(lambda event: not isinstance(event, WindowOpened), history))
    unreached = never_connected(history)
    return {name for name in find_down_instances(before).at_end if f"{name}/{CONDUCTOR}" in unreached}
