"""Tests that the stage histogram is exported exactly like prometheus-client's."""

import pytest
from prometheus_client import CollectorRegistry, Histogram

from flashblocks.tracing.context import TraceContext
from flashblocks.tracing.durations import BUCKETS_S, METRIC, StageDurations
from flashblocks.tracing.exposition import encoder_for


@pytest.mark.parametrize("accept", ["text/plain", "application/openmetrics-text"])
def test_exposition_matches_prometheus_client_histogram(accept, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 5.0)
    actual = CollectorRegistry()
    reference = CollectorRegistry()
    durations = StageDurations()
    actual.register(durations)
    histogram = Histogram(
        METRIC, next(actual.collect()).documentation, ["stage"], buckets=BUCKETS_S, registry=reference
    )
    for number, seconds in enumerate((0.0, 0.0005, 0.00051, 0.2, 0.19, 6.4, 100.0), 1):
        durations.observe("traced", seconds, TraceContext(number, 1))
        durations.observe("not", seconds, None)
        histogram.labels("traced").observe(seconds, {"trace_id": f"{number:032x}"})
        histogram.labels("not").observe(seconds)
    encode, _ = encoder_for(accept)
    assert encode(actual).decode() == encode(reference).decode()
