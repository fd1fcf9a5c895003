"""Hand over leadership from the Raft thread when the event loop has stopped running.

Heartbeats come from the Raft thread, so no follower would start an election. Everything else that could end the
leadership runs on the event loop.
"""

import math
from collections.abc import Callable, Collection, Sequence

from flashblocks.raft.leader_loss import LOOP_BLOCKED, LeaderLoss


class LoopWatch:
    """Watches the event loop from its first `keep_alive` on. All else runs on the Raft thread.

    Args:
        announce: Tells the members why this leader is about to stop or, with None, that it stays.
        transfer: Asks a voter to start an election.
    """

    def __init__(self, announce: Callable[[LeaderLoss | None], None], transfer: Callable[[str], None]) -> None:
        self.is_blocked = False
        self._announce = announce
        self._transfer = transfer
        self._timeout_s = math.inf
        self._last_resorts: Collection[str] = ()
        self._has_run = False
        self._silent_s = 0.0
        self._asked_at: dict[str, float] = {}  # by successor, during this blockage

    def keep_alive(self, timeout_s: float, last_resorts: Collection[str] = ()) -> None:
        """Record that the event loop runs, and will call again within `timeout_s`. Thread-safe."""
        self._timeout_s = timeout_s
        self._last_resorts = last_resorts
        self._has_run = True

    def observe(self, running_s: float) -> None:
        """Count time in which the Raft thread ran. The event loop is not to blame if the whole process stood still."""
        if self._has_run:
            self._has_run = False
            self._silent_s = 0.0
            if self._asked_at:
                self._asked_at.clear()
                self._announce(None)
        else:
            self._silent_s += running_s
        self.is_blocked = self._silent_s > self._timeout_s

    def hand_over(self, now: float, successors: Sequence[str], election_s: float) -> None:
        """Ask the successors in turn, best first and the last resorts last, and give each the time for an election."""
        if successors and now - max(self._asked_at.values(), default=-math.inf) >= election_s:
            target = min(successors, key=lambda name: (self._asked_at.get(name, -math.inf), name in self._last_resorts))
            self._asked_at[target] = now
            self._announce(LOOP_BLOCKED)
            self._transfer(target)
