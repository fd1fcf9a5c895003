"""Evaluate a drill's history: the timing of each fault, the leaders before and after it, and the verdict.

Evaluation is a pure function, so a saved history gives the same result later and on any machine.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence, Set
from fnmatch import fnmatchcase
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import msgspec

from flashblocks.chaos.checking.checker import (
    DUPLICATE,
    GAP,
    LOST_FLASHBLOCK,
    LOST_TRANSACTION,
    RULES_BY_GUARANTEE,
    CheckReport,
    check,
)
from flashblocks.chaos.checking.down_instances import find_down_instances, never_connected
from flashblocks.chaos.checking.evidence import Verdict, verdict_of
from flashblocks.chaos.checking.failover_causes import check_failovers, measured_failovers, other_failovers
from flashblocks.chaos.checking.fault_durations import (
    FaultDuration,
    check_fault_durations,
    fault_durations,
    warn_of_brief_faults,
)
from flashblocks.chaos.checking.leader_faults import check_stake, count_stake_at_faults
from flashblocks.chaos.checking.named_traces import (
    TracedBlock,
    TracedFailover,
    TracedTransaction,
    trace_block,
    trace_failovers,
    trace_transaction,
)
from flashblocks.chaos.checking.quorum_losses import quorum_losses
from flashblocks.chaos.checking.service_levels import check_service, measure_service
from flashblocks.chaos.checking.stakes import Stake, find_stakes
from flashblocks.chaos.checking.waits import SERVED_WAIT_MS_MAX, describe_poor_service
from flashblocks.chaos.expectation import MAY_PAUSE, RecoveryBound, StreamExpectation
from flashblocks.chaos.history import (
    ActorRestored,
    DrillAborted,
    DrillStarted,
    EvidenceMissing,
    FailoverTraced,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    HistoryEvent,
    LeaderObserved,
    ObservationEnded,
    ObservedBlock,
    ProcessReplaced,
    RecordingEnded,
    RewindAnnounced,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
    TransactionSuperseded,
    WindowClosed,
    WindowOpened,
    instance_of,
)

UNAFFECTED_SILENCE_S_MAX = 2.0
"""Longest stream silence allowed in a drill that clients must not notice. The margin allows for a slow machine."""
INTERRUPTION_S = 0.45
"""A pause between flashblocks longer than this (over two 200 ms periods) counts as a stream interruption."""
SERVING_INTERVAL_P99_MS_MAX = 1000.0
"""Limit on the p99 interval between flashblocks in a drill that must keep serving users."""
INCLUSION_DEADLINE_S = 10.0
"""An accepted transaction must be in a block within this time; otherwise the ingress failed to resend it."""
HALT_GRACE_S = 2.0
"""How long in-flight flashblocks may still arrive after the quorum is lost."""
EDGE_RESTARTING_DRILLS = ("rollout*", "rotate-secrets*")
"""These restart the rpc-node that the load uses. Its clients must reconnect, so only the stream is unaffected."""
OUTAGE = "outage"
"""The rule that `gap_ms_max` sets."""
INTERRUPTED = "interrupted"
"""The reason of a drill that the user aborted."""
UNOBSERVED_ADVICE = "see `flashblocks status`, and check that no firewall closes their WebSocket ports to this host"


class FaultRun(msgspec.Struct, frozen=True, kw_only=True):
    """Measurements of one injected fault: the leaders before and after it, and recovery times in milliseconds.

    `gap_ms` runs from the fault to the next new flashblock. If the stream must halt, it runs from the time the fault
    was lifted; if the stream continued for a while, from the time it stopped. `silence_ms` is the longest time without
    a new flashblock between the fault and full recovery.
    """

    run: int
    fault: str
    actor: str
    group: str
    pid: int
    leader: str
    new_leader: str
    epoch: int
    gap_ms: float
    silence_ms: float
    restored_ms: float
    failover_pauses_ms: list[float] = []


class DrillResult(msgspec.Struct, frozen=True, kw_only=True):
    """A drill's result as printed by `flashblocks drill … --json`. `kills` counts faults of every kind."""

    drill: str
    verdict: Verdict
    kills: int
    lost: int
    duplicates: int
    gaps: int
    gap_ms_p50: float
    gap_ms_p99: float
    gap_ms_max: float
    within_bound: bool | None
    broken_promises: list[int]
    transactions: int
    sent: int
    acknowledged: int
    preconfirmed: int
    included: int
    flashblocks: int
    blocks: int
    seed: int
    runs: list[FaultRun]
    violations: list[str]
    other_restarts: list[str] = []
    """The actor of each restart that no fault in `runs` explains, such as one after `ray.kill`. `kills` counts them."""
    other_failovers: list[str] = []
    """The failovers of a built-in drill whose cause is not the one that its fault should have."""
    preconfirmations: int = 0
    honoured: int = 0
    broken: int = 0
    unchecked: int = 0
    doubts: list[str] = []
    """The reasons for which the drill cannot pass, even without violations."""
    failover_pauses_ms: list[float] = []
    """The pause of each failover, in order, as its new leader measured it."""
    failovers: list[TracedFailover] = []
    longest_silence_ms: float | None = None
    """The longest time without a new flashblock at the proxies, from the first fault on. None if none was injected."""
    interval_ms: float | None = None
    """The normal time between two flashblocks: the configured one or, if that is unknown, the median."""
    faults: list[FaultDuration] = []
    warnings: list[str] = []
    """The faults that were lifted before they could act. Each is also a doubt."""
    cluster: str = ""
    hosts: list[str] = []
    """Empty for a cluster on one machine."""
    stakes: list[Stake] = []
    """One for each failover."""
    stake_at_faults: int = 0
    """The preconfirmed transactions that were unsealed at those faults of the leader that its conductor outlived."""
    wait_ms_p50: float | None = None
    """The median time from when a transaction of the load was due to its preconfirmation. None without load."""
    wait_ms_p99: float | None = None
    """None if the load had too few transactions for it."""
    wait_ms_max: float | None = None
    requests: int = 0
    failed_requests: int | None = None
    """None without load, and in the history of an earlier release."""
    failed_share: float | None = None
    unavailable_s: float | None = None
    """The total time in which transactions were due, but none was preconfirmed. None without load."""
    slowest_transaction: TracedTransaction | None = None
    silent_block: TracedBlock | None = None
    """The block that was being built during the longest silence."""
    unobserved: list[str] = []
    """The streams and nodes to which the checker never connected. They are a doubt, unless they were down."""
    down: list[str] = []
    """The groups and edge components that were down at the end, so that their chains and streams were not checked."""
    down_hosts: dict[str, str] = {}
    """The host of each of them, which is empty on one machine."""
    other_outages: list[str] = []
    """The hosts, or on one machine the instances, of `down` that no fault in `faults` explains. `kills` counts them."""
    unread_receipts: int = 0
    """The preconfirmations whose streamed receipt was not compared, because the node did not serve the sealed one."""

    @property
    def at_stake(self) -> int:
        """The number of preconfirmed transactions that were unsealed at a failover, or else at a leader's fault."""
        return sum(each.unsealed for each in self.stakes) or self.stake_at_faults

    @property
    def fault_count(self) -> int:
        """The number of faults. Unlike `kills`, it includes those whose observation was cut short."""
        return max(self.kills, len(self.faults) + len(self.other_restarts) + len(self.other_outages))


