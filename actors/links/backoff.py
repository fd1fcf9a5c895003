"""Exponential backoff with jitter for reconnecting."""

import random

GROWTH = 2.0
STABLE_AFTER_S = 1.0


class Backoff:
    """Exponentially growing delays between connection attempts, in seconds.

    A connection that lasted less than `STABLE_AFTER_S` is flapping, so the delay keeps growing. Resetting it on every
    accepted connection would busy-loop against a peer that accepts and immediately closes.
    """

    def __init__(self, first_s: float, max_s: float, rng: random.Random | None = None) -> None:
        assert 0 < first_s <= max_s
        self._first_s = first_s
        self._max_s = max_s
        self._uniform = random.uniform if rng is None else rng.uniform
        self._next_s = first_s

    def next_delay_s(self, uptime_s: float) -> float:
        """Return the delay before the next attempt, jittered between 50 % and 100 % of its nominal value.

        Args:
            uptime_s: How long the last connection lasted; 0 if the attempt failed.
        """
        if uptime_s >= STABLE_AFTER_S:
            self._next_s = self._first_s
        pause_s = self._next_s * self._uniform(0.5, 1.0)
        self._next_s = min(self._max_s, self._next_s * GROWTH)
        return pause_s
