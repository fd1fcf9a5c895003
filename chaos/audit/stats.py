"""What an audit counts, in memory that does not grow with the weeks: spreads of times, and a line of them."""

from __future__ import annotations

import math

import msgspec

BUCKET_RATIO = 1.02  # values are kept to 2 %
BUCKET_MS_MIN = 0.1
BINS_MAX = 240
INITIAL_BIN_S = 1.0


class Quantiles(msgspec.Struct, frozen=True):
    """How some times are spread, in milliseconds; `deviation` is the standard one."""

    count: int = 0
    p50: float = 0.0
    p99: float = 0.0
    most: float = 0.0
    deviation: float = 0.0


class LatencyHistogram:
    """Collects times; quantiles are right to 2 %, the largest and the deviation exactly."""

    def __init__(self) -> None:
        self._buckets: dict[int, int] = {}
        self._count, self._mean, self._squares, self._max = 0, 0.0, 0.0, 0.0

    def add(self, ms: float) -> None:
        """Count one time; one below zero – the clocks' fault or the network's – is as good as none."""
        ms = max(ms, 0.0)
        bucket = math.ceil(math.log(max(ms, BUCKET_MS_MIN) / BUCKET_MS_MIN, BUCKET_RATIO))
        self._buckets[bucket] = self._buckets.get(bucket, 0) + 1
        self._count += 1
        delta = ms - self._mean
        self._mean += delta / self._count
        self._squares += delta * (ms - self._mean)
        self._max = max(self._max, ms)

    def quantiles(self) -> Quantiles:
        """What was counted so far."""
        if not self._count:
            return Quantiles()
        deviation = math.sqrt(self._squares / self._count)
        return Quantiles(
            self._count, self._quantile(0.5), self._quantile(0.99), round(self._max, 1), round(deviation, 1)
        )

    def _quantile(self, fraction: float) -> float:
        remaining = math.ceil(self._count * fraction)
        for bucket, count in sorted(self._buckets.items()):
            remaining -= count
            if remaining <= 0:
                return round(min(BUCKET_MS_MIN * math.pow(BUCKET_RATIO, bucket - 0.5), self._max), 1)
        raise AssertionError("the buckets hold all that was counted")


class TimelineBin(msgspec.Struct):
    """A stretch of time: the flashblocks in it, the longest wait for one, and what was found."""

    flashblocks: int = 0
    longest_ms: float = 0.0
    findings: int = 0

    def merge(self, other: TimelineBin) -> None:
        """Add another stretch."""
        self.flashblocks += other.flashblocks
        self.longest_ms = max(self.longest_ms, other.longest_ms)
        self.findings += other.findings


class Timeline:
    """The whole time in at most `BINS_MAX` stretches; when they are full, each two become one."""

    def __init__(self, started_at: float) -> None:
        self.started_at, self.width_s = started_at, INITIAL_BIN_S
        self.bins: list[TimelineBin] = [TimelineBin()]

    def add(self, at: float, *, flashblocks: int = 0, longest_ms: float = 0.0, findings: int = 0) -> None:
        """Note something of a moment."""
        while (position := int(max(0.0, at - self.started_at) / self.width_s)) >= BINS_MAX:
            self._merge_pairs()
        while len(self.bins) <= position:
            self.bins.append(TimelineBin())
        self.bins[position].merge(TimelineBin(flashblocks, longest_ms, findings))

    def _merge_pairs(self) -> None:
        merged = [TimelineBin() for _ in range(-(-len(self.bins) // 2))]
        for position, each in enumerate(self.bins):
            merged[position // 2].merge(each)
        self.bins, self.width_s = merged, 2 * self.width_s


class AuditStats(msgspec.Struct, frozen=True, kw_only=True):
    """What an audit has come to. Counts are of what was judged; deposits (index 0) are no promise to anybody.

    `found` counts the findings by rule; `not_in_block` those transactions that were preconfirmed and are not in the
    block, `came_later` how many of them are in a later one, `moved` those in another order.
    """

    seconds: float
    blocks: int
    flashblocks: int
    transactions: int
    not_in_block: int
    came_later: int
    moved: int
    found: dict[str, int]
    interval: Quantiles
    until_sealed: Quantiles
    tells_hashes: bool
    connections: int
    unreadable: int
    unanswered: int
    rpc_error: str
    unjudged: int

    @property
    def broken_percent(self) -> float:
        """How many preconfirmations did not hold, of a hundred."""
        return 100 * (self.not_in_block + self.moved) / self.transactions if self.transactions else 0.0
