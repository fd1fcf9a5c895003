"""The histogram of stages reads as prometheus-client's own."""

import pytest
from prometheus_client import CollectorRegistry, Histogram

from flashblocks.tracing.context import TraceRoot
from flashblocks.tracing.durations import BUCKETS_S, METRIC, Durations
from flashblocks.tracing.exposition import encoder_for


@pytest.mark.parametrize("accept", ["text/plain", "application/openmetrics-text"])
def test_the_same_text(accept, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 5.0)
    ours, theirs, durations = CollectorRegistry(), CollectorRegistry(), Durations()
    ours.register(durations)
    histogram = Histogram(METRIC, next(ours.collect()).documentation, ["stage"], buckets=BUCKETS_S, registry=theirs)
    for number, seconds in enumerate((0.0, 0.0005, 0.00051, 0.2, 0.19, 6.4, 100.0), 1):
        durations.count("traced", seconds, TraceRoot(number, 1))
        durations.count("not", seconds, None)
        histogram.labels("traced").observe(seconds, {"trace_id": f"{number:032x}"})
        histogram.labels("not").observe(seconds)
    encode, _ = encoder_for(accept)
    assert encode(ours).decode() == encode(theirs).decode()
