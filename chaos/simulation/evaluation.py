"""Evaluate a simulated run with the checker's rules plus a liveness rule: the stream must not stall.

On a real machine, silence may just mean that the machine is slow. Virtual time advances only when the system waits, so
silence while a majority of groups is healthy is the system's fault.

The simulator's rules make these allowances:

- "stalled" allows silence without a majority of Raft members, a proxy or any group free of faults, and while an
  overridden group has a fault. No group is then sure to be able to publish. On a development chain its timer restarts
  at a rewind, because the chain pauses for the snapshot and again after the revert.
- "stalled" and "not served" allow one reset of upstream's op-node if one took place in that silence, and another for a
  rewind during it. "no recovery" allows the resets of the slowest op-node, at most two. Such an op-node builds nothing
  until the next L1 block, and for up to 7 s after it.
- All three allow one more reset, once, if after an earlier one a sequencer was started on an orphaned L1 origin. A
  conductor has no L1 client, and learns of the reorg only from that reset.
- "nonce reused" does not apply if no copy of the transaction can be reached: no reachable pool has it throughout the
  query, and the ingress is down or has lost a sector of its disk. A power loss of the ingress, or its restart together
  with a builder, counts only if a standby has accepted the transaction, or after a rewind.
- "dropped transaction mined" exempts a transaction that waited at the snapshot, or until a rewind that the rpc-node had
  yet to receive, if no rewind followed that revert: a revert queues it again. It also exempts one whose send got no
  response, which may arrive after the rewind.
- "vanished transaction" exempts a development chain's transaction from before the last rewind, or whose nonce another
  took. A revert drops it without a notice.
- "unfit voter" allows a member on a discarded branch within 0.5 s of the rewind. Its last report is that old, and it
  catches up.
- "crash" allows an execution client to exit after a deep rewind, because it repairs its store at the restart.
- "stale pending" allows `pending` to regress after a rewind of its block was announced, or after the rpc-node
  restarted. The node no longer has that block.
- "gap" allows an announced gap, and one over blocks that a rewind replaced, which no node has for a comparison.
- "stale epoch" allows a flashblock that was committed before a claim to arrive after it, by a different path.
"""

from collections.abc import Callable, Iterator, Sequence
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
ALL_GROUPS: Final = "all"
"""The group of a fault that leaves no quorum, no proxy, or no group that may stream."""


def evaluate(
    history: Sequence[HistoryEvent],
    groups: int,
    block_s: float,
    allowance_s: Callable[[float, float], float] = lambda since, until: 0.0,
    *,
    is_dev_chain: bool = False,
) -> CheckReport:
    """Check a simulated history against every checker rule, and for stalls.

    A silence may last for SILENCE_S_MAX, one block time, and what `allowance_s` returns for its start and end.
    """
    report = check(history)
    stalls = []
    for since, length in silences(history, groups, is_dev_chain=is_dev_chain):
        excess_s = length - SILENCE_S_MAX - block_s
        if excess_s > 0 and excess_s > allowance_s(since, since + length):
            text = f"no flashblock for {length:.1f} s from {since:.1f} s, with a majority of groups healthy"
            stalls.append(Violation(STALLED, text))
    doubts = (Violation(NOTHING_SEEN, text) for text in report.doubts)  # every run is built to be conclusive
    return msgspec.structs.replace(report, violations=(*report.violations, *stalls, *doubts))


def silences(
    history: Sequence[HistoryEvent], groups: int, *, is_dev_chain: bool = False
) -> Iterator[tuple[float, float]]:
    """Yield (start, length) in seconds for each stream pause, excluding time without a healthy majority or a proxy."""
    in_progress: dict[int, FaultInjected] = {}
    since = 0.0
    newest = (-1, -1)
    rewound_in = 0
    for event in history:
        if isinstance(event, FaultInjected):
            could_stream = _can_stream(in_progress, groups)
            in_progress[event.run] = event
            if could_stream and not _can_stream(in_progress, groups):
                yield since, event.at - since
        elif isinstance(event, ActorRestored):
            if not _can_stream(in_progress, groups):
                since = event.at  # measure from the time at which the stream could resume
            in_progress.pop(event.run, None)
        elif isinstance(event, RewindAnnounced):
            newest = min(newest, (event.number + 1, -1))
            if is_dev_chain and event.epoch > rewound_in:  # it pauses for a snapshot, and again after the revert
                if _can_stream(in_progress, groups):
                    yield since, event.at - since
                since, rewound_in = event.at, event.epoch
        elif isinstance(event, FlashblockSeen) and event.edge and (event.number, event.index) > newest:
            newest = (event.number, event.index)
            if _can_stream(in_progress, groups):
                yield since, event.at - since
            since = event.at


def _can_stream(in_progress: dict[int, FaultInjected], groups: int) -> bool:
    """Return whether there is a proxy, and a group without a fault that has a quorum or leads under an override."""
    affected = {each.group for each in in_progress.values() if each.kind != faults.OVERRIDE}
    if ALL_GROUPS in affected or affected.issuperset(faults.PROXIES):
        return False
    if standalone := {each.group for each in in_progress.values() if each.kind == faults.OVERRIDE}:
        return affected.isdisjoint(standalone)
    affected.difference_update(faults.EDGE_COMPONENTS, [""])
    without_vote = affected & {
        each.group for each in in_progress.values() if faults.costs_a_vote(each.kind, each.actor)
    }
    return len(affected) < groups and len(without_vote) <= (groups - 1) // 2
