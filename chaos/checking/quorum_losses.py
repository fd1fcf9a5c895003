"""When the recorded faults of a history held so many conductors that the others had no quorum."""

from collections.abc import Sequence

from flashblocks.chaos.checking.down_instances import find_absent_groups
from flashblocks.chaos.checking.leader_faults import CUTS, OpenBlock
from flashblocks.chaos.history import FaultInjected, FaultLifted, HistoryEvent, ProcessReplaced
from flashblocks.raft.leader_loss import CONDUCTOR

HANG = "hang"
KILL = "kill"
DOWN = "down"


def quorum_losses(history: Sequence[HistoryEvent]) -> list[tuple[float, float]]:
    """Return the start and the end of each period in which faults left no group that could reach a majority."""
    block = OpenBlock()
    absent = find_absent_groups(history)
    block.groups |= absent
    held: dict[int, tuple[str, set[str]]] = {}  # the kind and the groups of each fault in effect
    peers = {event.run: set(event.peers) for event in history if isinstance(event, FaultInjected)}
    periods = []
    since = None
    for event in history:
        block.record(event)
        if isinstance(event, FaultInjected | ProcessReplaced) and (killed := _group_of_killed_conductor(event)):
            for kind, groups in held.values():
                if kind == HANG:  # which does not hold the next process
                    groups.discard(killed)
        elif isinstance(event, FaultInjected) and (event.actor == CONDUCTOR or event.kind in CUTS):
            held.setdefault(event.run, (event.kind, set()))[1].add(event.group)
        elif isinstance(event, FaultLifted):
            held.pop(event.run, None)
        else:
            continue
        hung = {group for kind, groups in held.values() if kind in (HANG, DOWN) for group in groups}
        up = block.groups - hung - absent
        cuts = [(groups, peers[run] or block.groups - groups) for run, (kind, groups) in held.items() if kind in CUTS]
        largest_side = max((len(up - _cut_off_from(group, cuts)) for group in up), default=0)
        is_lost = bool(block.groups) and 2 * largest_side <= len(block.groups)
        if is_lost and since is None:
            since = event.at
        elif not is_lost and since is not None:
            periods.append((since, event.at))
            since = None
    return periods


def _cut_off_from(group: str, cuts: Sequence[tuple[set[str], set[str]]]) -> set[str]:
    """Return the groups that `group` cannot reach. A commit needs both directions, so a cut of one is enough."""
    return {other for cut in cuts for near, far in (cut, cut[::-1]) if group in near for other in far}


def _group_of_killed_conductor(event: FaultInjected | ProcessReplaced) -> str:
    """Return the group whose conductor has ended, or "" if the event is about something else."""
    if isinstance(event, FaultInjected):
        return event.group if (event.kind, event.actor) == (KILL, CONDUCTOR) else ""
    group, _, actor = event.name.partition("/")
    return group if actor == CONDUCTOR else ""
