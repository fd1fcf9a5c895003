"""Converts a saved drill history to live page events: flashblocks, faults, and the final verdict."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from flashblocks.chaos import history as histories
from flashblocks.chaos.checking.checker import RULES_BY_GUARANTEE
from flashblocks.chaos.checking.evaluation import DrillResult, evaluate, first_sightings, guarantees_held
from flashblocks.chaos.checking.evidence import unobserved_guarantees
from flashblocks.chaos.checking.failover_causes import measured_failovers
from flashblocks.chaos.checking.fault_durations import describe_fault
from flashblocks.chaos.drills.catalogue import CATALOGUE
from flashblocks.chaos.faults.process import ACTORS, HANG, KILL
from flashblocks.chaos.history import (
    ActorRestored,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    GapAnnounced,
    ObservedBlock,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
)
from flashblocks.chaos.reports.timeline_svg import TimelineChart
from flashblocks.page.events import (
    ComponentStateEvent,
    Event,
    FailoverCauseEvent,
    FaultEvent,
    FlashblockEvent,
    GapEvent,
    GuaranteeEvent,
    LatencyEvent,
    LeaderEvent,
)

LATENCY_INTERVAL_S = 2.0
GUARANTEES_WITHOUT_RULES = (7, 8)


def replay(history: Sequence[histories.HistoryEvent]) -> dict[str, Any]:
    """Return the replay data for a history: title, verdict with its reasons, groups, and events in time order."""
    result = evaluate(history)
    picture = TimelineChart(history)
    nodes = {
        event.source.partition("/")[0] for event in history if isinstance(event, ObservedBlock) and "/" in event.source
    }
    groups = sorted({*picture.groups, *nodes})
    events = sorted(_events(history, picture, result, groups), key=lambda event: event.at)
    drill = CATALOGUE.get(result.drill)
    return {
        "title": result.drill or "a history",
        "text": drill.title if drill is not None else "",
        "verdict": result.verdict,
        "violations": result.violations,
        "doubts": result.doubts,
        "groups": {group: list(ACTORS) for group in groups},
        "events": events,
    }


def _events(
    history: Sequence[histories.HistoryEvent], picture: TimelineChart, result: DrillResult, groups: Sequence[str]
) -> Iterator[Event]:
    counts = {
        (event.number, event.index): len(event.transactions) for event in history if isinstance(event, FlashblockSeen)
    }
    epochs = {epoch: group for group, epoch, _, _ in picture.leader_spans}
    newest = 0
    first_seen: dict[int, float] = {}  # by epoch
    for fresh in first_sightings(history):
        newest = fresh.epoch or newest
        first_seen.setdefault(newest, fresh.at)
        users = counts[fresh.number, fresh.index] if fresh.index else 0
        yield FlashblockEvent(fresh.at, newest, fresh.number, fresh.index, users, 0)
    begin = picture.full_window.begin
    end = picture.full_window.end
    yield from (LeaderEvent(begin, group, epoch) for epoch, group in epochs.items())
    yield from (ComponentStateEvent(begin, f"{group}/{actor}", "well", "") for group in groups for actor in ACTORS)
    yield from _fault_events(history)
    yield from (
        FailoverCauseEvent(first_seen[each.epoch], each.epoch, each.component, each.reason, "", each.took_ms)
        for each in measured_failovers(history)
        if each.epoch and each.epoch in first_seen
    )
    yield from (
        GapEvent(event.at, event.number, event.index_from, event.index_to)
        for event in history
        if isinstance(event, GapAnnounced)
    )
    yield from _latency_events(history)
    yield from _guarantee_events(history, result, begin, end)


def _guarantee_events(
    history: Sequence[histories.HistoryEvent], result: DrillResult, begin: float, end: float
) -> Iterator[GuaranteeEvent]:
    """Yield the checker's result for each guarantee. With a doubt, none counts as checked."""
    unobserved = unobserved_guarantees(history)
    for number, held in guarantees_held(result).items():
        if held:
            yield GuaranteeEvent(begin, number, True, unobserved.get(number) or "".join(result.doubts[:1]))
        else:
            texts = [text for text in result.violations if text.partition(":")[0] in RULES_BY_GUARANTEE[number]]
            yield GuaranteeEvent(end, number, False, "; ".join(texts[:3]))
    for number in GUARANTEES_WITHOUT_RULES:
        yield GuaranteeEvent(begin, number, True, "a history is not checked for this")


def _fault_events(history: Sequence[histories.HistoryEvent]) -> Iterator[Event]:
    """Yield a fault event for each run, and state events that show its victims as down until they recovered."""
    runs: dict[int, list[FaultInjected]] = defaultdict(list)
    for event in history:
        if isinstance(event, FaultInjected):
            runs[event.run].append(event)
    for number, faults in runs.items():
        hurt = tuple(f"{fault.group}/{fault.actor or 'conductor'}" for fault in faults if fault.group)
        ends = [event.at for event in history if isinstance(event, ActorRestored | FaultLifted) and event.run == number]
        yield FaultEvent(faults[0].at, number, describe_fault(faults), hurt)
        state = {KILL: "down", HANG: "hung"}.get(faults[0].kind, "unwell")
        for name in hurt:
            yield ComponentStateEvent(faults[0].at, name, state, faults[0].kind)
            if ends:
                yield ComponentStateEvent(max(ends), name, "well", "")


def _latency_events(history: Sequence[histories.HistoryEvent]) -> Iterator[LatencyEvent]:
    sent = {event.transaction: event.at for event in history if isinstance(event, TransactionSent)}
    seen: dict[int, list[float]] = defaultdict(list)
    for event in history:
        if isinstance(event, TransactionPreconfirmed | TransactionIncluded) and event.transaction in sent:
            seen[int(event.at / LATENCY_INTERVAL_S)].append(event.at - sent.pop(event.transaction))
    for place, took in seen.items():
        yield LatencyEvent((place + 1) * LATENCY_INTERVAL_S, len(took), round(1000 * sum(took) / len(took), 1))
