"""The cause that each drill's failover trace must name, and the check that it does and that it covers the gap."""

import asyncio
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from flashblocks.actors.cluster.status import Failover
from flashblocks.actors.component import real_time as time
from flashblocks.actors.component.fault_points import FAULT_POINTS
from flashblocks.chaos.history import DrillStarted, FailoverTraced, HistoryEvent, LeaderObserved
from flashblocks.chaos.target import DrillTarget
from flashblocks.raft.leader_loss import CONDUCTOR, Cause

COVERAGE_MIN: Final = 0.9
TRACE_S_MAX: Final = 20.0
POLL_S: Final = 0.1

Causes = frozenset[tuple[str, str]]
"""The acceptable pairs of cause and failed component."""


def _failure_of(*components: str) -> Causes:
    return frozenset((Cause.LEADER_LOST if each == CONDUCTOR else Cause.UNHEALTHY, each) for each in components)


MEMBERS: Final = ("op-node", "rollup-boost", "builder", "fallback-el")
LOST: Final = _failure_of(CONDUCTOR)
UNHEALTHY_CONDUCTOR: Final[Causes] = frozenset({(Cause.UNHEALTHY, CONDUCTOR)})
PLANNED: Final[Causes] = frozenset({(Cause.TRANSFER, "")})
NO_FAILOVER: Final[Causes] = frozenset()
"""The fault should not move leadership. If something else does, such as overload, any cause is accepted."""

EXPECTED_CAUSES: Final[dict[str, Causes]] = {
    **dict.fromkeys(("*follower*", "clock-*", "rewind", "kill-gcs"), NO_FAILOVER),
    **dict.fromkeys(("transfer", "handed-to-*", "failing-transactions"), PLANNED),
    **{f"*{kind}-{member}": _failure_of(member) for kind in ("kill", "hang") for member in MEMBERS},
    **{f"dies-{point}": _failure_of(component) for point, component in FAULT_POINTS.items()},
    **dict.fromkeys(("*-conductor", "*-group", "kill-at-*", "kill-among-paused", "flood*", "upgrade-day"), LOST),
    **dict.fromkeys(("*-dead", "override-without-majority", "*-journal"), LOST),
    **dict.fromkeys(("partition-leader", "leader-*", "everybody-alone"), LOST),
    "rotate-secrets": NO_FAILOVER,
    "rotate-secrets-leader-killed": LOST,
    "dev-methods": LOST,
    "rollout": PLANNED,
    "rollout-leader-killed": PLANNED | LOST,
    "backup": NO_FAILOVER,
    "backup-leader-killed": LOST,
    "scale": PLANNED,
    "scale-leader-killed": PLANNED | LOST,
    **dict.fromkeys(("wrong-clock-*", "blocked-event-loop"), UNHEALTHY_CONDUCTOR),
    # The proxies lose the conductor and the ingresses lose the builder, and either may be noticed first.
    "partition-edge": UNHEALTHY_CONDUCTOR | _failure_of("builder"),
    "two-sick-leaders": _failure_of("op-node"),
    "builder-*": _failure_of("builder"),
    **dict.fromkeys(("*-chain", "*-database", "store-dies-*"), _failure_of("builder", "fallback-el")),
    # Every process of the group writes to the disk, and any of them may notice first.
    "slow-disk-leader": _failure_of("builder", "fallback-el") | UNHEALTHY_CONDUCTOR,
    "full-disk-leader": _failure_of(CONDUCTOR, *MEMBERS),
    # No conductor survives to remember the old leader, but the first one elected may not be ready to sequence.
    "restart-everybody": _failure_of(*MEMBERS) | {(Cause.START, "")},
}
"""By drill name pattern; the first match counts."""


def expected_causes(drill: str) -> Causes | None:
    """Return the causes that a built-in drill's failover may have, or None for an unknown drill."""
    return next((causes for pattern, causes in EXPECTED_CAUSES.items() if fnmatchcase(drill, pattern)), None)


