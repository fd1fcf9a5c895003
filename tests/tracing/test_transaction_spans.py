"""Sampling keeps slow, rejected and dropped transactions within its limits, and counts the rest."""

import pytest

from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import BuildTrace
from flashblocks.tracing.context import TRACED_TRANSACTIONS_MAX, FrameContext, block_root, parse_frame_context
from flashblocks.tracing.sampling import KEPT_AT_ONCE_MAX, KEPT_PER_S_MAX, UNDECODED_COST
from flashblocks.tracing.transaction_spans import SendTrace
from tests.tracing.tracer_harness import TracerHarness

HASHES = [number.to_bytes(32, "big") for number in range(1, 2 * KEPT_AT_ONCE_MAX + 1)]
SLOWEST = b"\xff" * 32
PAYLOAD = b"\3" * 8
NONE_LISTED = FrameContext(block_root(901, PAYLOAD)).text


@pytest.fixture
def harness():
    return TracerHarness()


@pytest.fixture
def sends(harness):
    return SendTrace(harness.stages, names.SEND)


def roots(harness):
    return [span for span in harness.spans() if span.name == names.SEND]


def total_weight(spans):
    return sum(span.attributes.get(names.SAMPLE_WEIGHT, 1) for span in spans)


def untraced(harness, kind):
    return harness.registry.get_sample_value("flashblocks_untraced_transactions_total", {"kind": kind})


def test_dropped_transaction_records_reason_once(harness, sends):
    reason = "no block took it within 600 s"
    sends.on_accepted(HASHES[0], 1.0, 1.1, "")
    for _ in range(2):
        sends.on_dropped(HASHES[0], 601.0, reason)
    (root,) = roots(harness)
    assert (root.start, root.end, root.attributes[names.OUTCOME], root.error) == (1.0, 601.0, reason, reason)


def test_slowest_of_a_crowd_is_traced_and_the_rest_are_counted(harness, sends):
    builder = BuildTrace(harness.stages, 901)
    for tx_hash in HASHES:
        sent_at = 1.0 if tx_hash == HASHES[-1] else 2.0
        sends.on_accepted(tx_hash, sent_at, sent_at, "")
        builder.on_transaction_received(tx_hash, sent_at)
    text = builder.on_built(PAYLOAD, 7, 1, 5.0, 5.0, HASHES)
    assert parse_frame_context(text).transactions == (HASHES[-1], *HASHES[: TRACED_TRANSACTIONS_MAX - 1])
    sends.on_included(text, 7, 1, HASHES, 5.0, 5.0)
    kept = roots(harness)
    assert (len(kept), max(span.seconds for span in kept)) == (KEPT_AT_ONCE_MAX, 4.0)
    assert total_weight(kept) == len(HASHES) == len(kept) + untraced(harness, "slow")


def test_lasting_overload_is_traced_at_the_limit_in_every_flashblock(harness, sends):
    for index in range(9):
        for tx_hash in HASHES:
            sends.on_accepted(tx_hash, 1.0, 1.0, "")
        sends.on_included(NONE_LISTED, 7, index, HASHES, 5 + index / 4, 5 + index / 4)
    indexes = [span.attributes[names.FLASHBLOCK_INDEX] for span in roots(harness)]
    assert [indexes.count(index) for index in range(9)] == [KEPT_AT_ONCE_MAX] + 8 * [KEPT_PER_S_MAX / 4]


def test_slowest_is_traced_in_each_of_the_flashblocks_that_arrive_together(harness, sends):
    for tx_hash in HASHES:
        sends.on_accepted(tx_hash, 2.0, 2.0, "")
    sends.on_accepted(SLOWEST, 1.0, 1.0, "")
    sends.on_included(NONE_LISTED, 7, 1, HASHES[1:], 5.0, 5.0)
    sends.on_included(NONE_LISTED, 7, 2, [HASHES[0], SLOWEST], 5.0, 5.0)
    assert [span.seconds for span in roots(harness)[KEPT_AT_ONCE_MAX:]] == [4.0]


def test_flood_of_rejections_is_counted_and_displaces_no_other_kind(harness, sends):
    for tx_hash in HASHES[:2]:
        sends.on_accepted(tx_hash, 1.0, 1.0, "")
    for _ in range(KEPT_AT_ONCE_MAX + 7):
        sends.on_rejected(HASHES[2], 5.0, 5.0, "", "nonce too low")
    sends.on_dropped(HASHES[0], 5.0, "evicted")
    sends.on_included(NONE_LISTED, 7, 1, HASHES[1:2], 5.0, 5.0)
    sends.on_rejected(HASHES[2], 6.0, 6.0, "", "nonce too low")
    kept = roots(harness)
    assert [span.error for span in kept[KEPT_AT_ONCE_MAX:]] == ["evicted", None, "nonce too low"]
    assert (kept[-1].attributes[names.SAMPLE_WEIGHT], untraced(harness, "rejected")) == (8, 7)


def test_flood_of_garbage_gets_few_traces_and_displaces_no_rejected_transaction(harness, sends):
    for _ in range(1000):
        sends.on_rejected(b"", 5.0, 5.0, "", "invalid RLP")
    sends.on_rejected(HASHES[0], 5.0, 5.0, "", "nonce too low")
    kept = KEPT_AT_ONCE_MAX // UNDECODED_COST
    assert [span.error for span in roots(harness)] == kept * ["invalid RLP"] + ["nonce too low"]
    assert untraced(harness, "undecoded") == 1000 - kept
