"""The time that a client has requested for a development chain's next block, held until it sends or mines."""

import msgspec

from flashblocks.execution.rpc.serialization import RpcBlock


class RequestedTime(msgspec.Struct, frozen=True):
    """A change of the clock that no block has applied yet. Blocks that the clock seals meanwhile do not use it up.

    Attributes:
        timestamp: The exact Unix time of the next block, or 0.
        increase_s: The least time from the last block to the next one, if `timestamp` is 0.
        total_s: The sum of all increases, applied or not, which `evm_increaseTime` returns.
        is_fixed: Whether increases leave `timestamp` as it is, as they do after anvil's `evm_setNextBlockTimestamp`.
    """

    timestamp: int = 0
    increase_s: int = 0
    total_s: int = 0
    is_fixed: bool = False

    def next_timestamp(self, head: RpcBlock, open_block: RpcBlock | None) -> int:
        """Return the requested timestamp of the next block, or 0 if there is none."""
        if self.timestamp or not self.increase_s:
            return self.timestamp
        newest = open_block or head
        last_used = newest if newest.transaction_count > 1 else head  # a client may have a receipt from the open block
        return max(last_used.header.timestamp + self.increase_s, newest.header.timestamp)

    def at(self, timestamp: int, *, is_fixed: bool) -> RequestedTime:
        """Return the request for exactly this time."""
        return RequestedTime(timestamp, 0, self.total_s, is_fixed)

    def increased(self, seconds: int) -> RequestedTime:
        """Return the request for `seconds` later."""
        total_s = self.total_s + seconds
        if self.timestamp:
            return RequestedTime(self.timestamp + (0 if self.is_fixed else seconds), 0, total_s, self.is_fixed)
        return RequestedTime(0, self.increase_s + seconds, total_s)

    def applied(self) -> RequestedTime:
        """Return the state after a block has taken the requested time."""
        return RequestedTime(total_s=self.total_s)
