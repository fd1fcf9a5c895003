"""Routing of transactions: which targets receive one immediately, and which only if it is not included soon.

Only the active builder's pool needs a transaction at once. The other clients execute it when it arrives in a
flashblock, which costs less than forwarding it to each of them beforehand. If no target reports that it is building,
all targets receive it immediately; so do targets without a link, which cannot report that. When inclusion is slow for
all transactions, the broadcast is delayed further, because it would only add load to a busy chain.

A single report does not prove that a builder has taken over: a former leader's builder may begin a block when it
restarts or wakes up. The previous builder therefore gets transactions at once too, until the next report.
"""

import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from itertools import islice

BROADCAST_AFTER_S = 1.0
EXTRA_DELAY_FACTOR = 2.0  # multiple of the observed inclusion delay
WAIT_S_MAX = 5.0
BUILDER_SILENCE_S_MAX = 5.0
"""A builder reports each block it starts.

After this long without a report, assume that a fallback EL or an external builder is building.
"""


class PoolAge:
    """Since when a pool has kept what it was sent, and since when it is the active builder's.

    `restarted_at` is None at a client's first start, before which its pool can have lost nothing.
    """

    def __init__(self, restarted_at: float | None) -> None:
        self._restarted_at = restarted_at
        self._building_since = self._reported_at = -math.inf

    def on_building(self, now: float) -> None:
        """Record that the pool's builder reports a block."""
        if not self._is_building(now):
            self._building_since = now
        self._reported_at = now

    def on_following(self) -> None:
        """Record that another client has built a flashblock."""
        self._reported_at = -math.inf

    def describe(self, now: float) -> dict[str, float]:
        """Return `pool_age` for `flashblocks_status`."""
        age = {} if self._restarted_at is None else {"up_s": now - self._restarted_at}
        return age | ({"building_s": now - self._building_since} if self._is_building(now) else {})

    def _is_building(self, now: float) -> bool:
        return now <= self._reported_at + BUILDER_SILENCE_S_MAX


class TargetRouter:
    """Tracks the active builder and the transactions not yet broadcast to the other targets. Times are in seconds.

    A standby `broadcasts` every transaction at once, because other rpc-nodes cannot ask it, but only the pools.
    """

    def __init__(self, *, broadcasts: bool = False) -> None:
        self._broadcasts = broadcasts
        self._builder: str | None = None  # the target that builds the next block
        self._previous_builder: str | None = None  # the one that made the report before the last
        self._builder_reported_at = 0.0
        self._linked: set[str] = set()  # targets with a link, which report when they build
        self._deferred: deque[tuple[float, bytes]] = deque()
        self.absent: Collection[str] = ()
        """The targets that are silent or down."""
        self.extra_delay_s = 0.0
        """Time added to the broadcast and resend delays while inclusion is slow."""

    @property
    def active_builder(self) -> str | None:
        """The target that builds the next block, or None if none has reported that recently."""
        return self._builder

    def on_linked(self, target: str) -> None:
        """Record that the target has a link, over which it reports when it builds a block."""
        self._linked.add(target)

    def on_building(self, now: float, target: str) -> bool:
        """Record that the target builds the next block, and return whether the active builder changed."""
        self._previous_builder = self._builder
        self._builder = target
        self._builder_reported_at = now
        return target != self._previous_builder

    def on_down(self, target: str) -> None:
        """Record that the target is down. If it was the active builder, any other target may build next."""
        if target == self._builder:
            self._builder = None
        if target == self._previous_builder:
            self._previous_builder = None

    def stand_in(self, targets: Sequence[str]) -> str | None:
        """Return the target that stands in for the active builder, if that is absent.

        It is the one that is listed before it, which in our clusters is the fallback EL that continues its block.
        """
        if self._builder is None or self._builder not in self.absent:
            return None
        candidates = [*targets, *targets[: targets.index(self._builder)]]
        return next((each for each in reversed(candidates) if each not in self.absent), None)

    def immediate_targets(self, targets: Sequence[str]) -> list[str]:
        """Return the targets that receive every transaction immediately."""
        builders = self._builder, self._previous_builder, self.stand_in(targets)
        if self._builder is None or self._broadcasts:
            return list(targets)
        return [target for target in targets if target in builders or target not in self._linked]

    def defer_broadcast(self, now: float, tx_hash: bytes) -> None:
        """Schedule a later broadcast for a transaction that was forwarded to the immediate targets only."""
        if self._builder is not None:
            self._deferred.append((now, tx_hash))

    def newest_deferred(self, count: int) -> list[bytes]:
        """Return the last `count` transactions whose broadcast is not yet due, oldest first."""
        return [tx_hash for _, tx_hash in islice(reversed(self._deferred), count)][::-1]

    def record_inclusion_delays(self, waited_s: Sequence[float]) -> None:
        """Update `extra_delay_s` from the time that the transactions of one flashblock waited for inclusion."""
        if waited_s:
            self.extra_delay_s = EXTRA_DELAY_FACTOR * min(*waited_s, WAIT_S_MAX)

    def pop_overdue(self, now: float) -> Iterator[bytes]:
        """Yield, once each, the transactions whose broadcast is due. The caller skips those already included."""
        if now > self._builder_reported_at + BUILDER_SILENCE_S_MAX:
            self._builder = None
        late = now - BROADCAST_AFTER_S - self.extra_delay_s
        while self._deferred and (self._builder is None or self._deferred[0][0] <= late):
            yield self._deferred.popleft()[1]
