"""Tests for the spans of stages, builds, sends and blocks, and that every span has a root."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import SAMPLED_PER_FLASHBLOCK_MAX, SLOW_POOL_WAIT_S, BuildTrace
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import (
    FrameContext,
    TraceContext,
    block_root,
    failover_root,
    flashblock_span,
    parse_frame_context,
    root_context,
    set_run_name,
    transaction_root,
)
from flashblocks.tracing.reader import orphan_spans, outline, root_span, select_trace
from flashblocks.tracing.rpc_node_spans import PendingTrace
from flashblocks.tracing.sampling import KEPT_AT_ONCE_MAX
from flashblocks.tracing.stages import METRIC, StageRecorder
from flashblocks.tracing.tracer import Tracer, noop_tracer
from flashblocks.tracing.transaction_spans import WAITING_S_MAX, SendTrace
from tests.tracing.tracer_harness import MemoryExporter, TracerHarness, hex_id

PAYLOAD = b"\3" * 8
HASHES = [bytes([number]) * 32 for number in range(1, 41)]


def test_any_span_leads_to_the_root_of_its_trace():
    top = block_root(901, PAYLOAD)
    assert root_context(TraceContext(top.trace_id, 77)) == top


def test_frame_context_round_trips():
    context = FrameContext(TraceContext(1 << 100, 7), tuple(HASHES[:2]))
    assert parse_frame_context(context.text) == context
    assert parse_frame_context(context.build.traceparent) == FrameContext(context.build)
    assert parse_frame_context(context.build.traceparent + " zz") == FrameContext(context.build)
    assert parse_frame_context("") is None


def test_stage_records_block_span_transaction_spans_and_duration():
    harness = TracerHarness()
    build = TraceContext(block_root(901, PAYLOAD).trace_id, 99)
    text = FrameContext(build, (HASHES[0],)).text
    harness.stages.record_flashblock(text, names.VALIDATE, 1.0, 1.5, number=7, index=2, payload_id=PAYLOAD, error="gap")
    of_block, of_transaction = harness.spans()
    assert of_block.trace_id == hex_id(build)
    assert of_block.parent_id == f"{flashblock_span(build).span_id:016x}"
    assert (of_block.name, of_transaction.name) == (f"{names.VALIDATE} 0", names.VALIDATE), (
        "the block's span name includes the instance"
    )
    assert of_block.links == ((hex_id(build), f"{99:016x}"),)
    assert of_transaction.trace_id == hex_id(transaction_root(HASHES[0]))
    assert of_transaction.links == ((of_block.trace_id, of_block.span_id),)
    assert (of_block.error, of_block.attributes[names.FLASHBLOCK_INDEX]) == ("gap", 2)
    assert harness.registry.get_sample_value(f"{METRIC}_sum", {"stage": names.VALIDATE}) == 0.5


def test_without_frame_context_only_duration_is_recorded():
    harness = TracerHarness()
    harness.stages.record_flashblock("", names.VALIDATE, 1.0, 1.5, number=7, index=2, payload_id=PAYLOAD)
    assert harness.spans() == []
    assert harness.registry.get_sample_value(f"{METRIC}_count", {"stage": names.VALIDATE}) == 1


def test_negative_duration_counts_as_zero_and_one_that_is_not_finite_is_ignored():
    harness = TracerHarness()
    for seconds in (-1.0, 0.25, float("nan"), float("inf")):
        harness.stages.observe("one", seconds)
    assert harness.registry.get_sample_value(f"{METRIC}_sum", {"stage": "one"}) == 0.25
    assert harness.registry.get_sample_value(f"{METRIC}_count", {"stage": "one"}) == 2
    assert harness.registry.get_sample_value(f"{METRIC}_bucket", {"stage": "one", "le": "0.0005"}) == 1


def test_no_link_has_the_id_of_a_span_in_the_transactions_own_trace():
    """Jaeger's UI looks a link up by its span id alone, and hangs on a span that is its own ancestor."""
    harness = TracerHarness()
    text = FrameContext(TraceContext(block_root(901, PAYLOAD).trace_id, 9), (HASHES[0],)).text
    for stage in (names.VALIDATE, names.COMMIT, names.FAN_OUT):
        harness.stages.record_flashblock(text, stage, 1.0, 1.1, number=7, index=1, payload_id=PAYLOAD)
    spans = harness.traces()[hex_id(transaction_root(HASHES[0]))]
    linked = {span_id for span in spans for _, span_id in span.links}
    assert linked and linked.isdisjoint(span.span_id for span in spans)


