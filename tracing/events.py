"""Events: crashes, restarts, lost hosts, lost quorums, failovers, faults, stalls and operators' actions, as spans.

Jaeger searches one service at a time, so every event's span belongs to the service `events`, in every process. A
failover and a fault have a trace already, to which their event is added. Every other event is a trace of one span.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from flashblocks.tracing import names

if TYPE_CHECKING:
    from flashblocks.tracing.context import TraceContext
    from flashblocks.tracing.reader import Span
    from flashblocks.tracing.tracer import Tracer

TEXT_CHARACTERS_MAX = 500
CLOCK_JUMP_S_MAX = 600.0  # a file that was last written this long before a period is not read
CLUSTER = "cluster"
"""The target of an event that concerns no particular process or host."""


class Kind(StrEnum):
    """The values of the tag `event.kind`."""

    CRASH = "crash"
    RESTART = "restart"
    HOST_LOST = "host-lost"
    HOST_BACK = "host-back"
    QUORUM_LOST = "quorum-lost"
    QUORUM_BACK = "quorum-back"
    FAILOVER = "failover"
    ELECTION = "election"  # of a leader that knows of no predecessor
    FAULT = "fault"
    STALL = "stall"
    OPERATOR = "operator"


ERRORS = frozenset({Kind.CRASH, Kind.HOST_LOST, Kind.QUORUM_LOST})


class Event(msgspec.Struct, frozen=True):
    """What happened to `target` between two Unix times.

    `target` is a process such as `rpc-0/rpc-node`, a group or a host, or several of them with commas. `detail` must not
    quote arguments or error messages, which may hold secrets.
    """

    kind: Kind
    target: str
    start: float
    end: float
    detail: str = ""
    traceparent: str = ""  # of its span, once that is recorded


class _Process:
    """Holds the function that gets this process's recorded events."""

    listener: Callable[[Event], object] | None = None


def set_event_listener(listener: Callable[[Event], object] | None) -> None:
    """Pass each event that this process records from now on to `listener`, which must not block."""
    _Process.listener = listener


def record_event(tracer: Tracer, event: Event, root: TraceContext | None = None) -> None:
    """Record an event without waiting for a sink, in the trace of `root` or else in its own. It is never sampled."""
    if not tracer.samples_any:
        return
    target = event.target[:TEXT_CHARACTERS_MAX]
    detail = event.detail[:TEXT_CHARACTERS_MAX]
    attributes = {names.EVENT_KIND: event.kind.value, names.EVENT_TARGET: target, names.EVENT_DETAIL: detail}
    if root is None:
        subject = detail if event.kind is Kind.OPERATOR else target
        name = f"{event.kind} {subject.partition(',')[0]}"
        error = (detail or event.kind.value) if event.kind in ERRORS else None
        root = tracer.record_standalone(name, event.start, event.end, attributes, error=error)
    else:
        attributes[names.STAGE] = names.LABEL
        tracer.record_span(root, f"event {event.kind}", event.start, event.end, attributes)
    tracer.flush_in_background()  # the next event may be the end of this process
    if tracer.enabled and _Process.listener is not None:
        _Process.listener(Event(event.kind, target, event.start, event.end, detail, root.traceparent))


def read_events(directory: Path, since: float, until: float = math.inf) -> list[Span]:
    """Return the spans of the events in the files under `directory` that overlap a period, oldest first."""
    from flashblocks.tracing.otlp_json import KEPT_SUFFIXES
    from flashblocks.tracing.reader import parse_line

    spans = []
    for path in (each for suffix in KEPT_SUFFIXES for each in directory.glob(f"**/traces/*{suffix}*")):
        with suppress(OSError):  # the file has just been rotated
            if path.stat().st_mtime >= since - CLOCK_JUMP_S_MAX:
                spans += [span for line in path.read_bytes().splitlines() for span in parse_line(line)]
    return events_between([*map(_with_event_tags, spans), *spans], since, until)


def _with_event_tags(span: Span) -> Span:
    """Return the root of a failover or fault as its event, which release 0.7 did not record."""
    tags = span.attributes
    if span.parent_id or not (names.PREVIOUS_LEADER in tags or names.FAULT_KIND in tags):
        return span
    event = {
        names.EVENT_KIND: span.stage,
        names.EVENT_TARGET: tags.get(names.PREVIOUS_LEADER) or tags.get(names.FAULT_TARGET, ""),
        names.EVENT_DETAIL: tags.get(names.CAUSE) or tags.get(names.FAULT_KIND, ""),
    }
    return msgspec.structs.replace(span, attributes=event)


def events_between(spans: Iterable[Span], since: float, until: float = math.inf) -> list[Span]:
    """Return the distinct events among `spans` that overlap the time between two Unix times, oldest first."""
    found = {
        span.trace_id: span
        for span in spans
        if names.EVENT_KIND in span.attributes and span.end >= since and span.start <= until
    }
    return sorted(found.values(), key=lambda span: (span.start, span.end))
