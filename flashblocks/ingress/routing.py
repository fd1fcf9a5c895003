"""Who has a transaction at once, and who only what is in no flashblock after a moment.

The pool of whoever makes the next block needs it. The others execute it when a flashblock brings it, and to hand it to
each of them beforehand costs more than that. Where nobody says that it makes blocks, and to pools that cannot say it,
everything goes at once. Where everybody waits, a moment is longer: a busy chain would only be busier.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence

BROADCAST_AFTER_S = 1.0
EXTRA_DELAY_FACTOR = 2.0  # times what others wait
WAIT_S_MAX = 5.0
BUILDER_SILENCE_S_MAX = 5.0
"""Who makes blocks says so at each. After so long without a word an execution client makes them, or somebody else's."""


class TargetRouter:
    """What the outbox knows of its targets' part in the chain, and what it keeps back from some. Times in seconds."""

    def __init__(self) -> None:
        self._builder: str | None = None  # the target that makes the next block
        self._builder_reported_at = 0.0
        self._linked: set[str] = set()  # those that would say so
        self._deferred: deque[tuple[float, bytes]] = deque()
        self.extra_delay_s = 0.0
        """How much longer than usual a transaction may take before something seems to be wrong with it."""

    def on_linked(self, target: str) -> None:
        """The target is one of ours: it says when it makes blocks."""
        self._linked.add(target)

    def on_building(self, now: float, target: str) -> bool:
        """The target makes the next block; whether that is news."""
        known, self._builder, self._builder_reported_at = self._builder, target, now
        return target != known

    def on_down(self, target: str) -> None:
        """The target is gone. If it made the blocks, any other may go on."""
        if target == self._builder:
            self._builder = None

    def immediate_targets(self, targets: Iterable[str]) -> list[str]:
        """Those that have everything at once."""
        builder, linked = self._builder, self._linked
        return [target for target in targets if builder is None or target == builder or target not in linked]

    def defer_broadcast(self, now: float, tx_hash: bytes) -> None:
        """A transaction went to those that are first."""
        if self._builder is not None:
            self._deferred.append((now, tx_hash))

    def record_inclusion_delays(self, waited_s: Sequence[float]) -> None:
        """A flashblock brought transactions that came so long ago."""
        if waited_s:
            self.extra_delay_s = EXTRA_DELAY_FACTOR * min(*waited_s, WAIT_S_MAX)

    def pop_overdue(self, now: float) -> Iterator[bytes]:
        """What the others should have by now, unless a flashblock has brought it; each is told once."""
        if now > self._builder_reported_at + BUILDER_SILENCE_S_MAX:
            self._builder = None
        late = now - BROADCAST_AFTER_S - self.extra_delay_s
        while self._deferred and (self._builder is None or self._deferred[0][0] <= late):
            yield self._deferred.popleft()[1]