class Silence(NamedTuple):
    """A time without a new flashblock, in Unix seconds."""

    start: float
    end: float

    @property
    def ms(self) -> float:
        """The length in milliseconds."""
        return round(1000 * (self.end - self.start), 1)


class FirstSighting(msgspec.Struct, frozen=True):
    """The first time any subscriber saw a flashblock on the public stream, and the newest epoch by then, or 0."""

    at: float
    number: int
    index: int
    epoch: int


def evaluate(history: Sequence[HistoryEvent]) -> DrillResult:
    """Evaluate one drill's history. A history without a header is checked against the guarantees only."""
    started = next((event for event in history if isinstance(event, DrillStarted)), None)
    expect = started.expect if started is not None else StreamExpectation.CONTINUES
    report = check(history, needs_transactions=started is not None and (started.tps > 0 or started.needs_transactions))
    runs = list(fault_runs(history, expect))
    violations = [f"{violation.rule}: {violation.text}" for violation in report.violations]
    window = window_silence(history)
    silence_ms = None if window is None else window.ms
    silence = window or _silence_since_first_fault(history)
    is_aborted = any(isinstance(event, DrillAborted) for event in history)
    if expect is StreamExpectation.SERVES:
        violations += _check_users_served(history, silence)
    elif expect is StreamExpectation.UNAFFECTED:
        violations += _check_unnoticed(history, runs, window, started)
    elif expect is StreamExpectation.HALTS:
        violations += _check_halted(history, runs, window, is_aborted=is_aborted)
    if not is_aborted:  # an aborted run does not wait for the backlog of an outage
        violations += _check_nothing_forgotten(history, report)
    doubts = list(report.doubts)
    has_begun = started is None or any(isinstance(event, FaultInjected | WindowOpened) for event in history)
    for reason in (event.reason for event in history if isinstance(event, DrillAborted)):
        if has_begun and reason != INTERRUPTED:
            violations.append(f"given up: {reason}")
        else:
            doubts.insert(0, f"given up: {reason}")
    if started is not None:
        doubts += _check_drill_completed(history, started, runs)
        violations += check_failovers(history, started)
    silences = [] if silence_ms is None else [silence_ms]
    gaps = sorted(run.gap_ms for run in runs) or silences
    gap_ms_max = max([0.0, *gaps, *silences])
    if started is not None and started.gap_ms_max is not None and gap_ms_max > started.gap_ms_max:
        violations.append(f"{OUTAGE}: no flashblock for {gap_ms_max:.0f} ms, at most {started.gap_ms_max:g} allowed")
    restarts = _other_restarts(history)
    stakes = find_stakes(history, report.outcomes)
    down = find_down_instances(history)
    outages = list(dict.fromkeys(host or instance for instance, host in down.by_other_means.items()))
    unobserved = never_connected(history)
    doubts += check_fault_durations(history)
    if unexplained := [source for source in unobserved if instance_of(source) not in down.at_any_time]:
        doubts.append(f"the checker never connected to {', '.join(unexplained)}; {UNOBSERVED_ADVICE}")
    if started is not None and not is_aborted:
        doubts += check_stake(history, started, stakes, [*restarts, *down.by_other_means])
    interval_ms = (started.interval_ms if started is not None else None) or _median_interval_ms(history)
    service = measure_service(history, interval_ms)
    waits = service.waits
    if started is not None:
        breaches, unproven = check_service(service, started.limits)
        violations += breaches
        doubts += unproven
    return DrillResult(
        drill=started.drill if started is not None else "",
        verdict=verdict_of(violations, doubts),
        kills=len(runs) + len(restarts) + len(outages),
        lost=report.count(LOST_FLASHBLOCK, LOST_TRANSACTION),
        duplicates=report.count(DUPLICATE),
        gaps=report.count(GAP),
        gap_ms_p50=percentile(gaps, 50),
        gap_ms_p99=percentile(gaps, 99),
        gap_ms_max=gap_ms_max,
        within_bound=is_within_bound(started.bound, gaps) if started is not None and runs else None,
        broken_promises=list(report.violated_guarantees()),
        seed=started.seed if started is not None else 0,
        runs=runs,
        violations=violations,
        other_restarts=restarts,
        other_failovers=[] if started is None else other_failovers(history, started),
        doubts=doubts,
        failover_pauses_ms=[each.took_ms for each in measured_failovers(history)],
        failovers=trace_failovers(history, started),
        longest_silence_ms=None if silence is None else silence.ms,
        interval_ms=interval_ms,
        faults=fault_durations(history),
        warnings=warn_of_brief_faults(history),
        cluster=started.cluster if started is not None else "",
        hosts=list(started.hosts) if started is not None else [],
        stakes=stakes,
        stake_at_faults=count_stake_at_faults(history),
        wait_ms_p50=percentile([each.ms for each in waits], 50) if waits else None,
        wait_ms_p99=service.wait_ms_p99,
        wait_ms_max=waits[-1].ms if waits else None,
        requests=service.requests,
        failed_requests=service.failed_requests,
        failed_share=service.failed_share,
        unavailable_s=service.unavailable_s,
        slowest_transaction=trace_transaction(waits[-1], started) if waits else None,
        silent_block=None if silence is None else trace_block(history, *silence, started),
        unobserved=unobserved,
        down=list(down.at_end),
        down_hosts=down.at_end,
        other_outages=outages,
        unread_receipts=report.tally.unread_receipts,
        **_counts(history, report),
    )


