"""The definition of "in sync": a node's head is a committed block, and lags the chain's head by at most LAG_S_MAX.

The conductor's health (`lagging` in `flashblocks status`), its readiness to lead, promotions and the drills all compare
the head's hash with the replicated state, and use `is_in_sync` for the lag, whatever the block time.
"""

from collections import deque
from enum import Enum
from typing import Final

FOLLOWER_BATCH_INTERVAL_S: Final = 1.0
"""Interval at which a follower's op-node receives batches of sub-second blocks."""
IMPORT_S_MAX: Final = 2.0
"""Time that a healthy node may need to import the blocks that it receives."""
LAG_S_MAX: Final = FOLLOWER_BATCH_INTERVAL_S + IMPORT_S_MAX
BLOCK_TIME_S_MIN: Final = 0.2
HEADS_KEPT_MAX: Final = 1024


class BlockStatus(Enum):
    """Whether a block is on the committed chain: the result of `flashblocks_blockStatus`."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    UNKNOWN = "unknown"
    """The block is older than the hashes that the state keeps, or above the head of a node that does not lead."""


def is_in_sync(lag_s: float) -> bool:
    """Return whether a node that lags the head by this many seconds is in sync."""
    return lag_s <= LAG_S_MAX


class HeadHistory:
    """The times at which the committed head recently advanced, which convert a lag in blocks to a lag in seconds."""

    def __init__(self) -> None:
        self._heads: deque[tuple[int, float]] = deque(maxlen=HEADS_KEPT_MAX)

    def record(self, now: float, number: int) -> None:
        """Record the current head. A number below the previous one means a rewind."""
        heads = self._heads
        if heads and heads[-1][0] == number:
            return
        while heads and heads[-1][0] >= number:
            heads.pop()
        heads.append((number, now))
        # One entry beyond the limit is enough to show that a node below it is not in sync.
        while len(heads) > 1 and not is_in_sync(now - heads[1][1]):
            heads.popleft()

    def lag_s(self, now: float, number: int) -> float:
        """Return a lower bound on the age of the oldest block that a node at height `number` lacks; 0 if none."""
        if not self._heads or number >= self._heads[-1][0]:
            return 0.0
        head, seen_at = next(entry for entry in self._heads if entry[0] > number)
        # The head may have advanced by many blocks at once, as it does after a restart.
        return now - seen_at + (head - number - 1) * BLOCK_TIME_S_MIN