def test_disabled_tracer_returns_empty_frame_context():
    builder = BuildTrace(StageRecorder(noop_tracer()), 901)
    builder.on_transaction_received(HASHES[0], 1.0)
    assert builder.on_built(PAYLOAD, 7, 1, 1.0, 2.0, HASHES[:1]) == ""


def test_builder_traces_sample_slow_and_post_failover_transactions():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    slow = HASHES[-1]
    for tx_hash in HASHES:
        builder.on_transaction_received(tx_hash, 5.0 if tx_hash != slow else 5.0 - 2 * SLOW_POOL_WAIT_S)
    foreign = b"\xfe" * 32
    text = builder.on_built(PAYLOAD, 7, 1, 5.1, 5.2, [*HASHES, foreign])
    chosen = parse_frame_context(text).transactions
    assert chosen == (slow, *HASHES[:SAMPLED_PER_FLASHBLOCK_MAX])
    builder.on_takeover()
    assert parse_frame_context(builder.on_built(PAYLOAD, 7, 1, 5.1, 5.2, HASHES)).transactions == (slow, *HASHES[:-1])
    builder.on_published(PAYLOAD, 7, 1, HASHES, 5.3)
    spans = harness.spans()
    (include,) = [
        span for span in spans if span.stage == names.INCLUDE and span.trace_id == hex_id(transaction_root(slow))
    ]
    (wait,) = [span for span in spans if span.stage == names.POOL and span.trace_id == include.trace_id]
    assert (wait.start, wait.end, include.start, include.end) == (3.0, 5.1, 5.1, 5.3)
    assert include.links[0] == [(span.trace_id, span.span_id) for span in spans if span.stage == names.BUILD][-1]


def test_abandoned_build_leaves_transactions_waiting():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    builder.on_transaction_received(HASHES[0], 1.0)
    builder.on_built(PAYLOAD, 7, 1, 2.0, 2.1, HASHES[:1])
    text = builder.on_built(PAYLOAD, 7, 2, 3.0, 3.1, HASHES[:1])
    builder.on_published(PAYLOAD, 7, 2, HASHES[:1], 3.2)
    assert parse_frame_context(text).transactions == (HASHES[0],)
    assert [span.end for span in harness.spans() if span.stage == names.POOL] == [3.0]


def test_transaction_of_uncommitted_flashblock_is_traced_in_next_block():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    late = HASHES[-1]
    builder.on_transaction_received(late, 1.0)
    builder.on_built(PAYLOAD, 7, 10, 2.0, 2.1, [late])
    builder.on_published(PAYLOAD, 7, 10, [late], 2.2)  # too late: its block was sealed without it
    for tx_hash in HASHES:
        builder.on_transaction_received(tx_hash, 2.5)
    text = builder.on_built(b"\4" * 8, 8, 1, 2.6, 2.7, HASHES)
    chosen = parse_frame_context(text).transactions
    assert chosen == (late, *HASHES[: SAMPLED_PER_FLASHBLOCK_MAX - 1])
    builder.on_published(b"\4" * 8, 8, 1, HASHES, 2.8)
    own = [span for span in harness.spans() if span.trace_id == hex_id(transaction_root(late))]
    assert [(span.stage, span.start, span.end) for span in own] == [
        (names.POOL, 1.0, 2.0),
        (names.LABEL, 1.0, 2.0),
        (names.INCLUDE, 2.0, 2.2),
        (names.POOL, 2.2, 2.6),
        (names.LABEL, 2.2, 2.6),
        (names.INCLUDE, 2.6, 2.8),
    ]


