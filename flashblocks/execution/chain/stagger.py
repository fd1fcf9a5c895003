"""Stagger the followers' execution of heavy flashblocks, for groups that share processors.

Otherwise all groups would start at the same moment, delaying the process that builds the next flashblock and those that
serve users.
"""

BASE_DELAY_S = 0.3
DELAY_PER_GROUP_S = 0.2
"""The delay of group 0, and the extra delay of each further group."""
DELAY_INTERVAL_S_MIN = 4.0
"""The minimum time between two delays, so that a follower does not fall behind when every flashblock is heavy."""


class ExecutionStagger:
    """One group's delay before executing a transaction of `long_gas` or more. Times are seconds on one clock."""

    def __init__(self, group: int, long_gas: int) -> None:
        self._long_gas = long_gas
        self._delay_s = BASE_DELAY_S + DELAY_PER_GROUP_S * group
        self._delayed_at_s = float("-inf")

    def delay_s(self, now: float, longest_gas: int) -> float:
        """Return how long to wait before executing a committed flashblock. Call once per flashblock.

        Args:
            longest_gas: The gas used by the flashblock's heaviest transaction.
        """
        if longest_gas < self._long_gas or now < self._delayed_at_s + DELAY_INTERVAL_S_MIN:
            return 0.0
        self._delayed_at_s = now
        return self._delay_s
