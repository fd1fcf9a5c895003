"""Audit statistics in bounded memory: latency histograms and a timeline that coarsens as it grows."""

import math

import msgspec

from flashblocks.chaos.checking.evidence import Verdict
from flashblocks.chaos.checking.preconfirmations import format_outcomes, format_unread_receipts
from flashblocks.chaos.checking.service_levels import P99_SAMPLES_MIN

BUCKET_RATIO = 1.02  # ratio between adjacent histogram buckets, which gives 2 % resolution
BUCKET_MS_MIN = 0.1
BINS_MAX = 240
INITIAL_BIN_S = 1.0


class Quantiles(msgspec.Struct, frozen=True):
    """Summary of a latency distribution in milliseconds; `most` is the maximum, `deviation` the standard deviation."""

    count: int = 0
    p50: float = 0.0
    p99: float = 0.0
    most: float = 0.0
    deviation: float = 0.0

    def format_tail(self) -> str:
        """Format the maximum, after the p99 if there are enough samples for one."""
        return f"p99 {self.p99:.0f}, " * (self.count >= P99_SAMPLES_MIN) + f"longest {self.most:.0f}"


class LatencyHistogram:
    """Latency histogram. Quantiles are accurate to 2 %; the maximum and the standard deviation are exact."""

    def __init__(self) -> None:
        self._buckets: dict[int, int] = {}
        self._count = 0
        self._mean = 0.0
        self._squares = 0.0
        self._max = 0.0

    def add(self, ms: float) -> None:
        """Record one latency. A negative value, caused by clock or network skew, counts as zero."""
        ms = max(ms, 0.0)
        bucket = math.ceil(math.log(max(ms, BUCKET_MS_MIN) / BUCKET_MS_MIN, BUCKET_RATIO))
        self._buckets[bucket] = self._buckets.get(bucket, 0) + 1
        self._count += 1
        delta = ms - self._mean
        self._mean += delta / self._count
        self._squares += delta * (ms - self._mean)
        self._max = max(self._max, ms)

    def quantiles(self) -> Quantiles:
        """Return a summary of the latencies recorded so far."""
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
        raise AssertionError("the bucket counts do not add up to the total count")


class TimelineBin(msgspec.Struct):
    """One timeline interval: its flashblock count, longest wait for a flashblock, and number of findings."""

    flashblocks: int = 0
    longest_ms: float = 0.0
    findings: int = 0

    def merge(self, other: TimelineBin) -> None:
        """Add the counts of another bin to this one."""
        self.flashblocks += other.flashblocks
        self.longest_ms = max(self.longest_ms, other.longest_ms)
        self.findings += other.findings


class Timeline:
    """The audit's duration in at most `BINS_MAX` bins. When the bins run out, adjacent pairs are merged."""

    def __init__(self, started_at: float) -> None:
        self.started_at = started_at
        self.width_s = INITIAL_BIN_S
        self.bins: list[TimelineBin] = [TimelineBin()]

    def add(self, at: float, *, flashblocks: int = 0, longest_ms: float = 0.0, findings: int = 0) -> None:
        """Add counts to the bin that contains the Unix time `at`."""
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
    """Totals of an audit. Deposits do not count as preconfirmations.

    `honoured`, `broken` and `unchecked` add up to `preconfirmations`. `blocks`, `flashblocks` and `transactions` count
    only what was checked, and `unjudged` counts the other flashblocks. `found` counts findings by rule. `not_in_block`
    counts preconfirmed transactions missing from their block, `came_later` those of them that a later block includes,
    `moved` transactions sealed in a different order, and `changed` those sealed with a different result. `interval`
    leaves out disconnections. `unread_receipts` counts the preconfirmations whose sealed receipt was not served.
    """

    verdict: Verdict
    doubts: list[str]
    seconds: float
    blocks: int
    flashblocks: int
    transactions: int
    preconfirmations: int
    honoured: int
    broken: int
    unchecked: int
    not_in_block: int
    came_later: int
    moved: int
    changed: int = 0
    found: dict[str, int]
    interval: Quantiles
    until_sealed: Quantiles
    longest_silence_ms: float
    disconnected_s: float
    tells_hashes: bool
    connections: int
    unreadable: int
    unanswered: int
    rpc_error: str
    stream_error: str
    unjudged: int
    unread_receipts: int = 0

    @property
    def broken_percent(self) -> float:
        """The percentage of the checked preconfirmations that were dropped from their block, reordered or changed."""
        return 100 * self.broken / self.transactions if self.transactions else 0.0

    def format_verdict(self) -> str:
        """Format the verdict, with what it rests on."""
        text = format_outcomes(self.preconfirmations, self.honoured, self.broken, self.unchecked)
        if self.flashblocks and not self.preconfirmations:
            text = (
                f"{self.flashblocks} flashblocks were checked; they had no user transaction, and so no preconfirmation"
            )
        if self.unread_receipts:
            text += f"; {format_unread_receipts(self.unread_receipts)}"
        return f"{self.verdict.upper()}: {text}"
