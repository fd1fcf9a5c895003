"""How long the load's transactions waited, from the first send until their sender knew that they were preconfirmed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from flashblocks.chaos.history import (
    DrillAborted,
    FaultInjected,
    FlashblockSeen,
    HistoryEvent,
    RecordingEnded,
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
    """One transaction's wait. One that has not ended counts until the recording did, if it was slow by then."""

    ms: float
    transaction: str
    has_ended: bool


def transaction_waits(history: Sequence[HistoryEvent]) -> list[Wait]:
    """Return the wait of each transaction that was under way during the run, shortest first.

    A wait ends with the receipt. The load does not poll for every receipt, so the others end with their flashblock or
    else their sealed block, but not before the send has been answered.
    """
    sent: dict[str, float] = {}
    answered: dict[str, float] = {}
    receipts: dict[str, float] = {}
    shown: dict[str, float] = {}
    newest = 0.0
    for event in history:
        match event:
            case TransactionSent():
                sent.setdefault(event.transaction, event.at)
            case TransactionAcknowledged():
                answered.setdefault(event.transaction, event.at)
            case TransactionPreconfirmed():
                receipts.setdefault(event.transaction, event.at)
            case TransactionIncluded():
                shown.setdefault(event.transaction, event.at)
            case TransactionSuperseded() if event.transaction not in shown:
                sent.pop(event.transaction, None)
            case FlashblockSeen(edge=True):
                for transaction in event.transactions:
                    shown.setdefault(transaction, event.at)
            case DrillAborted():
                pass
            case _:
                continue
        newest = max(newest, event.at)
    since, until = _run_period(history)
    waits = []
    for transaction, at in sent.items():
        ended = receipts.get(transaction) or shown.get(transaction)
        end = newest if ended is None else max(ended, answered.get(transaction, 0.0))
        if at < until and end >= since and (ended is not None or end - at > SLOW_S):
            waits.append(Wait(round(1000 * (end - at), 1), transaction, ended is not None))
    return sorted(waits)


def describe_poor_service(history: Sequence[HistoryEvent]) -> list[str]:
    """Describe the sends that failed during the run, and the transactions that waited too long."""
    since, until = _run_period(history)
    superseded = {event.transaction for event in history if isinstance(event, TransactionSuperseded)}
    failed = [
        event
        for event in history
        if isinstance(event, SendFailed) and since <= event.at < until and event.transaction not in superseded
    ]
    texts = [f"{len(failed)} sends failed, the first with {failed[0].error}"] if failed else []
    if slow := [each for each in transaction_waits(history) if each.ms > SERVED_WAIT_MS_MAX]:
        texts.append(
            f"{len(slow)} transactions waited more than {SERVED_WAIT_MS_MAX:.0f} ms for a preconfirmation, "
            f"the slowest {slow[-1].ms:.0f} ms"
        )
    return texts


def _run_period(history: Sequence[HistoryEvent]) -> tuple[float, float]:
    since = next((event.at for event in history if isinstance(event, WindowOpened | FaultInjected)), 0.0)
    return since, next((event.at for event in history if isinstance(event, RecordingEnded)), math.inf)
