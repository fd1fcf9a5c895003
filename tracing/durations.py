"""The histogram of stage durations, optimized for writes because each transaction is observed six times.

prometheus-client's histogram takes two locks and scans the buckets per observation. This one only increments a bucket
and defers all other work to the scrape.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate
from math import isfinite
from typing import TYPE_CHECKING

from flashblocks.tracing.context import TraceContext

if TYPE_CHECKING:
    from prometheus_client import Metric

METRIC = "flashblocks_stage_seconds"
BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4)


class _StageHistogram:
    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.sum_s = 0.0
        self.created = time.time()
        self.exemplars: dict[int, tuple[int, float, float]] = {}  # bucket → (latest trace id, its duration, its time)


class StageDurations:
    """Prometheus collector for stage durations. It has no locks and must be used on the component's event loop."""

    def __init__(self) -> None:
        self._stages = defaultdict[str, _StageHistogram](_StageHistogram)

    def observe(self, name: str, seconds: float, exemplar: TraceContext | None) -> None:
        """Record a duration for stage `name`. A negative duration, caused by clock skew, counts as zero."""
        if not isfinite(seconds):
            return
        seconds = seconds if seconds > 0 else 0.0
        stage = self._stages[name]
        bucket = bisect_left(BUCKETS_S, seconds)
        stage.counts[bucket] += 1
        stage.sum_s += seconds
        if exemplar is not None:
            stage.exemplars[bucket] = exemplar.trace_id, seconds, time.time()

    def collect(self) -> Iterator[Metric]:
        """Yield the histogram. Called by the Prometheus registry."""
        from prometheus_client.core import Exemplar, Metric

        metric = Metric(METRIC, "Duration of each stage from transaction submission to preconfirmation", "histogram")
        for name, stage in list(self._stages.items()):
            for bucket, (bound, count) in enumerate(zip((*BUCKETS_S, "+Inf"), accumulate(stage.counts), strict=True)):
                last = stage.exemplars.get(bucket)
                exemplar = None if last is None else Exemplar({"trace_id": f"{last[0]:032x}"}, *last[1:])
                metric.add_sample(f"{METRIC}_bucket", {"stage": name, "le": str(bound)}, count, exemplar=exemplar)
            for part, value in (("count", sum(stage.counts)), ("sum", stage.sum_s), ("created", stage.created)):
                metric.add_sample(f"{METRIC}_{part}", {"stage": name}, value)
        yield metric
