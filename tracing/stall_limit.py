"""Which stalls of a host's event loops become events, so that a paused or overloaded machine does not flood them."""

from collections import deque

import msgspec

from flashblocks.tracing.events import Event

SIMULTANEOUS_S = 0.5
"""Stalls whose starts and whose ends are this close together are one event."""
WINDOW_S = 60.0
SIMILAR_STALLS_MAX = 5
SIMILAR_RATIO = 0.75
"""A stall is omitted if the window has SIMILAR_STALLS_MAX others that took at least this share of its time."""


class StallLimit:
    """Merges simultaneous stalls, and omits those that have become usual. A much longer one is never omitted."""

    def __init__(self) -> None:
        self._pending: list[list[Event]] = []
        self._recent = deque[Event]()
        self._omitted = 0

    def add(self, stall: Event) -> None:
        """Note the stall of one process."""
        for stalls in self._pending:
            if max(abs(stalls[0].start - stall.start), abs(stalls[0].end - stall.end)) <= SIMULTANEOUS_S:
                stalls.append(stall)
                return
        self._pending.append([stall])

    def take(self, now: float) -> list[Event]:
        """Return the events to record at the Unix time `now`. A stall first waits for others of the same moment."""
        due = [stalls for stalls in self._pending if abs(now - stalls[0].end) > SIMULTANEOUS_S]
        self._pending = [stalls for stalls in self._pending if stalls not in due]
        self._recent = deque(each for each in self._recent if abs(now - each.end) < WINDOW_S)
        events = []
        for stall in map(_merge, due):
            similar_s = SIMILAR_RATIO * (stall.end - stall.start)
            if sum(each.end - each.start >= similar_s for each in self._recent) >= SIMILAR_STALLS_MAX:
                self._omitted += 1
                continue
            self._recent.append(stall)
            omitted = f"; {self._omitted} earlier stalls on this host were omitted" if self._omitted else ""
            events.append(msgspec.structs.replace(stall, detail=stall.detail + omitted))
            self._omitted = 0
        return events


def _merge(stalls: list[Event]) -> Event:
    targets = sorted({each.target for each in stalls})
    detail = stalls[0].detail if len(targets) == 1 else f"{len(targets)} processes of one host stalled together"
    start = min(each.start for each in stalls)
    return Event(stalls[0].kind, ", ".join(targets), start, max(each.end for each in stalls), detail)
