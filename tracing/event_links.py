"""Links from a delayed transaction's trace to the events that overlap it.

An event is recorded when it has ended, which may be long after the transaction. Its link is then added to the trace.
"""

from collections import deque
from textwrap import shorten
from typing import Any, NamedTuple

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext, parse_traceparent
from flashblocks.tracing.events import Event, Kind
from flashblocks.tracing.tracer import Tracer
from flashblocks.tracing.waits import Wait
from flashblocks.wire.hexadecimal import WireError

LINK_EVENT_METHOD = "flashblocks_linkEvent"
EVENTS_TRACKED_MAX = 64
EARLIER_EVENTS_MAX = 16  # for one transaction, so that those of a flashblock all fit into the queue
TRANSACTIONS_TRACKED_MAX = 4_096
TARGET_CHARACTERS_MAX = 80  # a stall may name every process of a host
LINKS_QUEUED_MAX = 8_192
LINKS_AT_ONCE_MAX = 256  # a long fault overlaps thousands of transactions, which must not hold up the event loop


class _Delayed(NamedTuple):
    root: TraceContext
    start: float
    end: float


class EventLinks:
    """Remembers the newest events and delayed transactions, and records a wait wherever two overlap."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self._events = deque[Event](maxlen=EVENTS_TRACKED_MAX)
        self._transactions = deque[_Delayed](maxlen=TRANSACTIONS_TRACKED_MAX)
        self._queued = deque[tuple[_Delayed, Event]](maxlen=LINKS_QUEUED_MAX)

    def on_delayed(self, root: TraceContext, start: float, end: float) -> None:
        """Queue the links of a delayed transaction to the newest of the events that are known so far."""
        delayed = _Delayed(root, start, end)
        self._transactions.append(delayed)
        self._queued += [(delayed, event) for event in self._events if _overlaps(delayed, event)][-EARLIER_EVENTS_MAX:]

    async def link(self, recorded: Any) -> None:
        """flashblocks_linkEvent: link the earlier and later transactions to an event that has been recorded."""
        try:
            event = msgspec.convert(recorded, Event)
        except msgspec.ValidationError as error:
            raise WireError(f"event: {error}") from None
        if event not in self._events:
            self._events.append(event)
            self._queued.extend((delayed, event) for delayed in self._transactions if _overlaps(delayed, event))
            self.record_queued()

    def record_queued(self) -> None:
        """Record the next LINKS_AT_ONCE_MAX links."""
        for _ in range(min(len(self._queued), LINKS_AT_ONCE_MAX)):
            self._record(*self._queued.popleft())

    def _record(self, delayed: _Delayed, event: Event) -> None:
        start = max(delayed.start, event.start)
        end = min(delayed.end, event.end)
        action = f" {event.detail.partition(',')[0]}" if event.kind is Kind.FAULT else ""
        subject = f"{event.kind}{action} {shorten(event.target, TARGET_CHARACTERS_MAX, placeholder=' …')}"
        attributes = {names.OUTCOME: event.detail} if event.detail and not action else {}
        wait = Wait(event.kind.value, subject, start, end, attributes, parse_traceparent(event.traceparent))
        wait.record(self._tracer, delayed.root, only_overlaps=True)


def _overlaps(delayed: _Delayed, event: Event) -> bool:
    return event.start <= delayed.end and delayed.start <= event.end
