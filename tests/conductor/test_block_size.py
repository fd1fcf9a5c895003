"""Tests of the bound on published flashblocks behind upstream's rollup-boost, and of blocks that are hard to seal."""

import orjson
import pytest
from msgspec.structs import replace

from flashblocks.actors.conductor.problems import OVERDUE_S, describe_open_block
from flashblocks.conductor import sealing_strategies
from flashblocks.conductor.actions import (
    GetPayloadAction,
    ProposeAction,
    StartBuildAction,
)
from flashblocks.conductor.block_size import FRAMING_BYTES_MAX, ROLLUP_BOOST_BODY_BYTES_MAX, count_fitting
from flashblocks.conductor.events import (
    ConductorPausedEvent,
    EngineFailure,
    FailureKind,
    FlashblockSubmittedEvent,
    GetPayloadResultEvent,
    StartBuildResultEvent,
)
from flashblocks.conductor.external_build import committed_transactions
from flashblocks.conductor.sealing import BLOCK_TOO_LARGE, FETCH_DELAY_S_MAX, STREAM_WAIT_S_MAX
from flashblocks.replicated_state.commands import Append, Seal
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import build_frame
from flashblocks.wire.hexadecimal import data
from tests.conductor.chain_builder import flashblock
from tests.conductor.sealing_harness import INVALID, Harness, with_transactions

TIMEOUT = EngineFailure(FailureKind.UNKNOWN, "engine_getPayloadV4: Request timeout (13)")
TRANSACTIONS = tuple(bytes([each]) * 1000 for each in range(30))


@pytest.fixture
def harness(monkeypatch):
    """Return a leader whose rollup-boost carries 20 of `TRANSACTIONS`, and whose op-node accepts 10."""
    monkeypatch.setattr(sealing_strategies, "ROLLUP_BOOST_BODY_BYTES_MAX", FRAMING_BYTES_MAX + 20 * 2005)
    monkeypatch.setattr(sealing_strategies, "OP_NODE_BODY_BYTES_MAX", FRAMING_BYTES_MAX + 10 * 2005)
    created = Harness(is_upstream=True)
    created.poll_op_node(active=True, is_upstream=True)
    return created


def stream(harness, *sizes, **diff):
    """Stream flashblocks with so many transactions each, commit what is proposed, and return the whole block."""
    streamed = []
    for index, size in enumerate(sizes):
        first = sum(sizes[:index])
        built = flashblock(2, index, harness.parent_hash)
        built = replace(built, diff=replace(built.diff, transactions=TRANSACTIONS[first : first + size], **diff))
        harness.dispatch(FlashblockSubmittedEvent(build_frame(built, encode_body(built), harness.parent_hash)))
        if ProposeAction in harness.action_types():
            harness.commit()
        streamed.append(built)
    return assemble(streamed)


def published(harness):
    block = harness.state.open_block
    return 0 if block is None else len(committed_transactions(block))


def submit_fallback_block(harness):
    harness.submit(with_transactions(harness.envelope(1), TRANSACTIONS[0]))


def fail_get_payload(harness, failure, after_s):
    request = harness.last_action(GetPayloadAction)
    harness.now += after_s
    harness.dispatch(GetPayloadResultEvent(request, failure))


def problems(harness, *, is_dev_chain=False):
    return "\n".join(describe_open_block(harness.core, 2.0, is_dev_chain=is_dev_chain))


