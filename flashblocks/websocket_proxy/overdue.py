"""Which flashblocks the proxy delivers in a burst, because it is catching up after its stream was interrupted.

Its link to the conductors may be faster than a subscriber's. The burst then queues up for a subscriber that reads well
above the chain's rate, and must not count against it.
"""

SILENCE_S_MIN = 1.0  # the flashblocks of a shorter silence fit into a subscriber's queue
OVERDUE_PER_S = 10
"""Twice the chain's rate, because the chain goes on while the proxy catches up."""
OVERDUE_MAX = 1024


class OverdueFlashblocks:
    """Estimates from a silence how many of the next flashblocks are overdue. `remaining` is that number."""

    def __init__(self) -> None:
        self.remaining = 0

    def on_delivery(self, silence_s: float) -> bool:
        """Count a flashblock that is delivered `silence_s` after the one before, and return whether it is overdue.

        The first one after a silence is not, or else every flashblock of a slow chain would be.
        """
        if silence_s >= SILENCE_S_MIN:
            self.remaining = min(OVERDUE_MAX, max(self.remaining, int(silence_s * OVERDUE_PER_S)))
            return False
        is_overdue = self.remaining > 0
        self.remaining -= is_overdue
        return is_overdue