def _silence_since_first_fault(history: Sequence[HistoryEvent]) -> Silence | None:
    """Return the longest silence until the last recovery. One that never ended counts until the drill was aborted."""
    since = next((event.at for event in history if isinstance(event, FaultInjected)), None)
    if since is None:
        return None
    ends = (event.at for event in history if isinstance(event, ObservationEnded | ActorRestored | DrillAborted))
    return _longest_silence(_progress(history), since, max(ends, default=since))


def _median_interval_ms(history: Sequence[HistoryEvent]) -> float | None:
    intervals = sorted(after.at - before.at for before, after in pairwise(first_sightings(history)))
    return round(1000 * percentile(intervals, 50)) or None


def _other_restarts(history: Sequence[HistoryEvent]) -> list[str]:
    """Return the actor of each replaced process, except those that an injected fault ended."""
    victims = {(event.run, event.pid) for event in history if isinstance(event, FaultInjected)}
    survivors = {(event.run, event.pid) for event in history if isinstance(event, ActorRestored)}
    ended = {pid for _, pid in victims - survivors}
    return [event.name for event in history if isinstance(event, ProcessReplaced) and event.pid not in ended]


def fault_runs(
    history: Sequence[HistoryEvent], expect: StreamExpectation = StreamExpectation.CONTINUES
) -> Iterator[FaultRun]:
    """Yield the measurements of each fault whose observation completed, in order."""
    sightings = first_sightings(history)
    progress = _progress(history)
    for number, events in sorted(events_by_fault(history).items()):
        faults = [event for event in events if isinstance(event, FaultInjected)]
        ends = [event.at for event in events if isinstance(event, ObservationEnded)]
        if not faults or not ends:
            continue
        lifted = min((event.at for event in events if isinstance(event, FaultLifted)), default=0.0)
        restored_at = max([ends[0], *(event.at for event in events if isinstance(event, ActorRestored))])
        leaders = {event.after: event for event in events if isinstance(event, LeaderObserved)}
        before = leaders.get(False)
        after = leaders.get(True)
        injected_at = faults[0].at
        since = max(injected_at, lifted) if expect is StreamExpectation.HALTS else injected_at
        yield FaultRun(
            run=number,
            fault=faults[0].kind,
            actor=_join_distinct([fault.actor for fault in faults]),
            group=_join_distinct([fault.group for fault in faults]),
            pid=faults[0].pid,
            leader=before.group if before is not None else "",
            new_leader=after.group if after is not None else "",
            epoch=after.epoch if after is not None else 0,
            gap_ms=_resume_ms(_around(sightings, since, ends[0]), since, ends[0], expect),
            silence_ms=longest_silence_ms(_around(progress, injected_at, restored_at), injected_at, restored_at),
            restored_ms=round((restored_at - injected_at) * 1000, 1),
            failover_pauses_ms=[each.took_ms for each in measured_failovers(events)],
        )


