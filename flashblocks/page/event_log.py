"""The last minutes of a cluster, bounded; what has become too old is forgotten, but not how things stand since then."""

from __future__ import annotations

from collections import deque
from typing import Final

from flashblocks.page.events import Event, state_key

RETENTION_S: Final = 600.0
EVENTS_MAX: Final = 20_000


class EventLog:
    """Events in the order in which they were noticed."""

    def __init__(self, retention_s: float = RETENTION_S, events_max: int = EVENTS_MAX) -> None:
        self._retention_s, self._events_max = retention_s, events_max
        self._events: deque[Event] = deque()
        self._evicted_state: dict[tuple[str, str | int], Event] = {}  # forgotten, and nothing newer says otherwise
        self._latest: dict[tuple[str, str | int], Event] = {}

    def add(self, event: Event) -> None:
        """Write one down, and forget what is too old."""
        self._events.append(event)
        key = state_key(event)
        if key is not None:
            self._latest[key] = event
        while len(self._events) > self._events_max or self._events[0].at < event.at - self._retention_s:
            old = self._events.popleft()
            key = state_key(old)
            if key is not None:
                self._evicted_state[key] = old

    def latest(self, kind: str, name: str | int = "") -> Event | None:
        """The newest event that says how this component, promise or leadership is."""
        return self._latest.get((kind, name))

    def all(self) -> list[Event]:
        """What somebody has to be told who has just come, oldest first."""
        return [*self._evicted_state.values(), *self._events]
