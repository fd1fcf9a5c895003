"""How the recent leaderships and transfers went.

Every conductor sees the same claims and commits, so a new leader knows how its predecessors did without asking them.
"""

import math
from collections import deque
from enum import Enum, auto
from typing import Final

import msgspec

TRIAL_S: Final = 5.0
"""A leadership that still commits this long after its claim is stable, and ends a series of failures."""
FAILURES_TOLERATED: Final = 2
"""This many failures in a row may be unrelated. More suggest a cause that a transfer does not remove."""
BACKOFF_MAX: Final = 8
ATTEMPTS_KEPT: Final = 64


class Outcome(Enum):
    """How an attempt to let a node lead has ended. All but the first are failures."""

    SERVED = auto()
    """The node committed until shortly before its successor's claim."""
    STALLED = auto()
    NO_COMMIT = auto()
    NOT_ELECTED = auto()
    """This node's transfer to it failed."""


class Attempt(msgspec.Struct, frozen=True):
    """A leadership that has ended, or a failed transfer."""

    node: str
    outcome: Outcome
    ended_at: float
    was_stable: bool = False


class LeadershipHistory:
    """The current leadership and the attempts before it. One that ends in `silence_s` without a commit has stalled."""

    def __init__(self, silence_s: float) -> None:
        self._silence_s = silence_s
        self._attempts: deque[Attempt] = deque(maxlen=ATTEMPTS_KEPT)  # newest first
        self._leader: str | None = None
        self._claimed_at = math.inf
        self._committed_at: float | None = None

    def on_elected(self, now: float, node: str) -> None:
        """Record an election that this node knows of. Its winner may pass leadership on without a claim."""
        if node != self._leader:
            self._begin(now, node)

    def on_claim(self, now: float, node: str) -> None:
        """Record that a node has claimed an epoch."""
        if node != self._leader or self._claimed_at < math.inf:
            self._begin(now, node)
        self._claimed_at = now
        self._committed_at = None

    def _begin(self, now: float, node: str) -> None:
        if self._leader is not None:
            if self._committed_at is None:
                outcome = Outcome.NO_COMMIT
            else:
                outcome = Outcome.STALLED if now - self._committed_at >= self._silence_s else Outcome.SERVED
            self._attempts.appendleft(Attempt(self._leader, outcome, now, self._is_stable))
        self._leader = node
        self._claimed_at = math.inf
        self._committed_at = None

    def on_rewind(self, now: float, node: str) -> None:
        """Record a rewind, and forget the failures, which the discarded blocks may have caused."""
        self.on_claim(now, node)
        self._attempts.clear()

    def on_commit(self, now: float) -> None:
        """Record that the current leader has made progress."""
        self._committed_at = now

    def on_transfer_failed(self, now: float, target: str) -> None:
        """Record that this node still leads after a transfer to `target`."""
        self._attempts.appendleft(Attempt(target, Outcome.NOT_ELECTED, now))

    @property
    def _is_stable(self) -> bool:
        return self._committed_at is not None and self._committed_at - self._claimed_at >= TRIAL_S

    @property
    def _leaderships(self) -> list[Attempt]:
        return [each for each in self._attempts if each.outcome is not Outcome.NOT_ELECTED]

    @property
    def backoff(self) -> int:
        """The factor for the current leader's deadlines. It grows while one leader after another fails."""
        return 1 if self._is_stable else _backoff(self._leaderships)

    @property
    def is_halted(self) -> bool:
        """Whether neither the current leader nor the one before it has committed anything."""
        return self._committed_at is None and any(each.outcome is Outcome.NO_COMMIT for each in self._leaderships[:1])

    def last_attempt(self, node: str) -> Attempt | None:
        """Return the newest attempt to let a node lead."""
        return next((each for each in self._attempts if each.node == node), None)

    def suspected_until(self, node: str) -> float:
        """Return until when a node that has failed is expected to fail again, whatever it reports as a follower."""
        attempts = [each for each in self._attempts if each.node == node]
        if not attempts or attempts[0].outcome is Outcome.SERVED:
            return -math.inf
        return attempts[0].ended_at + TRIAL_S * _backoff(attempts)


def _backoff(attempts: list[Attempt]) -> int:
    failures = 0
    for attempt in attempts:
        failures += attempt.outcome is not Outcome.SERVED
        if attempt.was_stable:
            break
    return min(1 << max(0, failures - FAILURES_TOLERATED), BACKOFF_MAX)