def events_by_fault(history: Sequence[HistoryEvent]) -> dict[int, list[HistoryEvent]]:
    """Return the events that belong to each fault, by its number."""
    events: dict[int, list[HistoryEvent]] = {}
    for event in history:
        if isinstance(
            event, FaultInjected | FaultLifted | ObservationEnded | ActorRestored | LeaderObserved | FailoverTraced
        ):
            events.setdefault(event.run, []).append(event)
    return events


def _around(sightings: Sequence[FirstSighting], since: float, until: float) -> Sequence[FirstSighting]:
    """Return the sightings of a period, with the one before it and the one after it."""
    first, last = (bisect_right(sightings, at, key=attrgetter("at")) for at in (since, until))
    return sightings[max(first - 1, 0) : last + 1]


def first_sightings(history: Sequence[HistoryEvent]) -> list[FirstSighting]:
    """Return the first sighting of each flashblock at any proxy, omitting those that arrived after a newer one."""
    epochs: dict[tuple[int, int], int] = {}
    for event in history:  # the JSON stream carries no epoch, so take it from the same flashblock's binary frame
        if isinstance(event, FlashblockSeen) and event.edge and event.epoch:
            epochs.setdefault((event.number, event.index), event.epoch)
    sightings: list[FirstSighting] = []
    newest = (-1, -1)
    epoch = 0
    for event in history:
        if isinstance(event, FlashblockSeen) and event.edge and (event.number, event.index) > newest:
            newest = (event.number, event.index)
            epoch = max(epoch, epochs.get(newest, 0))
            sightings.append(FirstSighting(event.at, event.number, event.index, epoch))
    return sightings