async def read_failovers(
    target: DrillTarget,
    history: Sequence[HistoryEvent],
    run: int,
    earlier: Sequence[Failover],
    *,
    skipped_transfer: bool = False,
) -> list[FailoverTraced]:
    """Return the failovers that the conductors have traced since fault `run` began.

    The conductors are asked rather than the trace files, which may be on other hosts or disabled. Each keeps only its
    last summary, until it restarts, so those that were read `earlier` count too. If the leader changed and none reports
    a failover in time, the result is one event without a cause.
    """
    leaders = {each.after: each for each in history if isinstance(each, LeaderObserved) and each.run == run}
    if len(leaders) < 2:
        return []
    before = leaders[False]
    deadline = time.monotonic() + TRACE_S_MAX
    while True:
        statuses = [each for each in await asyncio.gather(*map(target.conductor_status, target.groups())) if each]
        summaries = [status.last_failover for status in statuses if not status.is_external]
        distinct = {(each.epoch, each.to): each for each in (*earlier, *summaries) if each is not None}
        found = [to_traced_event(run, each, skipped_transfer) for each in distinct.values() if _is_after(each, before)]
        is_external = bool(statuses) and not summaries  # op-conductor records no traces
        if found or is_external or leaders[True].group == before.group:
            return sorted(found, key=lambda each: each.epoch)
        if time.monotonic() > deadline:
            return [untraced_failover(run)]
        await asyncio.sleep(POLL_S)


def _is_after(summary: Failover, leader: LeaderObserved) -> bool:
    """Return whether a failover ended `leader`'s epoch or a later one. An override keeps the epoch."""
    return summary.epoch > leader.epoch or (summary.epoch == leader.epoch and summary.to != leader.group)


def to_traced_event(run: int, summary: Failover, skipped_transfer: bool = False) -> FailoverTraced:
    """Convert a conductor's summary of a failover to an event of the history."""
    cause = (summary.cause, summary.failed_component, summary.reason)
    covered_ms = round(sum(summary.steps_ms.values()), 1)
    return FailoverTraced(
        time.time(), run, *cause, summary.took_ms, covered_ms, skipped_transfer, summary.epoch, summary.trace_id
    )


def untraced_failover(run: int) -> FailoverTraced:
    """Return the event for a change of the leader that no conductor has traced."""
    return FailoverTraced(time.time(), run, "", "", "", 0.0, 0.0)


def measured_failovers(history: Sequence[HistoryEvent]) -> list[FailoverTraced]:
    """Return the failovers whose `took_ms` is a failover pause: those with a trace and a known earlier leader."""
    return [event for event in history if isinstance(event, FailoverTraced) and event.cause not in ("", Cause.START)]


def describe_failover(traced: FailoverTraced) -> str:
    """Return a failover's cause as text, such as ``unhealthy: builder: connection lost``."""
    return ": ".join(filter(None, (traced.cause, traced.component, traced.reason))) or "no trace"


def other_failovers(history: Sequence[HistoryEvent], started: DrillStarted) -> list[str]:
    """Describe each traced failover whose cause the drill does not expect."""
    expected = expected_causes(started.drill)
    traced = [event for event in history if isinstance(event, FailoverTraced) and event.cause and event.run]
    others = [each for each in traced if expected is not None and (each.cause, each.component) not in expected]
    return [f"fault {each.run}: {describe_failover(each)}" for each in others]


def check_failovers(history: Sequence[HistoryEvent], started: DrillStarted) -> list[str]:
    """Return a violation message for each fault whose failover is untraced, misattributed or not covered by stages.

    A busy machine may add failovers of its own, so one with the expected cause is enough. Such a failover can also
    spare an operation its transfer.
    """
    expected = expected_causes(started.drill)
    failovers = [event for event in history if isinstance(event, FailoverTraced) and event.run]
    texts = [
        f"wrong trace: fault {each.run}: the stages cover {each.covered_ms:.0f} of {each.took_ms:.0f} ms"
        for each in failovers
        if each.covered_ms < COVERAGE_MIN * each.took_ms
    ]
    for run in sorted({each.run for each in failovers}):
        own = [each for each in failovers if each.run == run]
        needs_cause = not (expected == PLANNED and own[0].skipped_transfer)
        if not all(each.cause for each in own):
            texts.append(f"wrong trace: fault {run}: the leader changed, but no failover was traced")
        elif needs_cause and expected and expected.isdisjoint((each.cause, each.component) for each in own):
            wanted = " or ".join(sorted(": ".join(filter(None, pair)) for pair in expected))
            texts.append(f"wrong trace: fault {run}: expected {wanted}; got {'; '.join(map(describe_failover, own))}")
    return texts
