"""A story for people: what conductors took in and decided around a change of leader, a line for each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final

import msgspec

from flashblocks.conductor.facts import (
    Applied,
    AskOpNode,
    AskRollupBoost,
    Checked,
    OpNodeTold,
    PeerTold,
    RollupBoostTold,
    Tick,
    WakeAt,
)
from flashblocks.ledger.commands import Append, Appended, Claimed, Rewound
from flashblocks.ledger.view import SealedBlock
from flashblocks.story import Step
from flashblocks.wire.frames import FlashblockFrame

ROUTINE: Final = (AskOpNode, AskRollupBoost, Checked, OpNodeTold, PeerTold, RollupBoostTold, Tick, WakeAt)
"""Said only where something else comes of it."""
UNTOLD: Final = ("body", "digest", "traceparent", "timeout_s", "payload")
FLAGS: Final = ("leading", "up", "ok", "running")
BYTES_SHOWN: Final = 4
BEFORE_S, AFTER_S = 1.0, 1.0
"""What belongs to a change of leader: so long before the new epoch's claim, and after it."""


class Line(msgspec.Struct, frozen=True):
    """One fact of one conductor, with what it decided."""

    at: float
    node: str
    fact: str
    decided: tuple[str, ...]


def last_claim(stories: Mapping[str, Sequence[Step]]) -> float | None:
    """When the newest epoch began that any of them heard of live."""
    claims = [
        (moment.event.event.epoch, -moment.now)
        for moments in stories.values()
        for moment in moments
        if isinstance(moment.event, Applied) and isinstance(moment.event.event, Claimed | Rewound)
        if not moment.event.replayed
    ]
    return -max(claims)[1] if claims else None


def lines(stories: Mapping[str, Sequence[Step]], since: float, until: float) -> list[Line]:
    """All conductors' lines between two moments, in the order of their time."""
    found = [line for node, moments in stories.items() for line in _lines(node, moments, since, until)]
    return sorted(found, key=lambda line: (line.at, line.node))


def _lines(node: str, moments: Iterable[Step], since: float, until: float) -> Iterator[Line]:
    for moment in moments:
        decided = tuple(words(each) for each in moment.actions if not isinstance(each, ROUTINE))
        if since <= moment.now <= until and (decided or not isinstance(moment.event, ROUTINE)):
            yield Line(moment.now, node, words(moment.event), decided)


def text(found: Sequence[Line], zero: float = 0.0) -> str:
    """The lines as a page, times in seconds after `zero`."""
    width = max((len(line.node) for line in found), default=0)
    page = []
    for line in found:
        page.append(f"{line.at - zero:8.3f}  {line.node:<{width}}  {line.fact}")
        page += [f"{'':{width + 12}}    -> {decision}" for decision in line.decided]
    return "\n".join(page) + "\n"


def words(value: Any) -> str:
    """A fact, a decision or a part of one, in short."""
    match value:
        case FlashblockFrame():
            return f"{value.number}/{value.index}"
        case SealedBlock():
            return f"block {value.number}"
        case Enum():
            return value.name.lower()
        case bytes():
            return value[:BYTES_SHOWN].hex()
        case float():
            return f"{value:.3f}"
        case Append() | Appended():
            return f"{type(value).__name__} {value.number}/{value.index} epoch={value.epoch}"
        case msgspec.Struct():
            return " ".join([type(value).__name__, *_fields(value)])
    return str(value)


def _fields(value: msgspec.Struct) -> Iterator[str]:
    for name in value.__struct_fields__:
        field = getattr(value, name)
        if field is False and name in FLAGS:
            yield f"not {name}"
        if name in UNTOLD or field in (None, "", b"", (), False) or (name == "frame" and hasattr(value, "command")):
            continue
        if name in ("asked", "frame", "event", "command", "acting", "health", "report", "status", "outcome"):
            yield f"({words(field)})" if isinstance(field, msgspec.Struct) else words(field)
        else:
            yield name if field is True else f"{name}={words(field)}"
