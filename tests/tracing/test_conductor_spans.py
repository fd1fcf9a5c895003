"""Tests for the conductor's traces of fallback blocks and failovers."""

from itertools import pairwise

from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace, FailoverTrace
from flashblocks.tracing.context import block_root, failover_root
from flashblocks.tracing.reader import orphan_spans, root_span, select_trace, uncovered_s
from tests.tracing.tracer_harness import TracerHarness, hex_id

PAYLOAD = b"\3" * 8


def test_a_fallback_block_is_in_the_trace_that_the_op_node_names():
    harness = TracerHarness()
    blocks = BlockTrace(harness.stages, 901, "a")
    named = block_root(901, PAYLOAD)
    blocks.on_seal_requested(7, named, 1.0, 2.9)
    blocks.on_sealed(7, "a", None, b"\5" * 32, 3, 3.0)
    top = root_span(harness.traces()[hex_id(named)])
    assert (top.start, round(top.end, 3), top.attributes[names.OUTCOME]) == (1.0, 3.2, "fallback")


def test_failover_trace_has_six_contiguous_steps():
    harness = TracerHarness()
    failover = FailoverTrace(harness.stages, 901)
    summaries = []
    failover.on_finished = summaries.append
    failover.on_committed(False, 7, 3, 10.0, "sequencer-0")
    failover.on_leadership_changed(True, 10.2, 10.3)
    failover.on_local_claim(4, 10.35, "sequencer-2")
    failover.on_sequencer_starting(10.36)
    failover.on_sequencer_started(10.40)
    failover.on_committed(True, 7, 4, 10.5, "sequencer-2")
    failover.on_committed(True, 7, 5, 10.7, "sequencer-2")
    spans = select_trace(harness.spans(), hex_id(failover_root(901, 4)))
    top, *steps = spans
    assert (top.start, top.end, top.attributes[names.CAUSE]) == (10.0, 10.5, "leader lost")
    assert [step.stage for step in steps] == [
        names.DETECT,
        names.ELECT,
        names.CLAIM,
        names.CATCH_UP,
        names.RESUME,
        names.FIRST_FLASHBLOCK,
    ]
    assert [step.name for step in steps[:2]] == ["failover detect sequencer-0", "failover elect sequencer-2"]
    assert (top.attributes[names.PREVIOUS_LEADER], top.attributes[names.NEW_LEADER]) == ("sequencer-0", "sequencer-2")
    for earlier, later in pairwise(steps):
        assert earlier.end == later.start
    assert uncovered_s(spans) < 1e-6
    assert summaries == [
        {
            "epoch": 4,
            "cause": "leader lost",
            "from": "sequencer-0",
            "to": "sequencer-2",
            "block": 7,
            "index": 4,
            "took_ms": 500.0,
            "steps_ms": {
                "detect": 200.0,
                "elect": 100.0,
                "claim": 50.0,
                "catch-up": 10.0,
                "resume": 40.0,
                "first flashblock": 100.0,
            },
            "trace_id": hex_id(failover_root(901, 4)),
        }
    ]


def test_transfer_and_first_election_have_distinct_causes():
    causes = []
    # Second case: the disconnect belongs to an earlier leader.
    for last_commit, noticed in ((10.0, None), (10.0, 2.0), (None, None)):
        harness = TracerHarness()
        failover = FailoverTrace(harness.stages, 901)
        if last_commit is not None:
            failover.on_committed(False, 7, 3, last_commit)
        failover.on_leadership_changed(True, noticed, 10.3)
        failover.on_local_claim(4, 10.35)
        failover.on_committed(True, 7, 4, 10.5)
        causes.append(root_span(harness.spans()).attributes[names.CAUSE])
    assert causes == ["transfer", "transfer", "start"]


def test_leadership_lost_before_the_first_flashblock_is_no_failover():
    harness = TracerHarness()
    failover = FailoverTrace(harness.stages, 901)
    failover.on_leadership_changed(True, None, 10.3)
    failover.on_local_claim(4, 10.35)
    failover.on_leadership_changed(False, None, 10.4)
    failover.on_committed(False, 7, 4, 10.5)
    assert harness.spans() == []


def test_old_leader_records_its_side_of_a_transfer():
    harness = TracerHarness()
    old = FailoverTrace(harness.stages, 901)
    new = FailoverTrace(harness.stages, 901)
    for each in (old, new):
        each.on_committed(each is old, 7, 3, 10.0)
    old.on_transfer_started(10.1)
    old.on_leadership_changed(False, None, 10.2)
    new.on_leadership_changed(True, None, 10.25)
    for each in (old, new):
        each.on_local_claim(4, 10.3) if each is new else each.on_remote_claim(4, 10.3)
    new.on_committed(True, 7, 4, 10.5)
    spans = select_trace(harness.spans(), hex_id(failover_root(901, 4)))
    assert not orphan_spans(spans)
    assert {(span.stage, span.start, span.end) for span in spans} >= {
        (names.DETECT, 10.0, 10.1),
        (names.LEADERSHIP_TRANSFER, 10.1, 10.2),
        (names.CLAIM, 10.25, 10.3),
    }
    assert [span.stage for span in spans].count(names.DETECT) == 1


def test_failed_transfer_records_no_spans():
    harness = TracerHarness()
    failover = FailoverTrace(harness.stages, 901)
    failover.on_transfer_started(10.1)
    failover.on_remote_claim(4, 30.0)
    failover.on_transfer_started(40.0)
    failover.on_leadership_changed(False, None, 41.0)
    failover.on_remote_claim(5, 60.0)
    assert harness.spans() == []
