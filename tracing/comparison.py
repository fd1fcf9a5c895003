"""Compare the hops of two summaries, and decide which got worse.

Noise on a busy machine stretches a hop's slow end, whereas a regression moves its fast end too. The rule therefore
rests on the p10, and on the p90 only for a large change.
"""

from typing import Literal

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.hops import hop_name
from flashblocks.tracing.summary import Row, Section

SAMPLES_MIN = 30
"""How many independent samples each side needs. The transactions of one flashblock are one sample."""
P10_RISE_MS_MIN = 7.0  # six busy processes on two cores add up to 5.5 ms
P10_RATIO_MIN = 1.2
P90_RISE_MS_MIN = 100.0
P90_RATIO_MIN = 3.0
POOL = hop_name(names.POOL)
POOL_P90_MS_MIN = 300.0
"""A periodic load can wait any part of a flashblock's 200 ms in the pool, and the same part throughout a run."""
POOL_P90_RATIO_MIN = 1.5
TOTAL = "total"

Verdict = Literal["worse", "too few samples", "better", "no change"]
WORSE: Verdict = "worse"
TOO_FEW: Verdict = "too few samples"
BETTER: Verdict = "better"
NO_CHANGE: Verdict = "no change"


class HopChange(msgspec.Struct, frozen=True):
    """One hop, or the total, on both sides. `percentile` is the one that got worse or better, by `change_ms`.

    The total includes the pool's wait, so it has no verdict unless its samples are too few.
    """

    hop: str
    before: Row | None
    after: Row | None
    verdict: Verdict | None
    percentile: str | None = None
    change_ms: float | None = None


def compare_hops(before: Section, after: Section) -> list[HopChange]:
    """Return the change of each hop that either side has, and last of the total."""
    earlier, later = ({row.hop: row for row in section.hops} for section in (before, after))
    longer, shorter = sorted((earlier, later), key=len, reverse=True)  # the side with all hops has their order
    hops = [_compare(hop, earlier.get(hop), later.get(hop)) for hop in longer | shorter]
    return [*hops, _compare(TOTAL, before.total, after.total)]


def overall_verdict(changes: list[HopChange]) -> Verdict:
    """Return the verdict of a comparison. A hop that got worse counts even if another has too few samples."""
    verdicts = {change.verdict for change in changes}
    return next(verdict for verdict in (WORSE, TOO_FEW, BETTER, NO_CHANGE) if verdict in verdicts)


def count_samples(row: Row | None) -> int:
    """Return a hop's independent samples, or its traces if a saved summary has only that number."""
    return 0 if row is None else row.samples or row.count


def _compare(hop: str, before: Row | None, after: Row | None) -> HopChange:
    if before is None or after is None or min(count_samples(before), count_samples(after)) < SAMPLES_MIN:
        return HopChange(hop, before, after, TOO_FEW)
    if hop == TOTAL:
        return HopChange(hop, before, after, None)
    if rise := _find_rise(before, after):
        return HopChange(hop, before, after, WORSE, rise[0], round(rise[1], 3))
    if fall := _find_rise(after, before):
        return HopChange(hop, before, after, BETTER, fall[0], -round(fall[1], 3))
    return HopChange(hop, before, after, NO_CHANGE)


def _find_rise(low: Row, high: Row) -> tuple[str, float] | None:
    """Return the percentile that shows how much slower `high` is, and its rise, or None if `high` is not worse."""
    if high.p10_ms is None or high.p90_ms is None:
        return None
    low_p90_ms = low.p99_ms if low.p90_ms is None else low.p90_ms
    if high.hop == POOL:
        is_worse = high.p90_ms >= max(POOL_P90_MS_MIN, POOL_P90_RATIO_MIN * low_p90_ms)
        return ("p90", high.p90_ms - low_p90_ms) if is_worse else None
    low_p10_ms = low.p50_ms if low.p10_ms is None else low.p10_ms
    # Comparing with the p50 rules out chance in a hop whose times vary widely.
    if high.p10_ms >= max(low_p10_ms + P10_RISE_MS_MIN, P10_RATIO_MIN * low_p10_ms, low.p50_ms):
        return "p50", high.p50_ms - low.p50_ms
    if high.p90_ms >= max(low_p90_ms + P90_RISE_MS_MIN, P90_RATIO_MIN * low_p90_ms):
        return "p90", high.p90_ms - low_p90_ms
    return None
