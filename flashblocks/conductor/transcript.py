"""Format conductors' stories as a readable transcript of the events and actions around a leader change."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final

import msgspec

from flashblocks.conductor.actions import (
    Payload,
    QueryOpNodeAction,
    QueryRollupBoostAction,
    RecordHealthCheckAction,
    ScheduleTickAction,
)
from flashblocks.conductor.events import (
    OpNodeStatusEvent,
    PeerReportEvent,
    RollupBoostHealthEvent,
    StateChangedEvent,
    TickEvent,
)
from flashblocks.replicated_state.commands import Append, ChainRewound, EpochClaimed, FlashblockAppended
from flashblocks.replicated_state.state import CommittedFlashblocks, SealedBlock
from flashblocks.story import Step
from flashblocks.wire.frames import FlashblockFrame

ROUTINE_TYPES: Final = (
    QueryOpNodeAction,
    QueryRollupBoostAction,
    RecordHealthCheckAction,
    OpNodeStatusEvent,
    PeerReportEvent,
    RollupBoostHealthEvent,
    TickEvent,
    ScheduleTickAction,
)
"""Routine events and actions. Such an event is shown only if it caused a non-routine action."""
OMITTED_FIELDS: Final = ("body", "digest", "traceparent", "timeout_s", "unpublished")
NEGATABLE_FLAGS: Final = ("leading", "up", "ok", "running")
UNLABELLED_FIELDS: Final = (
    *("request", "frame", "change", "command", "planned", "health", "report", "status", "outcome"),
    *("payload", "failure"),
)
"""Fields whose value is shown without the field name."""
BYTES_SHOWN: Final = 4


class TranscriptLine(msgspec.Struct, frozen=True):
    """One event on one conductor (`fact`) and the resulting actions (`decided`). The field names are JSON keys."""

    at: float
    node: str
    fact: str
    decided: tuple[str, ...]


def last_claim_time(stories: Mapping[str, Sequence[Step]]) -> float | None:
    """Return when the newest epoch was first observed live in any of the stories, or None."""
    claims = [
        (step.event.change.epoch, -step.now)
        for steps in stories.values()
        for step in steps
        if isinstance(step.event, StateChangedEvent) and isinstance(step.event.change, EpochClaimed | ChainRewound)
        if not step.event.replayed
    ]
    return -max(claims)[1] if claims else None


def transcript_lines(stories: Mapping[str, Sequence[Step]], since: float, until: float) -> list[TranscriptLine]:
    """Return the lines of all conductors between two times, in chronological order."""
    found = [line for node, steps in stories.items() for line in _node_lines(node, steps, since, until)]
    return sorted(found, key=lambda line: (line.at, line.node))


def _node_lines(node: str, steps: Iterable[Step], since: float, until: float) -> Iterator[TranscriptLine]:
    for step in steps:
        actions = tuple(describe(each) for each in step.actions if not isinstance(each, ROUTINE_TYPES))
        if since <= step.now <= until and (actions or not isinstance(step.event, ROUTINE_TYPES)):
            yield TranscriptLine(step.now, node, describe(step.event), actions)


def format_transcript(lines: Sequence[TranscriptLine], origin: float = 0.0) -> str:
    """Format the lines as text, with times in seconds after `origin`."""
    width = max((len(line.node) for line in lines), default=0)
    page = []
    for line in lines:
        page.append(f"{line.at - origin:8.3f}  {line.node:<{width}}  {line.fact}")
        page += [f"{'':{width + 12}}    -> {action}" for action in line.decided]
    return "\n".join(page) + "\n"


def describe(value: Any) -> str:
    """Return a short description of an event, an action or one of their fields."""
    match value:
        case FlashblockFrame():
            return f"{value.number}/{value.index}"
        case SealedBlock() | CommittedFlashblocks() | Payload():
            return f"block {value.number}"
        case Enum():
            return value.name.lower()
        case bytes():
            return value[:BYTES_SHOWN].hex()
        case float():
            return f"{value:.3f}"
        case Append() | FlashblockAppended():
            return f"{type(value).__name__} {value.number}/{value.index} epoch={value.epoch}"
        case msgspec.Struct():
            return " ".join([type(value).__name__, *_describe_fields(value)])
    return str(value)


def _describe_fields(value: msgspec.Struct) -> Iterator[str]:
    for name in value.__struct_fields__:
        field = getattr(value, name)
        if field is False and name in NEGATABLE_FLAGS:
            yield f"not {name}"
        if (
            name in OMITTED_FIELDS
            or (name == "payload" and isinstance(field, bytes))
            or field in (None, "", b"", (), False)
            or (name == "frame" and hasattr(value, "command"))
        ):
            continue
        if name in UNLABELLED_FIELDS:
            yield f"({describe(field)})" if isinstance(field, msgspec.Struct) else describe(field)
        else:
            yield name if field is True else f"{name}={describe(field)}"