def longest_silence_ms(sightings: Sequence[FirstSighting], since: float, until: float) -> float:
    """Return the longest interval without a new flashblock that overlaps `since`..`until`, in milliseconds."""
    return _longest_silence(sightings, since, until).ms


def _longest_silence(sightings: Sequence[FirstSighting], since: float, until: float) -> Silence:
    silences = [Silence(since, since)]
    last = since
    for event in sightings:
        if event.at > since and last < until:
            silences.append(Silence(last, event.at))
        if event.at <= until or last < until:
            last = event.at
    return max([*silences, Silence(last, until)], key=lambda each: each.end - each.start)


def window_silence(history: Sequence[HistoryEvent]) -> Silence | None:
    """Return the longest time without a new flashblock during a user's code and the recovery from it.

    A pause that never ended counts until the drill was aborted. Return None if the history has no such window.
    """
    since = next((event.at for event in history if isinstance(event, WindowOpened)), None)
    if since is None:
        return None
    until = next((event.at for event in history if isinstance(event, WindowClosed | DrillAborted)), None)
    sightings = _sightings_by_epoch(history)
    return _longest_silence(sightings, since, until or max([since, *(each.at for each in sightings)]))


def _progress(history: Sequence[HistoryEvent]) -> list[FirstSighting]:
    """Return the sightings that end a silence. Unlike `first_sightings`, they include the blocks after a rewind."""
    is_rewound = any(isinstance(event, RewindAnnounced) for event in history)
    return _sightings_by_epoch(history) if is_rewound else first_sightings(history)


def _sightings_by_epoch(history: Sequence[HistoryEvent]) -> list[FirstSighting]:
    sightings: list[FirstSighting] = []
    newest = (-1, -1, -1)
    for event in history:  # the epoch comes first, so that the blocks built after a rewind count as new
        if isinstance(event, FlashblockSeen) and event.edge and (event.epoch, event.number, event.index) > newest:
            newest = (event.epoch, event.number, event.index)
            sightings.append(FirstSighting(event.at, event.number, event.index, event.epoch))
    return sightings


def _resume_ms(sightings: Sequence[FirstSighting], since: float, until: float, expect: StreamExpectation) -> float:
    """Return the milliseconds until the stream resumed, ignoring the dead leader's in-flight flashblocks.

    The stream resumes with a new leader's first flashblock or the first one after an interruption, and otherwise with
    the next flashblock. If the leader survived the fault for a while, the time runs from its last flashblock.
    """
    before = max((event.epoch for event in sightings if event.at <= since), default=0)
    after = [event for event in sightings if since < event.at <= until]
    if expect in MAY_PAUSE:
        last = since
        for event in after:
            if event.epoch > before or event.at - last > INTERRUPTION_S:
                stopped = last if last - since > INTERRUPTION_S else since
                return round((event.at - stopped) * 1000, 1)
            last = event.at
    return round(((after[0].at if after else until) - since) * 1000, 1)


