"""Builders of a small synthetic drill history with two groups, one fault and one proxy."""

from flashblocks.chaos.expectation import RecoveryBound, StreamExpectation
from flashblocks.chaos.history import (
    ActorRestored,
    ConnectionChanged,
    DrillStarted,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    HistoryEvent,
    LeaderObserved,
    ObservationEnded,
    ObservedBlock,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
)

INDICES = 10
STEP_S = 0.2


def drill_started(
    drill: str = "kill-conductor",
    count: int = 1,
    expect: StreamExpectation = StreamExpectation.CONTINUES,
    bound: RecoveryBound | None = None,
    tps: float = 20.0,
) -> DrillStarted:
    return DrillStarted(
        at=99.0, drill=drill, count=count, seed=7, tps=tps, expect=expect, bound=bound or RecoveryBound(300, 800)
    )


def seen(at: float, number: int, index: int, source: str, epoch: int, *, edge: bool = True) -> FlashblockSeen:
    parent = f"h{number - 1}.{INDICES - 1}" if index == 0 else None
    transactions = (f"t{number}.{index}",)
    return FlashblockSeen(
        at, source, number, index, f"id{number}", parent, f"h{number}.{index}", transactions, epoch, edge
    )


def stream(
    first: float, blocks: range, epoch: int, conductor: str, *, silent: tuple[float, float] = (0.0, 0.0)
) -> list[FlashblockSeen]:
    """Return flashblocks every 200 ms from `first`, as seen by two proxy subscribers and on the leader's stream.

    Flashblocks due during the `silent` interval all arrive at its end.
    """
    events: list[FlashblockSeen] = []
    at = first
    for number in blocks:
        for index in range(INDICES):
            shown = silent[1] if silent[0] <= at < silent[1] else at
            leader = epoch if at < silent[0] or silent[1] == 0.0 else epoch + 1
            source = conductor if leader == epoch else "sequencer-1/conductor"
            events.append(seen(shown, number, index, source, leader, edge=False))
            events.append(seen(shown + 0.001, number, index, "proxy-0 text", 0))
            events.append(seen(shown + 0.002, number, index, "proxy-0 frames", leader))
            at = round(at + STEP_S, 3)
    return events


def chain(blocks: range) -> list[ObservedBlock]:
    return [
        ObservedBlock(
            "sequencer-0/builder",
            number,
            f"h{number}.{INDICES - 1}",
            f"h{number - 1}.{INDICES - 1}",
            tuple(f"t{number}.{index}" for index in range(INDICES)),
        )
        for number in blocks
    ]


def failover(header: DrillStarted | None = None, silence_s: float = 0.35) -> list[HistoryEvent]:
    """Return a history with one SIGKILL at 103.1 s, after which the successor publishes `silence_s` later."""
    blocks = range(1, 6)
    clients: list[HistoryEvent] = [
        TransactionSent(100.0, "t1.1", 100.0),
        TransactionAcknowledged(100.01, "t1.1"),
        TransactionPreconfirmed(100.2, "t1.1", 1),
        TransactionIncluded(102.1, "t1.1", 1),
    ]
    fault: list[HistoryEvent] = [
        LeaderObserved(103.05, 1, "sequencer-0", 1, False),
        FaultInjected(103.1, 1, "kill", "conductor", "sequencer-0", 4711),
        ConnectionChanged(103.11, "proxy-0 text", False),
        ConnectionChanged(103.12, "proxy-0 text", True),
        LeaderObserved(103.6, 1, "sequencer-1", 2, True),
        ObservationEnded(103.6, 1),
        FaultLifted(103.61, 1),
        ActorRestored(105.0, 1, 4712),
    ]
    events = [*stream(100.0, blocks, 1, "sequencer-0/conductor", silent=(103.1, 103.1 + silence_s)), *clients, *fault]
    return [header or drill_started(), *sorted(events, key=lambda event: event.at), *chain(blocks)]