def test_sampler_applies_only_to_ordinary_transactions():
    builder = BuildTrace(TracerHarness(0.0).stages, 901)
    slow = HASHES[-1]
    for tx_hash in HASHES:
        builder.on_transaction_received(tx_hash, 5.0 if tx_hash != slow else 5.0 - 2 * SLOW_POOL_WAIT_S)
    context = parse_frame_context(builder.on_built(PAYLOAD, 7, 1, 5.1, 5.2, HASHES))
    assert context.transactions == (slow,)
    assert not context.build.sampled
    builder.on_takeover()
    context = parse_frame_context(builder.on_built(PAYLOAD, 7, 2, 5.1, 5.2, HASHES))
    assert context.transactions == (slow, *HASHES[:-1])
    assert context.build.sampled


def test_components_sample_the_same_transactions():
    half = BuildTrace(TracerHarness(0.5).stages, 901)
    for tx_hash in HASHES:
        half.on_transaction_received(tx_hash, 5.0)
    chosen = parse_frame_context(half.on_built(PAYLOAD, 7, 1, 5.1, 5.2, HASHES)).transactions
    assert 0 < len(chosen) < len(HASHES)
    harness = TracerHarness(0.5)
    node = SendTrace(harness.stages, names.SEND)
    for tx_hash in HASHES:
        node.on_accepted(tx_hash, 5.0, 5.0, "")
    node.on_included("", 7, None, HASHES, 5.5, 5.5)
    roots = {span.trace_id for span in harness.spans() if not span.parent_id}
    assert roots >= {hex_id(transaction_root(tx_hash)) for tx_hash in chosen}
    assert len(roots) < len(HASHES)


def test_builder_sampling_decision_overrides_sampler_for_block_root():
    for kept in (False, True):
        harness = TracerHarness(0.0)
        blocks = BlockTrace(harness.stages, 901, "a")
        assert not blocks.payload_root(PAYLOAD).sampled
        blocks.on_builder_sampling(7, kept)
        blocks.on_seal_requested(7, None, 1.0, 2.9)
        blocks.on_sealed(7, "a", PAYLOAD, b"\5" * 32, 3, 3.0)
        blocks.on_sealed(8, "a", b"\4" * 8, b"\6" * 32, 3, 5.0)
        assert [span.stage for span in harness.spans()] == ([names.SEAL, names.BLOCK] if kept else [])


def test_one_empty_200_ms_block_per_two_seconds_is_recorded():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    blocks = BlockTrace(harness.stages, 901, "a", 0.2)
    for number in range(100, 130):
        payload_id = bytes([number]) * 8
        hashes = HASHES[:1] if number == 117 else []
        text = builder.on_built(payload_id, number, 0, number / 5, number / 5, hashes, quiet=not hashes)
        blocks.on_builder_sampling(number, parse_frame_context(text).build.sampled)
        blocks.on_sealed(number, "a", payload_id, b"\5" * 32, 3, number / 5)
    spans = harness.spans()
    for stage in (names.BLOCK, names.SEAL):
        numbers = [span.attributes[names.BLOCK_NUMBER] for span in spans if span.stage == stage]
        assert numbers == [100, 110, 117, 120]
    assert [span.attributes[names.BLOCK_NUMBER] for span in spans if span.stage == names.BUILD] == [117]