@pytest.mark.parametrize("size", [110, 128_000])
def test_largest_block_within_the_bound_nearly_fills_its_largest_message(size):
    transactions = (bytes(size),) * (ROLLUP_BOOST_BODY_BYTES_MAX // size)
    fitting = transactions[: count_fitting(transactions, ROLLUP_BOOST_BODY_BYTES_MAX)]
    envelope = with_transactions(assemble([flashblock(2, 0, bytes(32))]), *fitting)
    numbers = dict.fromkeys(("block_number", "gas_limit", "gas_used", "timestamp", "blob_gas_used"), 2**64 - 1)
    payload = replace(envelope.payload, extra_data=bytes(32), base_fee_per_gas=2**256 - 1, **numbers)
    result = replace(envelope, payload=payload, block_value=2**256 - 1).to_get_payload_response(5)
    spare = ROLLUP_BOOST_BODY_BYTES_MAX - len(orjson.dumps({"jsonrpc": "2.0", "id": 2**63, "result": result}))
    assert 0 <= spare < 500 + len(data(bytes(size)))


@pytest.mark.parametrize(
    ("sizes", "diff", "expected"),
    [
        ((1, 4, 5, 1, 0), {}, 10),
        ((8, 3, 1), {}, 8),  # the deposits of index 0 count
        ((11, 1), {}, 0),
        ((1, 4, 5), {"post_exec_tx": b"\x7d"}, 5),
    ],
)
def test_flashblocks_are_published_only_while_the_block_fits(harness, sizes, diff, expected):
    stream(harness, *sizes, **diff)
    assert published(harness) == expected


def test_bound_is_that_of_rollup_boost_if_the_op_node_is_ours(harness):
    harness.poll_op_node(active=True)
    stream(harness, 1, 19, 1)
    assert published(harness) == 20


@pytest.mark.usefixtures("harness")
def test_our_rollup_boost_has_no_bound():
    ours = Harness(is_upstream=False)
    stream(ours, 1, 19, 10)
    assert published(ours) == 30


@pytest.mark.parametrize("sizes", [(1, 8, 4, 4), (12, 4)])
def test_payload_with_the_waiting_flashblocks_is_sealed_whole_and_they_are_published_as_streamed(harness, sizes):
    envelope = stream(harness, *sizes)
    harness.submit(envelope)
    harness.validate()
    assert [type(harness.commit()) for _ in range(3)] == [Append, Append, Seal] and harness.error is None
    assert len(harness.state.sealed_block(2).entries) == len(sizes)


def test_block_that_is_too_large_is_sealed_with_what_fits_and_the_builder_is_not_blamed(harness):
    stream(harness, 1, 25)
    assert not harness.core.watchdog.is_stuck(harness.now + 2.0)
    submit_fallback_block(harness)
    build = harness.start_build()
    assert build.no_tx_pool and build.unpublished == TRANSACTIONS[1:10]
    harness.return_payload(with_transactions(harness.envelope(1), *TRANSACTIONS[:10]))
    harness.validate()
    harness.confirm_results(with_transactions(harness.envelope(1), TRANSACTIONS[0]))
    assert [type(harness.commit()) for _ in range(2)] == [Append, Seal] and harness.error == BLOCK_TOO_LARGE
    assert harness.health_after(206) == 200


def test_unpublished_transactions_that_are_refused_do_not_count_towards_a_withdrawal(harness):
    stream(harness, 1, 25)
    submit_fallback_block(harness)
    for _ in range(2):
        harness.dispatch(StartBuildResultEvent(harness.last_action(StartBuildAction), INVALID))
        assert not harness.last_action(StartBuildAction).unpublished


@pytest.mark.parametrize(("is_due", "was_unavailable"), [(True, False), (False, False), (True, True)])
def test_open_block_is_sealed_once_the_op_nodes_get_payload_has_failed(harness, is_due, was_unavailable):
    stream(harness, 1, 2)
    if was_unavailable:
        harness.health_after(503, engine_head_number=1)
    harness.poll_op_node(active=True, is_upstream=True, head_timestamp=harness.now - (2.0 if is_due else 1.0))
    harness.health_after(503, engine_head_number=1)
    assert (StartBuildAction in harness.action_types()) == (is_due and not was_unavailable)


def test_get_payload_that_fails_again_before_a_poll_has_seen_it_succeed_is_noticed(harness):
    harness.health_after(503, engine_head_number=1)
    stream(harness, 1)
    submit_fallback_block(harness)
    harness.validate(TIMEOUT)
    harness.poll_op_node(active=True, is_upstream=True, head_timestamp=harness.now - 2.0)
    harness.health_after(503, engine_head_number=1)
    assert harness.last_action(StartBuildAction).no_tx_pool


def new_leader_with_open_block():
    harness = Harness(is_upstream=True, leads=False)
    harness.chain.add_flashblocks(2)
    harness.elect()
    harness.commit_claim()
    return harness


def test_resumed_build_that_cannot_be_fetched_is_replaced_by_the_published_transactions():
    harness = new_leader_with_open_block()
    assert not harness.start_build().no_tx_pool
    fail_get_payload(harness, EngineFailure(FailureKind.UNKNOWN, "too large"), 0.0)
    assert harness.start_build().no_tx_pool and GetPayloadAction in harness.action_types()


@pytest.mark.usefixtures("harness")
def test_resumed_build_that_is_too_large_is_replaced():
    leader = new_leader_with_open_block()
    leader.start_build()
    leader.return_payload(with_transactions(leader.envelope(2), *TRANSACTIONS))
    leader.wait(STREAM_WAIT_S_MAX)
    assert leader.last_action(StartBuildAction).no_tx_pool


def test_build_gets_more_time_after_each_timeout_and_one_that_expires_meanwhile_withdraws_nothing(harness):
    stream(harness, 1, 2)
    delays_s = [(0, TIMEOUT), (1, TIMEOUT), (3, TIMEOUT), (7, TIMEOUT), (FETCH_DELAY_S_MAX, INVALID), (0, TIMEOUT)]
    for delay_s, failure in delays_s:
        submit_fallback_block(harness)
        harness.validate()
        harness.start_build()
        if delay_s:
            harness.wait(delay_s - 0.125)
            assert GetPayloadAction not in harness.action_types()
            harness.wait(0.125)
        fail_get_payload(harness, failure, 1.0)
        assert harness.error is not None and ProposeAction not in harness.action_types()
    assert "Request timeout (13); raise rollup-boost's --l2-timeout, or rewind" in problems(harness)


@pytest.mark.parametrize("is_upstream", [True, False])
def test_open_block_that_the_op_node_never_submits_is_a_problem_until_it_is_sealed(is_upstream):
    harness = Harness(is_upstream=is_upstream)
    harness.commit_stream(2)
    harness.wait(2.0 + OVERDUE_S - 0.1)
    assert not problems(harness)
    harness.wait(0.2)
    assert "open block 2 cannot be sealed: op-node has not submitted it" in problems(harness)
    assert "rewind the chain to block 1" in problems(harness) and not problems(harness, is_dev_chain=True)
    harness.submit(harness.envelope(2))
    if is_upstream:
        harness.validate()
    harness.commit()
    assert not problems(harness)


def test_open_block_of_a_halted_chain_is_no_problem():
    harness = Harness(is_upstream=False)
    harness.commit_stream(2)
    harness.dispatch(ConductorPausedEvent())
    harness.poll_op_node(active=False)
    harness.wait(60)
    assert not problems(harness)
