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
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
    TransactionSuperseded,
    WindowOpened,
)
from flashblocks.tracing.context import SLOW_S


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
    since = next((event.at for event in history if isinstance(event, WindowOpened | FaultInjected)), 0.0)
    until = next((event.at for event in history if isinstance(event, RecordingEnded)), math.inf)
    waits = []
    for transaction, at in sent.items():
        ended = receipts.get(transaction) or shown.get(transaction)
        end = newest if ended is None else max(ended, answered.get(transaction, 0.0))
        if at < until and end >= since and (ended is not None or end - at > SLOW_S):
            waits.append(Wait(round(1000 * (end - at), 1), transaction, ended is not None))
    return sorted(waits)
