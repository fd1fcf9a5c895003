"""How long the load's transactions waited, from when they were due until their sender had a preconfirmation."""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from flashblocks.chaos.history import (
    DrillAborted,
    FaultInjected,
    FlashblockSeen,
    HistoryEvent,
    RecordingEnded,
    SendDelayed,
    SendFailed,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
    TransactionSuperseded,
    WindowOpened,
)
from flashblocks.tracing.context import SLOW_S

SERVED_WAIT_MS_MAX = 3000.0
"""The longest wait of a user who is being served. It allows for a failover on a slow machine."""


class Wait(NamedTuple):
    """The wait of one request. One that has not ended counts until the recording did, if it was slow by then."""

    ms: float
    transaction: str
    """Empty if the load never sent the request."""
    has_ended: bool
    due_at: float
    end: float
    has_failed: bool
    """Whether a send was rejected or had no response during the run, even if a later one succeeded."""


def request_waits(history: Sequence[HistoryEvent]) -> list[Wait]:
    """Return the wait of each request of the load, shortest first.

    A rejected transaction is also its sender's next request, so several requests may wait for one transaction.
    """
    since, _ = run_period(history)
    ends = _preconfirmation_times(history)
    dues: dict[str, list[float]] = defaultdict(list)
    failed: set[float] = set()  # requests, by their due times
    unsent: set[float] = set()
    for event in history:
        match event:
            case SendDelayed():
                unsent.add(event.at)
            case TransactionSent():
                dues[event.transaction].append(due_at := event.due_at or event.at)
                unsent.discard(due_at)
            case SendFailed() if event.at >= since:
                failed.update(dues[event.transaction][-1:])
            case TransactionSuperseded() if event.transaction not in ends:
                dues.pop(event.transaction, None)
    observations = FlashblockSeen | TransactionSent | TransactionPreconfirmed | TransactionIncluded | DrillAborted
    newest = max((event.at for event in history if isinstance(event, observations)), default=0.0)
    waits = []
    for transaction, times in [*dues.items(), ("", list(unsent))]:
        has_ended = transaction in ends
        for at in times:
            end = max(at, ends.get(transaction, newest))
            if has_ended or at in failed or end - at > SLOW_S:
                waits.append(Wait(round(1000 * (end - at), 1), transaction, has_ended, at, end, at in failed))
    return sorted(waits)


def _preconfirmation_times(history: Sequence[HistoryEvent]) -> dict[str, float]:
    """Return when each transaction's sender had its receipt, and the response to its send.

    The load does not poll for every receipt. The node had such a one when it served the sealed block, or the receipt
    of a transaction that was streamed no earlier. Without either, the flashblock counts.
    """
    answered: dict[str, float] = {}
    receipts: dict[str, float] = {}
    included: dict[str, float] = {}
    shown: dict[str, float] = {}
    for event in history:
        match event:
            case TransactionAcknowledged():
                answered.setdefault(event.transaction, event.at)
            case TransactionPreconfirmed():
                receipts.setdefault(event.transaction, event.at)
            case TransactionIncluded():
                included.setdefault(event.transaction, event.at)
            case FlashblockSeen(edge=True):
                for transaction in event.transactions:
                    shown.setdefault(transaction, event.at)
    inferred: dict[str, float] = {}
    next_receipt = math.inf
    for transaction in sorted(shown, key=lambda each: (shown[each], each in receipts), reverse=True):
        next_receipt = min(next_receipt, receipts.get(transaction, math.inf))
        served = min(next_receipt, included.get(transaction, math.inf))
        inferred[transaction] = shown[transaction] if served == math.inf else served
    return {each: max(at, answered.get(each, 0.0)) for each, at in (included | inferred | receipts).items()}


def during_run(waits: Sequence[Wait], history: Sequence[HistoryEvent]) -> list[Wait]:
    """Return the waits that were under way during the run."""
    since, until = run_period(history)
    return [each for each in waits if each.due_at < until and each.end >= since]


def describe_poor_service(history: Sequence[HistoryEvent]) -> list[str]:
    """Describe the sends that failed during the run, and the transactions that waited too long."""
    since, until = run_period(history)
    superseded = {event.transaction for event in history if isinstance(event, TransactionSuperseded)}
    failed = [
        event
        for event in history
        if isinstance(event, SendFailed) and since <= event.at < until and event.transaction not in superseded
    ]
    texts = [f"{len(failed)} sends failed, the first with {failed[0].error}"] if failed else []
    if slow := [each for each in during_run(request_waits(history), history) if each.ms > SERVED_WAIT_MS_MAX]:
        texts.append(
            f"{len(slow)} transactions waited more than {SERVED_WAIT_MS_MAX:.0f} ms for a preconfirmation, "
            f"the slowest {slow[-1].ms:.0f} ms"
        )
    return texts


def run_period(history: Sequence[HistoryEvent]) -> tuple[float, float]:
    """Return when the user's code or the first fault began, and when the cluster had recovered."""
    since = next((event.at for event in history if isinstance(event, WindowOpened | FaultInjected)), 0.0)
    return since, next((event.at for event in history if isinstance(event, RecordingEnded)), math.inf)
