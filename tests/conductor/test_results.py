"""Behind upstream's rollup-boost, a block is sealed only with the results that were published."""

import pytest
from msgspec.structs import replace

from flashblocks.conductor.actions import ProposeAction, QueryOpNodeAction, StartBuildAction, ValidatePayloadAction
from flashblocks.conductor.events import EngineFailure, FailureKind, FlashblockSubmittedEvent, StartBuildResultEvent
from flashblocks.conductor.external_build import read_streamed
from flashblocks.conductor.sealing import STREAM_WAIT_S_MAX, WRONG_RESULTS_REASON
from flashblocks.replicated_state.commands import Append, Rewind, Seal
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import FlashblockLog, FlashblockReceipt
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.keccak import keccak256
from tests.conductor.chain_builder import flashblock
from tests.conductor.sealing_harness import Harness

OTHER = b"\x77" * 32
DEPOSIT, REFUNDS = b"\x7edeposit", b"\x7drefunds"
RECEIPT = FlashblockReceipt(2, 1, 21_000)
DIFFERENCES = [{"receipts_root": OTHER}, {"state_root": OTHER}, {"gas_used": 9}]


@pytest.fixture
def harness():
    return Harness(is_upstream=True)


def stream(harness, index, *transactions, receipt=RECEIPT, **diff):
    """Stream a flashblock, and return whether it is committed."""
    built = flashblock(2, index, harness.parent_hash)
    receipts = {keccak256(raw): receipt for raw in transactions if receipt}
    diff = replace(built.diff, transactions=transactions, **{"gas_used": 0} | diff)
    built = replace(built, diff=diff, metadata=replace(built.metadata, receipts=receipts))
    harness.dispatch(FlashblockSubmittedEvent(read_streamed(encode_json(built), harness.state)))
    return ProposeAction in harness.action_types() and isinstance(harness.commit(), Append)


def block(harness, *transactions, **fields):
    envelope = harness.envelope(1)
    fields = {"transactions": transactions, "block_hash": keccak256(b"".join(transactions))} | fields
    return replace(envelope, payload=replace(envelope.payload, **fields))


def submit_valid(harness, envelope):
    harness.submit(envelope)
    if ValidatePayloadAction not in harness.action_types():
        harness.wait(STREAM_WAIT_S_MAX)
    harness.validate()


def assert_withdrawn(harness):
    command = harness.commit()
    assert isinstance(command, Rewind) and command.reason == WRONG_RESULTS_REASON
    assert harness.state.head_number == 1 and harness.error is not None


def assert_sealed(harness, envelope):
    assert [type(harness.commit()) for _ in range(2)] == [Append, Seal]
    assert harness.state.head_hash == envelope.payload.block_hash


@pytest.mark.parametrize("difference", DIFFERENCES, ids=str)
@pytest.mark.parametrize("tail", [(), (b"a",), (b"a", REFUNDS)], ids=["deposit", "transfer", "refunds"])
def test_payload_of_the_committed_transactions_with_other_results_withdraws_them(harness, tail, difference):
    stream(harness, 0, DEPOSIT, *tail[:1], post_exec_tx=REFUNDS if REFUNDS in tail else None)
    submit_valid(harness, block(harness, DEPOSIT, *tail, **difference))
    assert_withdrawn(harness)


@pytest.mark.parametrize("omitted", [("state_root",), ("state_root", "receipts_root")], ids=str)
def test_root_that_the_stream_omits_is_no_difference(harness, omitted):
    stream(harness, 0, DEPOSIT, **dict.fromkeys(omitted, OMITTED_HASH))
    submit_valid(harness, payload := block(harness, DEPOSIT))
    assert_sealed(harness, payload)


@pytest.mark.parametrize("difference", [{}, *DIFFERENCES], ids=str)
def test_payload_that_adds_transactions_is_sealed_only_if_the_prefix_has_the_published_results(harness, difference):
    stream(harness, 0, DEPOSIT)
    submit_valid(harness, payload := block(harness, DEPOSIT, b"a", gas_used=5, receipts_root=OTHER))
    harness.confirm_results(block(harness, DEPOSIT, **difference))
    if difference:
        assert_withdrawn(harness)
    else:
        assert_sealed(harness, payload)
        assert harness.error is None


