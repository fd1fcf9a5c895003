"""Bounded log of a cluster's recent events, which still knows the current state after old events are evicted."""

from collections import deque
from typing import Final

from flashblocks.page.events import Event, state_key

RETENTION_S: Final = 600.0
EVENTS_MAX: Final = 20_000


class EventLog:
    """Live page events in the order in which they were observed, bounded by age and count."""

    def __init__(self, retention_s: float = RETENTION_S, events_max: int = EVENTS_MAX) -> None:
        self._retention_s = retention_s
        self._events_max = events_max
        self._events: deque[Event] = deque()
        self._evicted_state: dict[tuple[str, str | int], Event] = {}  # the newest evicted event for each state key

    def add(self, event: Event) -> None:
        """Append an event and evict those beyond the age or count limit."""
        self._events.append(event)
        while len(self._events) > self._events_max or self._events[0].at < event.at - self._retention_s:
            old = self._events.popleft()
            key = state_key(old)
            if key is not None:
                self._evicted_state.pop(key, None)  # to keep the order of the events
                self._evicted_state[key] = old

    def all(self) -> list[Event]:
        """Return the events that a newly connected browser needs, oldest first."""
        return [*self._evicted_state.values(), *self._events]