def _check_unnoticed(
    history: Sequence[HistoryEvent], runs: Sequence[FaultRun], window: Silence | None, started: DrillStarted | None
) -> list[str]:
    """Report what clients noticed. A window counts as a whole, because its faults may overlap or be unknown."""
    silences = {f"fault {run.run}: ": run.silence_ms for run in runs} if window is None else {"": window.ms}
    texts = [
        f"{place}no flashblock for {ms:.0f} ms"
        for place, ms in silences.items()
        if ms > UNAFFECTED_SILENCE_S_MAX * 1000
    ]
    drill = started.drill if started is not None and started.count else ""
    if not any(fnmatchcase(drill, pattern) for pattern in EDGE_RESTARTING_DRILLS):
        texts += describe_poor_service(history)
    return [f"noticed: {text}" for text in texts]


def _check_halted(
    history: Sequence[HistoryEvent], runs: Sequence[FaultRun], window: Silence | None, *, is_aborted: bool
) -> list[str]:
    """Report flashblocks that were published without a quorum, or a window in which the stream never halted."""
    if window is None:
        injected = {event.run: event.at for event in history if isinstance(event, FaultInjected)}
        lifted = {event.run: event.at for event in reversed(history) if isinstance(event, FaultLifted)}
        losses = [(f"fault {run.run}: ", injected[run.run], lifted.get(run.run, 0.0)) for run in runs]
    else:
        losses = [("", since, until) for since, until in quorum_losses(history)]
    sightings = _progress(history)
    texts = []
    for place, since, until in losses:
        if late := [event for event in sightings if since + HALT_GRACE_S < event.at < until]:
            first = f"{late[0].number}/{late[0].index}"
            texts.append(f"{place}{len(late)} flashblocks were published without a quorum, the first is {first}")
    if window is not None and not is_aborted:  # an aborted block may not have reached its fault
        held_s = max((until - since for _, since, until in losses), default=math.inf)
        if window.ms < 1000 * min(HALT_GRACE_S, max(INTERRUPTION_S, held_s - INTERRUPTION_S)):
            texts.append(f"the longest time without a flashblock was {window.ms:.0f} ms")
    return [f"did not halt: {text}" for text in texts]


def _check_users_served(history: Sequence[HistoryEvent], silence: Silence | None) -> list[str]:
    """Return violation messages if the stream's cadence or users' preconfirmations suffered during the drill."""
    texts = []
    sightings = _progress(history)
    gaps_ms = sorted((after.at - before.at) * 1000 for before, after in pairwise(sightings))
    if percentile(gaps_ms, 99) > SERVING_INTERVAL_P99_MS_MAX:
        texts.append(f"p99 between two flashblocks {percentile(gaps_ms, 99):.0f} ms")
    elif silence is not None and silence.ms > SERVED_WAIT_MS_MAX:
        texts.append(f"no flashblock for {silence.ms:.0f} ms")
    shown = {
        each for event in history if isinstance(event, FlashblockSeen) and event.edge for each in event.transactions
    }
    end = sightings[-1].at - INCLUSION_DEADLINE_S if sightings else 0.0
    sent = {event.transaction for event in history if isinstance(event, TransactionSent) and event.at < end}
    if missing := sent - shown - _superseded(history):
        texts.append(f"{len(missing)} of {len(sent)} transactions were not preconfirmed")
    else:
        texts += describe_poor_service(history)
    return [f"not served: {text}" for text in texts]


def _check_nothing_forgotten(history: Sequence[HistoryEvent], report: CheckReport) -> list[str]:
    """Report transactions that should have been in the blocks that were read, or for which no block came."""
    read = {event.number for event in history if isinstance(event, ObservedBlock)}
    if not read or any(isinstance(event, EvidenceMissing) for event in history):
        return []
    # The stream runs on while the drill waits for the nodes, but later blocks are not read.
    streamed = [event for event in history if isinstance(event, FlashblockSeen) and event.edge]
    times = [event.at for event in streamed if event.number in read]
    ended_at = next((event.at for event in history if isinstance(event, RecordingEnded)), None)
    if ended_at is not None and (not report.tally.unchecked_flashblocks or streamed[-1].at < ended_at):
        times.append(ended_at)
    unchecked = {each for event in streamed if event.number not in read for each in event.transactions}
    exempt = unchecked | _superseded(history)
    return check_accepted_included(history, max(times, default=0.0) - INCLUSION_DEADLINE_S, exempt)