def test_spans_follow_messaging_and_rpc_conventions():
    kept = MemoryExporter()
    stages = StageRecorder(Tracer("test", "0", kept))
    text = FrameContext(TraceContext(block_root(901, PAYLOAD).trace_id, 9)).text
    for stage in (names.PUBLISH, names.FAN_OUT, names.PENDING, names.VALIDATE):
        stages.record_flashblock(text, stage, 1.0, 1.1, number=7, index=1, payload_id=PAYLOAD)
    stages.record_call(block_root(901, PAYLOAD).traceparent, names.NEW_PAYLOAD, 1.0, 1.1, method="engine_newPayloadV4")
    stages.close()
    raw = [span for line in kept.lines for scope in line["resourceSpans"][0]["scopeSpans"] for span in scope["spans"]]
    producer, consumer, server, internal = 4, 5, 2, 1  # opentelemetry-proto, Span.SpanKind
    assert [span["kind"] for span in raw] == [producer, producer, consumer, internal, server]
    attributes = [{one["key"]: one["value"].get("stringValue") for one in span["attributes"]} for span in raw]
    operations = [(one.get("messaging.operation.name"), one.get("messaging.operation.type")) for one in attributes]
    assert operations == [("publish", "send"), ("fan-out", "send"), ("show", "process"), (None, None), (None, None)]
    assert all(one["messaging.system"] == one["messaging.destination.name"] == "flashblocks" for one in attributes[:3])
    assert (attributes[4]["rpc.system.name"], attributes[4]["rpc.method"]) == ("jsonrpc", "engine_newPayloadV4")


def test_included_transaction_is_no_longer_tracked():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    builder.on_transaction_received(HASHES[0], 1.0)
    builder.on_transactions_included(HASHES[0])
    builder.on_transactions_included(HASHES[0])
    text = builder.on_built(PAYLOAD, 7, 1, 2.0, 2.1, HASHES[:1])
    assert parse_frame_context(text).transactions == ()


def test_the_ingress_records_the_root_only_when_no_rpc_node_did():
    harness = TracerHarness()
    ingress = SendTrace(harness.stages, names.ADMIT)
    ours = transaction_root(HASHES[0]).traceparent
    wallet = TraceContext(5 << 70, 6)
    ingress.on_accepted(HASHES[0], 1.0, 1.1, ours)
    ingress.on_accepted(HASHES[1], 1.0, 1.1, wallet.traceparent)
    text = FrameContext(TraceContext(block_root(901, PAYLOAD).trace_id, 9), tuple(HASHES[:2])).text
    ingress.on_included(text, 7, 1, HASHES[:2], 1.4, 1.4)
    traces = harness.traces()
    assert [span.stage for span in traces[hex_id(transaction_root(HASHES[0]))]] == [names.ADMIT]
    top = root_span(traces[hex_id(transaction_root(HASHES[1]))])
    assert top.name == names.SEND
    assert top.links == ((hex_id(wallet), f"{6:016x}"),)


def test_slow_unlisted_transaction_has_admit_span_under_its_root():
    harness = TracerHarness()
    node = SendTrace(harness.stages, names.SEND)
    ingress = SendTrace(harness.stages, names.ADMIT)
    node.on_accepted(HASHES[0], 1.0, 1.0, "")
    ingress.on_accepted(HASHES[0], 1.1, 1.1, transaction_root(HASHES[0]).traceparent)
    ingress.on_responded(HASHES[0], 2.6)
    text = FrameContext(TraceContext(block_root(901, PAYLOAD).trace_id, 9)).text
    ingress.on_included(text, 7, 1, HASHES[:1], 2.8, 2.8)
    node.on_included(text, 7, 1, HASHES[:1], 2.8, 2.9)
    spans = select_trace(harness.spans(), hex_id(transaction_root(HASHES[0])))
    assert [span.stage for span in spans] == [names.SEND, names.ADMIT, names.PRECONFIRM]
    assert not orphan_spans(spans)


def test_every_part_of_send_to_preconfirmed_is_a_histogram():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    node = SendTrace(harness.stages, names.SEND)
    ingress = SendTrace(harness.stages, names.ADMIT)
    builder.on_transaction_received(HASHES[0], 1.2)
    node.on_accepted(HASHES[0], 1.0, 1.0, "")
    ingress.on_accepted(HASHES[0], 1.1, 1.1, transaction_root(HASHES[0]).traceparent)
    ingress.on_responded(HASHES[0], 1.15)
    text = builder.on_built(PAYLOAD, 7, 1, 1.4, 1.5, HASHES[:1])
    builder.on_published(PAYLOAD, 7, 1, HASHES[:1], 1.6)
    ingress.on_included(text, 7, 1, HASHES[:1], 1.7, 1.7)
    node.on_included(text, 7, 1, HASHES[:1], 1.7, 1.9)
    sums = {
        stage: harness.registry.get_sample_value(f"{METRIC}_sum", {"stage": stage})
        for stage in ("send to preconfirmed", names.ADMIT, names.POOL, names.INCLUDE, names.PRECONFIRM)
    }
    assert sums == pytest.approx(
        {"send to preconfirmed": 0.9, names.ADMIT: 0.05, names.POOL: 0.2, names.INCLUDE: 0.2, names.PRECONFIRM: 0.2}
    )


