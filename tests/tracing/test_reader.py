"""Tests for the summaries computed from a trace's spans, and for parsing Jaeger's responses."""

from flashblocks.tracing import names
from flashblocks.tracing.reader import (
    Span,
    orphan_spans,
    phase_durations,
    select_trace,
    spans_from_jaeger,
    summarize_stages,
    uncovered_s,
)


def span(name, start, end, parent="r", span_id=None):
    return Span(
        trace_id="t", span_id=span_id or name, parent_id=parent, name=name, service="s", instance="i", start=start,
        end=end, attributes={},
    )  # fmt: skip


def test_stage_summaries_and_uncovered_time():
    spans = [
        span("whole", 0.0, 10.0, "", "r"),
        span("a", 1.0, 3.0),
        span("a", 2.0, 4.0, span_id="a2"),
        span("b", 9, 11),
    ]
    assert [(share.stage, share.seconds, share.count, share.seconds_max) for share in summarize_stages(spans)] == [
        ("a", 4.0, 2, 2.0),
        ("b", 2.0, 1, 2.0),
    ]
    assert uncovered_s(spans) == 6.0
    assert [each.name for each in orphan_spans([*spans, span("c", 1, 2, "gone")])] == ["c"]


def test_step_that_took_no_time_is_listed_before_the_next():
    steps = [("still leading", 0, 0), ("detect", 0, 2), ("catch-up", 2, 2), ("resume", 2, 2), ("flashblock", 2, 3)]
    spans = [span("failover", 0, 3, "", "r"), *(span(*step) for step in steps)]
    assert select_trace(spans, "t") == spans


def test_phases_count_overlapping_spans_once():
    spans = [
        span("whole", 0.0, 10.0, "", "r"),
        span(names.POOL, 0.0, 3.0),
        span(names.INCLUDE, 3.0, 3.5),
        span(names.FAN_OUT, 5.0, 6.0),
        span(names.FAN_OUT, 5.5, 7.0, span_id="f2"),
        span(names.PRECONFIRM, 8.0, 8.5),
    ]
    assert phase_durations(spans) == {"queue": 3.0, "build": 0.5, "fan-out": 2.5}
    assert phase_durations([span("failover", 0.0, 1.0, "", "r")]) == {}


def test_parses_jaeger_response():
    response = {
        "data": [
            {
                "processes": {"p1": {"serviceName": "builder", "tags": [{"key": names.GROUP, "value": "sequencer-0"}]}},
                "spans": [
                    {
                        "traceID": "ab",
                        "spanID": "1",
                        "operationName": "block",
                        "processID": "p1",
                        "startTime": 2_000_000,
                        "duration": 500_000,
                        "references": [],
                        "tags": [{"key": "epoch", "value": 3}],
                    },
                    {
                        "traceID": "ab",
                        "spanID": "2",
                        "operationName": "flashblock judge",
                        "processID": "p1",
                        "startTime": 2_100_000,
                        "duration": 1_000,
                        "references": [{"refType": "CHILD_OF", "traceID": "ab", "spanID": "1"}],
                        "tags": [{"key": "error", "value": True}, {"key": names.OUTCOME, "value": "gap"}],
                    },
                ],
            }
        ]
    }
    top, child = spans_from_jaeger(response)
    assert (top.service, top.instance, top.start, top.end) == ("builder", "sequencer-0", 2.0, 2.5)
    assert top.attributes["epoch"] == 3
    assert (child.parent_id, child.error) == (top.span_id, "gap")
