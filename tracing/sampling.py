"""The limit on the traces that are kept whatever the sampler says: of slow, rejected and dropped transactions."""

from collections.abc import Mapping

from flashblocks.ingress.rate_limit import RateLimiter

KEPT_PER_S_MAX = 100
"""For each kind, so that a flood of rejections displaces no slow or dropped transaction."""
KEPT_AT_ONCE_MAX = 3 * KEPT_PER_S_MAX
"""The transactions that a fault has delayed all end in the same flashblock."""
UNDECODED_COST = 10
"""A send that is rejected before it is decoded counts tenfold. It is free to make, and no search finds its trace."""

SLOW = "slow"
REJECTED = "rejected"
UNDECODED = "undecoded"
DROPPED = "dropped"
ORDINARY = "ordinary"


class TraceBudget:
    """How many more transactions of each kind one process may trace."""

    def __init__(self) -> None:
        self._limiter = RateLimiter(KEPT_PER_S_MAX, KEPT_AT_ONCE_MAX)

    def try_spend(self, kind: str, now: float) -> bool:
        """Return whether one more transaction of this kind may be traced, and count it if so."""
        return self._limiter.try_acquire(kind, now, UNDECODED_COST if kind == UNDECODED else 1)

    def select_slow(self, waits_s: Mapping[bytes, float], now: float, count_max: int) -> list[bytes]:
        """Return the slow transactions of a flashblock to trace, given how long each has waited.

        The slowest comes first, and needs no budget, because reports name it. The others follow by hash, so that every
        process selects the same ones, and percentiles are not biased.
        """
        slowest = max(waits_s, key=waits_s.__getitem__, default=None)
        ordered = sorted(waits_s, key=lambda tx_hash: (tx_hash != slowest, tx_hash))
        return [tx_hash for tx_hash in ordered[:count_max] if self.try_spend(SLOW, now) or tx_hash == slowest]