def test_rejections_are_separate_traces_and_rate_limited():
    harness = TracerHarness()
    node = SendTrace(harness.stages, names.SEND)
    for _ in range(KEPT_AT_ONCE_MAX + 20):
        node.on_rejected(HASHES[0], 1.0, 1.1, "", "nonce too low")
    spans = harness.spans()
    assert len(spans) == KEPT_AT_ONCE_MAX
    assert {span.error for span in spans} == {"nonce too low"}
    assert hex_id(transaction_root(HASHES[0])) not in {span.trace_id for span in spans}


def test_rejected_duplicate_keeps_trace_of_accepted_transaction():
    harness = TracerHarness()
    node = SendTrace(harness.stages, names.SEND)
    node.on_accepted(HASHES[0], 1.0, 1.0, "")
    node.on_accepted(HASHES[0], 1.1, 1.1, "")
    node.on_rejected(HASHES[0], 1.1, 1.2, "", "already known")
    node.on_included("", 7, 1, HASHES[:1], 1.5, 1.5)
    assert root_span(harness.traces()[hex_id(transaction_root(HASHES[0]))]).end == 1.5


def test_receive_has_a_row_that_a_resend_does_not_extend_and_the_commands_omit():
    harness = TracerHarness()
    node = SendTrace(harness.stages, names.SEND)
    for start in (1.0, 2.0):
        node.on_accepted(HASHES[0], start, start, "")
        node.on_forwarded(HASHES[0], start + 0.5)
    node.on_included("", 7, 1, HASHES[:1], 3.0, 3.0)
    spans = harness.spans()
    assert [(span.start, span.end) for span in spans if span.name == names.RECEIVE_AND_FORWARD] == [(1.0, 1.5)]
    assert [span.name for span in outline(spans)] == [names.SEND, names.PRECONFIRM]


def test_expired_transaction_is_recorded_as_error():
    harness = TracerHarness()
    node = SendTrace(harness.stages, names.SEND)
    node.on_accepted(HASHES[0], 1.0, 1.0, "")
    node.on_accepted(HASHES[1], 2.0 + WAITING_S_MAX, 2.0 + WAITING_S_MAX, "")
    (lost,) = harness.spans()
    assert (lost.name, lost.error) == (names.SEND, names.TRANSACTION_LOST)


