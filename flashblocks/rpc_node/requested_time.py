"""The time that a client has requested for a development chain's next block, held until it sends or mines."""

from __future__ import annotations

import msgspec


class RequestedTime(msgspec.Struct, frozen=True):
    """A change of the clock that no block has applied yet. Blocks that the clock seals meanwhile do not use it up.

    Attributes:
        timestamp: The exact Unix time of the next block, or 0.
        increase_s: The least time between the head and the next block, if `timestamp` is 0.
        total_s: The sum of all increases, applied or not, which `evm_increaseTime` returns.
    """

    timestamp: int = 0
    increase_s: int = 0
    total_s: int = 0

    def next_timestamp(self, head_timestamp: int) -> int:
        """Return the requested timestamp of the block after this head, or 0 if there is none."""
        return self.timestamp or (head_timestamp + self.increase_s if self.increase_s else 0)

    def at(self, timestamp: int) -> RequestedTime:
        """Return the request for exactly this time."""
        return RequestedTime(timestamp, 0, self.total_s)

    def increased(self, seconds: int) -> RequestedTime:
        """Return the request for `seconds` later."""
        if self.timestamp:
            return RequestedTime(self.timestamp + seconds, 0, self.total_s + seconds)
        return RequestedTime(0, self.increase_s + seconds, self.total_s + seconds)

    def applied(self) -> RequestedTime:
        """Return the state after a block has taken the requested time."""
        return RequestedTime(total_s=self.total_s)
