"""Counts the restarts of components by cause, and recognizes a process that the kernel killed for memory."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection

import msgspec

from flashblocks.actors.component.host_health import count_out_of_memory_kills

OUT_OF_MEMORY = "the kernel killed it for lack of memory"
EXIT_AFTER_KILL_S_MAX = 5.0
KILLS_MAX = 100


class Restarts(msgspec.Struct, frozen=True):
    """How often a component has been restarted. The field names are keys of ``endpoints.json``."""

    restarts: int = 0  # for any reason
    planned_restarts: int = 0
    out_of_memory_kills: int = 0


class RestartCounter:
    """The `Restarts` of every component."""

    def __init__(self) -> None:
        self.counts: dict[str, Restarts] = {}  # by actor name
        self._planned: set[str] = set()

    def expect(self, names: Collection[str]) -> None:
        """Count the next restart of each of the actors *names* as planned."""
        self._planned.update(names)

    def record(self, name: str, *, out_of_memory: bool = False) -> Restarts:
        """Count a restart of the actor *name*, and return its new counts."""
        before = self.counts.get(name, Restarts())
        self.counts[name] = Restarts(
            before.restarts + 1,
            before.planned_restarts + (name in self._planned and not out_of_memory),
            before.out_of_memory_kills + out_of_memory,
        )
        self._planned.discard(name)
        return self.counts[name]

    def forget(self, name: str) -> None:
        """Forget an actor that has been removed."""
        self.counts.pop(name, None)
        self._planned.discard(name)


class MemoryKills:
    """Attributes the kernel's out-of-memory kills to processes that have just exited.

    Only the kernel's log names the victim, and reading it needs privileges. So each kill that the kernel counts is
    attributed to the first exit that follows it closely.
    """

    def __init__(self) -> None:
        self._count = count_out_of_memory_kills()
        self._seen_at: deque[float] = deque(maxlen=KILLS_MAX)

    def poll(self) -> None:
        """Note the time of new kills. Call this about once a second, so that old kills are not taken for new ones."""
        count = count_out_of_memory_kills()
        self._seen_at.extend([time.monotonic()] * min(count - self._count, KILLS_MAX))
        self._count = count

    def explains_exit(self) -> bool:
        """Return whether a recent kill explains the exit of a process. Each kill explains one exit."""
        self.poll()
        while self._seen_at:
            if time.monotonic() - self._seen_at.popleft() <= EXIT_AFTER_KILL_S_MAX:
                return True
        return False
