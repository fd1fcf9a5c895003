"""A result has the service levels that the load's users had, and a test's limits on them decide its verdict."""

import json

import msgspec
import pytest

from flashblocks.chaos import history as histories
from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.expectation import ServiceLimits
from flashblocks.chaos.history import (
    DrillAborted,
    RecordingEnded,
    SendDelayed,
    SendFailed,
    TransactionAcknowledged,
    TransactionIncluded,
    TransactionPreconfirmed,
    TransactionSent,
    TransactionSuperseded,
    WindowClosed,
    WindowOpened,
)
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.result_store import pretty_json
from flashblocks.chaos.reports.summary import format_result
from tests.chaos.histories import INDICES, STEP_S, chain, drill_started, stream

BLOCKS = range(1, 36)
START = 100.0
ALL_LIMITS = {"wait_ms_p99_max": 500, "wait_ms_max": 500, "failed_share_max": 0, "unavailable_s_max": 0}


def name(step):
    """Return the transaction of the flashblock that is streamed `step` intervals after the start."""
    return f"t{1 + step // INDICES}.{step % INDICES}"


def served(step, receipt_at=None, sent_at=None):
    """Return the events of a request that is due 100 ms before its flashblock, and normally waits for 110 ms."""
    due_at = round(START + step * STEP_S - 0.1, 3)
    sent_at = sent_at or due_at
    return [
        TransactionSent(sent_at, name(step), due_at),
        TransactionAcknowledged(sent_at + 0.01, name(step)),
        TransactionPreconfirmed(receipt_at or due_at + 0.11, name(step), 1 + step // INDICES),
    ]


def run(*events, count=300, replaced=None, silent=(0.0, 0.0), **limits):
    """Return the history of a `checked` block with `count` requests. `replaced` has the events of some of them."""
    until = START + (count + 10) * STEP_S - 0.15
    load = {step: served(step) for step in range(10, count + 10)} | (replaced or {})
    timed = [
        *stream(START, BLOCKS, 1, "sequencer-0/conductor", silent=silent),
        *(event for each in load.values() for event in each),
        WindowOpened(101.0),
        RecordingEnded(until),
        WindowClosed(until + 1),
        *events,
    ]
    header = msgspec.structs.replace(drill_started(count=0), limits=ServiceLimits(**limits), interval_ms=200)
    return [header, *sorted(timed, key=lambda each: each.at), *chain(BLOCKS)]


def outage(steps, until):
    return {step: served(step, receipt_at=until) for step in steps}


def figures(result):
    return result.wait_ms_p99, result.wait_ms_max, result.failed_share, result.unavailable_s


def test_run_without_a_fault_meets_the_tightest_limits():
    result = evaluate(run(wait_ms_p99_max=110, wait_ms_max=110, failed_share_max=0, unavailable_s_max=0))
    assert (result.verdict, result.requests, figures(result)) == ("pass", 300, (110, 110, 0, 0))


@pytest.mark.parametrize(
    ("limit", "met", "exceeded", "text"),
    [
        ("wait_ms_p99_max", 1500, 1499, "4 of 300 transactions waited more than 1499 ms"),
        ("wait_ms_max", 2100, 2099, "1 of 300 transactions waited more than 2099 ms"),
        ("failed_share_max", 0.004, 0.003, "a share of 0.00333 of the requests failed, at most 0.003 allowed"),
        ("unavailable_s_max", 2.1, 2, "no service for 2.1 s, at most 2 allowed"),
    ],
)
def test_each_limit_fails_a_run_that_exceeds_it(limit, met, exceeded, text):
    def result(value):
        refused = SendFailed(109.95, name(50), "connection refused")
        return evaluate(run(refused, replaced=outage(range(50, 60), 112.0), **{limit: value}))

    assert result(met).verdict == "pass"
    assert (result(exceeded).verdict, result(exceeded).violations) == ("fail", [f"{limit}: {text}"])


def test_every_form_of_the_report_has_the_figures_without_any_limit():
    history = run(SendFailed(109.95, name(50), "connection refused"), replaced=outage(range(50, 60), 112.0))
    result = evaluate(history)
    for text in (format_result(result), render_report([("checked", history, result)], {}, None)):
        assert "transactions waited for a preconfirmation: median 110 ms, p99 1500 ms, longest 2100 ms" in text
        assert "time without service 2.10 s; failed requests: 1 of 300 (0.333 %)" in text
    fields = json.loads(pretty_json(result))
    assert (fields["wait_ms_p99"], fields["failed_share"], fields["unavailable_s"]) == (1500, 1 / 300, 2.1)


def test_time_without_service_is_the_sum_of_the_outages():
    replaced = outage(range(50, 60), 112.0) | outage(range(100, 105), 121.0)
    assert evaluate(run(replaced=replaced)).unavailable_s == 3.2


def test_slow_service_and_one_missed_flashblock_are_no_outage():
    slow = {step: served(step, receipt_at=START + (step + 1) * STEP_S) for step in range(50, 100)}
    result = evaluate(run(replaced=slow | {200: served(200, receipt_at=145.0)}))
    assert (result.wait_ms_max, result.unavailable_s) == (5100, 0)


def test_request_fails_once_however_often_it_is_retried_and_waits_from_the_first_attempt():
    attempts = [SendFailed(109.9 + tenths / 10, name(50), "connection refused") for tenths in range(1, 9)]
    result = evaluate(run(*attempts, replaced={50: served(50, receipt_at=111.0)}))
    assert (result.failed_requests, result.requests, result.wait_ms_max) == (1, 300, 1100)


def test_each_rejected_request_counts_although_the_load_reuses_the_transaction():
    rejected = {
        step: [TransactionSent(at := 99.9 + step * STEP_S, name(60), at), SendFailed(at + 0.01, name(60), "busy")]
        for step in range(50, 60)
    }
    result = evaluate(run(replaced=rejected))
    assert (result.requests, result.failed_requests, result.wait_ms_p99, result.unavailable_s) == (300, 10, 1510, 2.11)


def test_transaction_that_is_never_preconfirmed_has_failed_and_meets_no_limit_on_its_wait():
    never = TransactionSent(160.0, "never", 160.0)
    result = evaluate(run(never))
    assert (result.failed_requests, result.wait_ms_max, result.unavailable_s) == (1, 9802, 0)
    assert evaluate(run(never, wait_ms_max=9000)).verdict == "fail"
    result = evaluate(run(never, wait_ms_max=60_000))
    assert result.doubts == ["wait_ms_max: 1 transactions were still waiting when the recording ended"]
    assert evaluate(run(never, wait_ms_p99_max=500)).verdict == "pass"


def test_transaction_that_the_test_discarded_is_no_request():
    events = TransactionSent(110.0, "x", 110.0), SendFailed(110.1, "x", "no funds"), TransactionSuperseded(115.0, "x")
    assert evaluate(run(*events, **ALL_LIMITS)).verdict == "pass"


def test_wait_of_a_blocked_sender_begins_when_the_request_was_due():
    blocked = {step: [SendDelayed(served(step)[0].at), *served(step, 112.0, 111.95)] for step in range(50, 60)}
    assert figures(evaluate(run(replaced=blocked))) == (1500, 2100, 0, 2.1)


def test_request_that_could_never_be_sent_has_failed():
    result = evaluate(run(replaced={step: [SendDelayed(served(step)[0].at)] for step in range(50, 60)}))
    assert (result.requests, result.failed_requests, result.unavailable_s) == (300, 10, 2.11)


def test_receipts_that_the_load_did_not_poll_are_as_late_as_the_node_was():
    """The stream goes on, but the rpc-node lags, and the load has only a few polls at a time."""
    unpolled = {step: served(step)[:2] for step in range(51, 60)}
    result = evaluate(run(replaced=outage([50], 112.0) | unpolled))
    assert (result.wait_ms_p99, result.unavailable_s) == (1510, 2.1)
    sealed = TransactionIncluded(111.0, name(51), 6)
    assert evaluate(run(sealed, replaced=outage([50], 112.0) | unpolled)).wait_ms_p99 == 1310


def test_stream_that_never_resumes_is_without_service_until_the_run_is_given_up():
    before = [event for event in run(**ALL_LIMITS) if getattr(event, "at", 999) < 109.85]
    sends = [served(step)[0] for step in range(50, 200)]
    result = evaluate([*before, *sends, DrillAborted(150.0, "no flashblock")])
    assert (result.wait_ms_max, result.failed_requests, result.unavailable_s) == (40_100, 150, 40.1)
    assert {text.partition(":")[0] for text in result.violations} >= ALL_LIMITS.keys()


def test_few_transactions_have_no_p99_and_cannot_pass_its_limit():
    result = evaluate(run(count=299, wait_ms_p99_max=500))
    assert (result.verdict, result.wait_ms_p99) == ("inconclusive", None)
    assert result.doubts == ["wait_ms_p99_max: 299 transactions are fewer than 300; raise tps, or run for longer"]
    assert "median 110 ms, longest 110 ms" in format_result(result)


@pytest.mark.parametrize(("slow", "verdict"), [(3, "inconclusive"), (4, "fail")])
def test_few_transactions_fail_a_p99_that_more_of_them_could_not_meet(slow, verdict):
    history = run(count=50, replaced=outage(range(20, 20 + slow), 107.0), wait_ms_p99_max=500)
    assert evaluate(history).verdict == verdict


def test_run_without_requests_has_no_figures_and_meets_no_limit():
    result = evaluate(run(count=0, **ALL_LIMITS))
    assert figures(result) == (None, None, None, None) and "without service" not in format_result(result)
    assert not result.violations and {text.partition(":")[0] for text in result.doubts} >= ALL_LIMITS.keys()


def test_saved_history_keeps_the_limits(tmp_path):
    history = run(replaced=outage([50], 112.0), wait_ms_max=500)
    histories.write(tmp_path / "history", history)
    assert evaluate(list(histories.read(tmp_path / "history"))).violations == evaluate(history).violations != []


def test_history_of_an_earlier_release_does_not_claim_that_no_request_failed():
    events = msgspec.to_builtins(run(replaced=outage(range(50, 60), 112.0)))
    lines = (json.dumps({key: each[key] for key in each.keys() - {"limits", "due_at"}}) for each in events)
    result = evaluate(list(histories.decode("\n".join(lines))))
    assert (result.verdict, figures(result)) == ("pass", (1500, 2100, None, 2.1))
    assert "failed requests: not recorded" in format_result(result)