def _superseded(history: Sequence[HistoryEvent]) -> set[str]:
    return {event.transaction for event in history if isinstance(event, TransactionSuperseded)}


def check_accepted_included(
    history: Sequence[HistoryEvent], accepted_before: float, exempt: Set[str] = frozenset()
) -> list[str]:
    """Report accepted transactions that are in no sealed block. This is a guarantee of the RPC, not of the stream."""
    sealed = {each for event in history if isinstance(event, ObservedBlock) for each in event.transactions} | exempt
    lost = [
        event.transaction
        for event in history
        if isinstance(event, TransactionAcknowledged) and event.at < accepted_before and event.transaction not in sealed
    ]
    return [f"forgotten: {len(lost)} accepted transactions are in no block, the first is {lost[0]}"] if lost else []


def _check_drill_completed(
    history: Sequence[HistoryEvent], started: DrillStarted, runs: Sequence[FaultRun]
) -> list[str]:
    texts = []
    if len(runs) < started.count:
        texts.append(f"unfinished: only {len(runs)} of {started.count} faults were completed")
    elif not any(isinstance(event, ObservedBlock) for event in history):
        texts.append("unfinished: the sealed chain was not read, so losses could not be checked")
    if started.count and (down := find_down_instances(history).at_end):  # only a test can accept the loss of a host
        texts.append(f"unfinished: {', '.join(down)} stayed down; repeat the drill once all hosts are up")
    return texts + check_load_observed(history)


def check_load_observed(history: Sequence[HistoryEvent]) -> list[str]:
    """Return a doubt if the drill was to send load, but none of it was accepted and streamed."""
    if not any(isinstance(event, DrillStarted) and event.tps for event in history):
        return []
    accepted = {event.transaction for event in history if isinstance(event, TransactionAcknowledged)}
    if not accepted:
        return ["no transaction was accepted, so nothing was tested"]
    if all(accepted.isdisjoint(event.transactions) for event in history if isinstance(event, FlashblockSeen)):
        return ["no accepted transaction was in a flashblock, so nothing was tested"]
    return []


def is_within_bound(bound: RecoveryBound | None, gaps: Sequence[float]) -> bool | None:
    """Return whether the sorted gaps (milliseconds) meet the bound, or None if there is no bound."""
    if bound is None:
        return None
    return percentile(gaps, 50) <= bound.p50_ms and percentile(gaps, 99) <= bound.p99_ms


def _counts(history: Sequence[HistoryEvent], report: CheckReport) -> dict[str, int]:
    def distinct(
        kind: type[TransactionSent | TransactionAcknowledged | TransactionPreconfirmed | TransactionIncluded],
    ) -> int:
        return len({event.transaction for event in history if isinstance(event, kind)})

    return {
        "transactions": report.transactions,
        "sent": distinct(TransactionSent),
        "acknowledged": distinct(TransactionAcknowledged),
        "preconfirmed": distinct(TransactionPreconfirmed),
        "included": distinct(TransactionIncluded),
        "flashblocks": report.flashblocks,
        "blocks": report.blocks,
        "preconfirmations": report.tally.seen,
        "honoured": report.tally.honoured,
        "broken": report.tally.broken,
        "unchecked": report.tally.unchecked,
    }


def guarantees_held(result: DrillResult) -> dict[int, bool]:
    """Map each guarantee's number to whether it held in this drill."""
    return {number: number not in result.broken_promises for number in RULES_BY_GUARANTEE}


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of sorted values, or 0.0 if there are none."""
    if not values:
        return 0.0
    rank = max(1, -(-len(values) * percent // 100))
    return values[int(rank) - 1]


def _join_distinct(names: Sequence[str]) -> str:
    """Join the distinct names with "+", in order of first appearance."""
    distinct = list(dict.fromkeys(names))
    return distinct[0] if len(distinct) == 1 else "+".join(distinct)
