"""Which peers would do no better than a leader whose link is slow.

Only a leader sends enough to find out that its link is slow. It then reports that for some time, also as a follower.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from flashblocks.conductor.context import StepContext
from flashblocks.conductor.history import FAILURES_TOLERATED
from flashblocks.conductor.successors import Successor

REMEMBERED_S: Final = 300.0


class SlowLinks:
    """When this group's link was slow."""

    def __init__(self) -> None:
        self._slow_at = -math.inf  # the last time in the newest leadership
        self._earlier: deque[float] = deque(maxlen=FAILURES_TOLERATED)  # and in earlier ones

    def on_elected(self) -> None:
        """Begin a leadership."""
        if self._slow_at > -math.inf:
            self._earlier.append(self._slow_at)
        self._slow_at = -math.inf

    def on_slow(self, now: float) -> None:
        """Record that this leader's link is slow."""
        self._slow_at = now

    def was_slow(self, now: float) -> bool:
        """Return whether this group's link has recently been slow."""
        return now < max([self._slow_at, *self._earlier]) + REMEMBERED_S

    def shared_with(self, context: StepContext, peers: Iterable[Successor]) -> set[str]:
        """Return the peers whose links are probably no faster than this leader's.

        After several slow leaders those are all, unless this leader's link has shown that links can be fast.
        """
        names = {peer.node for peer in peers}
        slow = context.peers.slow_links
        if context.raft_status.link_was_fast:
            return slow if names - slow else set()
        own_failures = sum(context.now < at + REMEMBERED_S for at in self._earlier)  # it has won elections again
        return names if max(len(slow), own_failures) >= FAILURES_TOLERATED else slow