def test_flashblock_that_is_committed_during_the_comparison_is_compared_too(harness):
    stream(harness, 0, DEPOSIT)
    submit_valid(harness, block(harness, DEPOSIT, b"a", b"b"))
    build = harness.last_action(StartBuildAction)
    assert stream(harness, 1, b"a", receipts_root=OTHER)
    harness.dispatch(StartBuildResultEvent(build, None, b"\1" * 8, 1004, harness.now))
    harness.return_payload(block(harness, DEPOSIT))
    harness.confirm_results(block(harness, DEPOSIT, b"a"))
    assert_withdrawn(harness)


@pytest.mark.parametrize("kind", [FailureKind.INVALID, FailureKind.UNKNOWN])
def test_prefix_is_sealed_if_the_build_for_the_comparison_fails(harness, kind):
    stream(harness, 0, DEPOSIT)
    submit_valid(harness, block(harness, DEPOSIT, b"a"))
    harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), EngineFailure(kind, "failed")))
    harness.confirm_results(prefix := block(harness, DEPOSIT))
    harness.validate()
    assert_sealed(harness, prefix)
    assert harness.error.startswith("prefix mismatch")


@pytest.mark.parametrize(
    ("published", "tail"), [(REFUNDS, ()), (REFUNDS, (b"b",)), (None, (REFUNDS,)), (REFUNDS, (b"b", b"\x7dother"))]
)
def test_payload_with_other_refunds_is_replaced_by_the_committed_block(harness, published, tail):
    stream(harness, 0, DEPOSIT, b"a", post_exec_tx=published)
    submit_valid(harness, block(harness, DEPOSIT, b"a", *tail, gas_used=5))
    harness.confirm_results(prefix := block(harness, DEPOSIT, b"a", *filter(None, [published])))
    harness.validate()
    assert_sealed(harness, prefix)


@pytest.mark.parametrize("difference", [{}, *DIFFERENCES], ids=str)
def test_resumed_build_is_published_only_if_it_repeats_the_roots(harness, difference):
    stream(harness, 0, DEPOSIT)
    stream(harness, 1, b"a")
    assert not stream(harness, 0, DEPOSIT, b"a", **difference)
    assert stream(harness, 1, b"b", gas_used=5) == (not difference)


@pytest.mark.parametrize(
    ("published", "repeated", "continues"),
    [
        (RECEIPT, RECEIPT, True),
        (RECEIPT, replace(RECEIPT, status=0), False),
        (RECEIPT, replace(RECEIPT, cumulative_gas_used=1), False),
        (RECEIPT, replace(RECEIPT, logs=(FlashblockLog(bytes(20), (), b""),)), False),
        (RECEIPT, replace(RECEIPT, deposit_nonce=1), False),
        (RECEIPT, None, False),
        (None, RECEIPT, False),
    ],
)
def test_resumed_build_that_adds_at_once_must_repeat_the_receipts(harness, published, repeated, continues):
    stream(harness, 0, DEPOSIT, receipt=published)
    assert stream(harness, 0, DEPOSIT, b"the builder's", receipt=repeated, gas_used=5) == continues
    assert stream(harness, 1, b"a", gas_used=6) == continues


@pytest.mark.parametrize(
    ("pool", "difference", "is_trusted"), [((b"a",), {}, True), ((b"a",), DIFFERENCES[0], False), ((), {}, False)]
)
def test_builder_is_trusted_again_once_it_is_right_about_its_pool(harness, pool, difference, is_trusted):
    stream(harness, 0, DEPOSIT)
    submit_valid(harness, block(harness, DEPOSIT, receipts_root=OTHER))
    assert_withdrawn(harness)
    harness.report_op_node_status(harness.last_action(QueryOpNodeAction))
    assert not stream(harness, 0, DEPOSIT, b"the builder's") and not stream(harness, 1, *pool)
    harness.submit(block(harness, DEPOSIT, b"the builder's", *pool, **difference))
    assert stream(harness, 2) == is_trusted
