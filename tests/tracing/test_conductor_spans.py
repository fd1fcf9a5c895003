"""Tests for the conductor's root spans of blocks."""

from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import block_root
from flashblocks.tracing.reader import root_span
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


def test_the_first_block_does_not_include_the_time_before_the_cluster_started():
    harness = TracerHarness()
    blocks = BlockTrace(harness.stages, 901, "a")
    blocks.on_seal_requested(1, block_root(901, PAYLOAD), 1.0, 12.0)
    blocks.on_sealed(1, "a", None, b"\5" * 32, 3, 12.1)
    assert root_span(harness.spans()).start == 10.0


def test_roots_are_flushed_for_every_200_ms_block_but_not_for_every_block_of_a_burst(monkeypatch):
    harness = TracerHarness()
    flushes = []
    monkeypatch.setattr(harness.stages.tracer, "flush_in_background", lambda: flushes.append(None))
    blocks = BlockTrace(harness.stages, 901, "a")
    for number, at in enumerate((1.0, 1.2, 1.4, 1.6, 1.61, 1.62, 1.63)):
        blocks.on_sealed(number, "a", PAYLOAD, bytes(32), 3, at)
    assert len(flushes) == 3