@given(seed=st.integers(0, 2**32))
@settings(max_examples=25, deadline=None)
def test_no_orphan_spans_for_any_delivery_path(seed):
    """The rpc-node and the ingress may receive a flashblock with or without its trace context, or only the block."""
    harness = TracerHarness()
    rng = random.Random(seed)
    builder = BuildTrace(harness.stages, 901)
    node = SendTrace(harness.stages, names.SEND)
    ingress = SendTrace(harness.stages, names.ADMIT)
    pending = PendingTrace(harness.stages, node)
    blocks = BlockTrace(harness.stages, 901, "a")
    hashes = HASHES[: rng.randrange(1, 40)]
    through_node = [tx_hash for tx_hash in hashes if rng.random() < 0.7]
    for tx_hash in hashes:
        header = ""
        if tx_hash in through_node:
            node.on_accepted(tx_hash, 1.0, 1.0, "")
            header = transaction_root(tx_hash).traceparent
        ingress.on_accepted(tx_hash, 1.0, 1.1, header)
        builder.on_transaction_received(tx_hash, 1.1)
    text = builder.on_built(PAYLOAD, 7, 1, 1.2, 1.3, hashes)
    builder.on_published(PAYLOAD, 7, 1, hashes, 1.3)
    for stage in (names.VALIDATE, names.COMMIT, names.FAN_OUT):
        harness.stages.record_flashblock(text, stage, 1.3, 1.4, number=7, index=1, payload_id=PAYLOAD)
    contexts = [rng.choice((text, "", None)) for _ in range(2)]
    for on_included, context_text in zip((ingress.on_included, node.on_included), contexts, strict=True):
        if context_text is None:
            on_included("", 7, None, hashes, 1.6, 1.6)
        elif on_included == node.on_included:
            pending.on_received(b"d", 1.5)
            pending.on_applied(context_text, b"d", 7, 1, PAYLOAD, hashes, 1.6)
        else:
            on_included(context_text, 7, 1, hashes, 1.6, 1.6)
    blocks.on_seal_requested(7, None, 1.0, 1.7)
    blocks.on_sealed(7, "a", PAYLOAD, b"\5" * 32, 3, 1.8)
    blocks.on_sealed(8, "a", None, b"\5" * 32, 3, 3.8)
    for spans in harness.traces().values():
        assert len([span for span in spans if not span.parent_id]) == 1
        # Without the context, the ingress cannot know that the builder has named its span as a parent.
        lacks_admit = contexts[0] != text and names.ADMIT not in {span.stage for span in spans}
        expected = [span for span in spans if lacks_admit and span.stage in (names.POOL, names.INCLUDE)]
        assert orphan_spans(spans) == expected
        assert not orphan_spans(outline(spans))


def test_block_has_one_root_across_failover_ending_at_last_import():
    harnesses = {name: TracerHarness() for name in "ab"}
    conductors = {name: BlockTrace(harness.stages, 901, name) for name, harness in harnesses.items()}
    for number, sealer in ((6, "a"), (7, "a"), (8, "b"), (9, "b")):  # the first leader dies in block 8
        for name, blocks in conductors.items():
            if name == "b" or number < 8:
                blocks.on_block_started(number, 10.0 * number + 0.1)
                blocks.on_sealed(number, sealer, bytes([number]) * 8, bytes([number]) * 32, 3, 10.0 * number + 2)
                blocks.on_imported(number, 10.0 * number + 2.7)
    roots = [span for harness in harnesses.values() for span in harness.spans() if span.stage == names.BLOCK]
    assert [span.attributes[names.BLOCK_NUMBER] for span in roots] == [6, 7, 8]
    assert [round(span.end, 3) for span in roots] == [62.7, 72.7, 82.7]


def test_stage_spans_nest_under_flashblock_span_under_block():
    harness = TracerHarness()
    builder = BuildTrace(harness.stages, 901)
    text = builder.on_built(PAYLOAD, 7, 3, 1.0, 1.2, [])
    for stage in (names.VALIDATE, names.APPLY):
        harness.stages.record_flashblock(text, stage, 1.2, 1.3, number=7, index=3, payload_id=PAYLOAD)
    spans = {span.name: span for span in harness.spans()}
    flashblock = spans["flashblock 3"]
    assert flashblock.parent_id == f"{block_root(901, PAYLOAD).span_id:016x}"
    parents = {names.BUILD: flashblock, names.VALIDATE: flashblock, names.APPLY: spans[f"{names.VALIDATE} 0"]}
    for stage, parent in parents.items():
        child = spans[f"{stage} 0"]
        assert child.parent_id == parent.span_id
        assert flashblock.start <= child.start <= child.end <= flashblock.end


def test_two_runs_of_one_chain_share_no_trace():
    ids = set()
    try:
        for run in (b"", b"1", b"2"):
            set_run_name(run)
            roots = block_root(901, PAYLOAD), transaction_root(HASHES[0]), failover_root(901, 1)
            ids |= {root.trace_id for root in roots}
    finally:
        set_run_name(b"")
    assert len(ids) == 9
