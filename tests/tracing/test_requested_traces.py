"""Tests that a send with a sampled traceparent is traced at every hop, within a bound, and is found from the app's."""

from hashlib import sha256

import pytest

from flashblocks.cli.trace.command import read_trace
from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import SAMPLED_PER_FLASHBLOCK_MAX, BuildTrace
from flashblocks.tracing.context import (
    REQUESTED_PER_FLASHBLOCK_MAX,
    block_root,
    forwarding_traceparent,
    requests_trace,
    transaction_root,
)
from flashblocks.tracing.reader import read_files
from flashblocks.tracing.sampling import KEPT_AT_ONCE_MAX
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from flashblocks.tracing.transaction_spans import SendTrace
from tests.tracing.tracer_harness import TracerHarness, hex_id

PAYLOAD = b"\3" * 8
APP = "ab" * 16
SAMPLED = f"00-{APP}-{'12' * 8}-01"
LAST = b"\xff" * 32  # the sample prefers small hashes
CROWD = [sha256(number.to_bytes(2)).digest() for number in range(200)]


def include(directory, headers, *, sampler="always_on", ratio="0.1", is_listed=True):
    """Pass sends with these headers through the three components that select them, and return the spans."""
    variables = {"OTEL_TRACES_SAMPLER": sampler, "OTEL_TRACES_SAMPLER_ARG": ratio}
    stages = [
        StageRecorder(create_tracer(each, "0", directory, variables)) for each in ("rpc-node", "ingress", "builder")
    ]
    node, ingress, builder = (
        SendTrace(stages[0], names.SEND),
        SendTrace(stages[1], names.ADMIT),
        BuildTrace(stages[2], 901),
    )
    for tx_hash, header in headers.items():
        node.on_accepted(tx_hash, 1.0, 1.0, header)
        ingress.on_accepted(tx_hash, 1.01, 1.02, forwarding_traceparent(tx_hash, is_requested=requests_trace(header)))
        builder.on_transaction_received(
            tx_hash, 1.03, forwarding_traceparent(tx_hash, is_requested=ingress.is_requested(tx_hash))
        )
    context = builder.on_built(PAYLOAD, 7, 1, 1.1, 1.11, list(headers))
    builder.on_published(PAYLOAD, 7, 1, list(headers), 1.12)
    for each in (ingress, node):
        each.on_included(context if is_listed else "", 7, 1, headers, 1.13, 1.14)
    for each in stages:
        each.tracer.flush()
        each.close()
    return read_files(directory)


def roots(spans):
    return [span for span in spans if span.name == names.SEND]


@pytest.mark.parametrize("sampler", ["always_on", "traceidratio", "parentbased_traceidratio", "parentbased_always_off"])
def test_the_apps_trace_id_finds_its_send_in_a_crowd(tmp_path, sampler):
    spans = include(tmp_path, dict.fromkeys(CROWD, "") | {LAST: SAMPLED}, sampler=sampler)
    trace = read_trace(tmp_path, APP)
    assert trace["trace_id"] == hex_id(transaction_root(LAST))
    assert {names.ADMIT, names.POOL, names.INCLUDE, names.PRECONFIRM} <= {span["name"] for span in trace["spans"]}
    (root,) = [span for span in spans if span.attributes.get(names.CALLER_TRACE_ID) == APP]
    assert (root.trace_id, root.links) == (trace["trace_id"], ((APP, "12" * 8),))
    assert names.SAMPLE_WEIGHT not in root.attributes


@pytest.mark.parametrize("header", [SAMPLED[:-1] + "0", SAMPLED.replace("ab", "zz"), SAMPLED.replace("ab", "00"), "01"])
def test_an_unsampled_or_malformed_header_asks_for_nothing(tmp_path, header):
    spans = include(tmp_path, dict.fromkeys(CROWD, header))
    assert len(roots(spans)) == SAMPLED_PER_FLASHBLOCK_MAX
    assert not [span for span in spans if names.CALLER_TRACE_ID in span.attributes or span.name == names.LINK_TO_SEND]


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("sampler", ["always_off", "traceidratio"])
def test_a_sampler_that_is_off_ignores_the_request(tmp_path, sampler, is_listed):
    assert include(tmp_path, {LAST: SAMPLED}, sampler=sampler, ratio="0", is_listed=is_listed) == []


def test_requests_are_bounded_and_do_not_displace_or_distort_the_sample(tmp_path):
    traced = roots(include(tmp_path, dict.fromkeys(CROWD[:120], SAMPLED) | dict.fromkeys(CROWD[120:], "")))
    for is_requested, count, sent in (
        (True, REQUESTED_PER_FLASHBLOCK_MAX, 120),
        (False, SAMPLED_PER_FLASHBLOCK_MAX, 80),
    ):
        own = [span for span in traced if (names.CALLER_TRACE_ID in span.attributes) == is_requested]
        assert len(own) == count
        assert sum(span.attributes[names.SAMPLE_WEIGHT] for span in own) == pytest.approx(sent)


def test_requests_are_followed_within_the_bound_in_a_stream_without_trace_context(tmp_path):
    spans = include(tmp_path, dict.fromkeys(CROWD, SAMPLED), sampler="parentbased_always_off", is_listed=False)
    assert len(roots(spans)) == REQUESTED_PER_FLASHBLOCK_MAX


def test_a_rejected_send_is_found_among_many_rejections():
    harness = TracerHarness()
    sends = SendTrace(harness.stages, names.SEND)
    for header in [""] * 2 * KEPT_AT_ONCE_MAX + [SAMPLED] * 2 * KEPT_AT_ONCE_MAX:
        sends.on_rejected(LAST, 1.0, 1.1, header, "nonce too low")
    spans = harness.spans()
    tagged = {span.trace_id for span in roots(spans) if span.attributes.get(names.CALLER_TRACE_ID) == APP}
    assert len(tagged) == KEPT_AT_ONCE_MAX
    assert {span.links[0][0] for span in spans if span.trace_id == APP} == tagged


def test_a_client_that_names_one_of_our_traces_does_not_hide_it(tmp_path):
    block = block_root(901, PAYLOAD)
    tracer = create_tracer("conductor", "0", tmp_path, {})
    tracer.record_root(block, names.BLOCK, 0.0, 2.0, {})
    tracer.flush()
    tracer.close()
    include(tmp_path, {LAST: block.traceparent})
    assert read_trace(tmp_path, hex_id(block))["name"] == names.BLOCK
