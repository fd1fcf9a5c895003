"""When a follower executes what takes long, so that it is in nobody's way where groups share processors.

All groups would begin at the same moment, and whoever makes the next flashblock or serves users would wait with them.
"""

BASE_DELAY_S, DELAY_PER_GROUP_S = 0.3, 0.2
"""The first group, and each further one after the one before it."""
DELAY_INTERVAL_S_MIN = 4.0
"""Who follows must not fall behind where every flashblock takes long."""


class ExecutionStagger:
    """One group's turn; `long_gas` and more takes long. Times in seconds of one clock."""

    def __init__(self, group: int, long_gas: int) -> None:
        self._long_gas = long_gas
        self._delay_s = BASE_DELAY_S + DELAY_PER_GROUP_S * group
        self._delayed_at_s = float("-inf")

    def delay_s(self, now: float, longest_gas: int) -> float:
        """How long to let others go first with a committed flashblock; to be asked once for each.

        `longest_gas`: what its heaviest transaction used.
        """
        if longest_gas < self._long_gas or now < self._delayed_at_s + DELAY_INTERVAL_S_MIN:
            return 0.0
        self._delayed_at_s = now
        return self._delay_s
