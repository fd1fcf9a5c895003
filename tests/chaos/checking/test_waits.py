"""A result says how long the load's transactions waited, whatever the stream did meanwhile."""

import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.history import (
    RecordingEnded,
    TransactionAcknowledged,
    TransactionPreconfirmed,
    TransactionSent,
)
from flashblocks.chaos.reports.summary import format_result
from tests.chaos.histories import failover


def paid(transaction, sent_at, answered_at, receipt_at=None):
    receipts = [] if receipt_at is None else [TransactionPreconfirmed(receipt_at, transaction, int(transaction[1]))]
    return [TransactionSent(sent_at, transaction), TransactionAcknowledged(answered_at, transaction), *receipts]


def test_a_slow_transaction_is_reported_beside_a_short_silence():
    fast = [*paid("t3.1", 104.1, 104.11, 104.21), *paid("t3.2", 104.3, 104.31, 104.42)]
    result = evaluate([*failover(), *fast, *paid("t4.1", 104.0, 106.1, 106.2)])
    assert result.longest_silence_ms < 500
    assert (result.wait_ms_p50, result.wait_ms_max, result.slowest_transaction.transaction) == (120, 2200, "t4.1")
    assert "\ntransactions waited for a preconfirmation: median 120 ms, longest 2200 ms\n" in format_result(result)


@pytest.mark.parametrize(
    ("answered_at", "receipt_at", "wait_ms"),
    [(104.1, None, 201), (105.0, None, 1000), (104.1, 107.0, 3000)],
    ids=["no receipt was polled", "the answer is late", "the receipt is late"],
)
def test_a_wait_ends_when_the_sender_knows(answered_at, receipt_at, wait_ms):
    assert evaluate([*failover(), *paid("t3.1", 104.0, answered_at, receipt_at)]).wait_ms_max == wait_ms


def test_a_transaction_that_is_still_waiting_counts():
    result = evaluate([*failover(), TransactionSent(104.8, "never")])
    assert result.wait_ms_max == pytest.approx(5000, abs=5)
    assert ", and still waiting\n" in format_result(result)


def test_transactions_outside_the_run_do_not_count():
    before_the_fault = paid("t2.1", 100.0, 100.1, 102.3)
    after_the_end = [RecordingEnded(106.0), TransactionSent(106.5, "never")]
    assert evaluate([*failover(), *before_the_fault, *after_the_end]).wait_ms_max is None
