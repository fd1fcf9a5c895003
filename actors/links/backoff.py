"""How long to wait before connecting again: short at first, longer while it does not last, never all in step."""

import random

GROWTH = 2.0
STABLE_AFTER_S = 1.0


class Backoff:
    """Gives the pauses between attempts, in seconds.

    A connection that lived shorter than `STEADY_AFTER_S` is flapping: the pause goes on growing. (Starting over at
    every accepted connection, as is often done, turns a peer that accepts and closes into a busy loop.)
    """

    def __init__(self, first_s: float, max_s: float, rng: random.Random | None = None) -> None:
        assert 0 < first_s <= max_s
        self._first_s = first_s
        self._max_s = max_s
        self._uniform = random.uniform if rng is None else rng.uniform
        self._next_s = first_s

    def next_delay_s(self, uptime_s: float) -> float:
        """Give the next pause, after an attempt whose connection lived this long (0 for none): half of it is chance."""
        if uptime_s >= STABLE_AFTER_S:
            self._next_s = self._first_s
        pause_s = self._next_s * self._uniform(0.5, 1.0)
        self._next_s = min(self._max_s, self._next_s * GROWTH)
        return pause_s
