"""A drill's text begins with what users felt, explains its other figures, and fits 80 columns."""

import msgspec
import pytest

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.drills.catalogue import CATALOGUE, DRILLS
from flashblocks.chaos.expectation import BOUND_SLOW
from flashblocks.chaos.history import (
    ConnectionChanged,
    DrillAborted,
    FailoverTraced,
    FaultInjected,
    FaultLifted,
    ObservationEnded,
    RewindAnnounced,
    SealAnnounced,
    TransactionSent,
)
from flashblocks.chaos.reports.html_report import render_report
from flashblocks.chaos.reports.summary import catalogue_table, format_result, format_run, results_table
from tests.chaos.histories import drill_started, failover, stream

KILLED = FailoverTraced(
    0.0, 1, "leader lost", "conductor", "connection closed", 1192.8, 1192.8, epoch=12, trace_id="ab" * 16
)


def test_a_result_has_the_pause_and_every_form_fits():
    longest_name = max((drill.name for drill in DRILLS), key=len)
    result = msgspec.structs.replace(evaluate([*failover(), KILLED]), drill=longest_name, within_bound=True)
    texts = [format_run(result.runs[0], 10, [KILLED], 200), format_result(result, BOUND_SLOW), results_table([result])]
    assert all("failover pause" in text and "1192.8" in text for text in texts[1:])
    assert [line for text in (*texts, catalogue_table(DRILLS)) for line in text.splitlines() if len(line) > 80] == []


def test_every_form_has_the_longest_silence_beside_a_short_pause():
    brief = msgspec.structs.replace(KILLED, took_ms=94.0)
    header = msgspec.structs.replace(drill_started(), interval_ms=250)
    result = evaluate([*failover(header, silence_s=0.5), brief])
    silence = "longest silence 600 ms (normally 250 ms)"
    assert silence in format_run(result.runs[0], 1, [brief], 250)
    assert format_result(result).index(silence) < format_result(result).index("failover pause 94.0 ms")
    assert "94.0     600 " in results_table([result]) and "normally 250 ms" in results_table([result])


def test_a_pause_that_exceeds_the_silence_is_explained():
    explanation = "the silence is shorter: a flashblock was still on its way"
    assert explanation in format_result(evaluate([*failover(), KILLED]))
    assert explanation not in format_result(evaluate([*failover(silence_s=2), KILLED]))


def test_a_silence_within_the_interval_is_no_delay():
    text = format_result(evaluate(failover(msgspec.structs.replace(drill_started(), interval_ms=500))))
    assert "longest silence 450 ms: no delay for subscribers (flashblocks are 500 ms apart)\n" in text


def test_the_verdict_is_followed_by_the_violations_the_stake_the_silence_and_the_waits():
    header = msgspec.structs.replace(drill_started(), gap_ms_max=250, cluster="test-7")
    history = [*failover(header), TransactionSent(103.2, "t2.6", 103.2), KILLED]
    assert format_result(evaluate(history)).split("\n\n")[0].splitlines() == [
        "FAIL: 1 fault, 50 flashblocks (seed 7), on cluster test-7",
        "  violation: outage: no flashblock for 351 ms, at most 250 allowed, in block 2",
        "at stake: 5 preconfirmed transactions were unsealed at the failover; all kept",
        "longest silence 450 ms (normally 200 ms) between two flashblocks",
        "transactions waited for a preconfirmation: median 251 ms, longest 251 ms",
        "time without service 0.00 s; failed requests: 0 of 1",
    ]
    assert "cluster: test-7" in results_table([evaluate(history)])


def test_many_violations_of_one_rule_hide_neither_another_rule_nor_the_stake():
    violations = [*(f"equivocation: {number}" for number in range(50)), "lost transaction: 1"]
    lines = format_result(msgspec.structs.replace(evaluate(failover()), violations=violations)).splitlines()
    assert lines[3:5] == ["  violation: lost transaction: 1", "  … and 48 more of these kinds; see the history"]


def test_a_fault_whose_observation_was_cut_short_is_counted():
    result = evaluate([each for each in failover() if not isinstance(each, ObservationEnded)])
    assert format_result(result).startswith("INCONCLUSIVE: 1 fault, ")


@pytest.mark.parametrize(("sealed_at", "block"), [(101.9, 2), (102.7, 1)], ids=["a late start", "a late seal"])
def test_a_silence_between_two_blocks_belongs_to_the_one_that_was_being_built(sealed_at, block):
    history = [
        drill_started(),
        *stream(100.0, range(1, 2), 1, "sequencer-0/conductor"),
        FaultInjected(101.85, 1, "hang", "builder", "sequencer-0", 1),
        SealAnnounced(sealed_at, "proxy-0 frames", 1, 1),
        *stream(102.8, range(2, 3), 1, "sequencer-0/conductor"),
        ObservationEnded(104.0, 1),
    ]
    assert evaluate(history).silent_block.number == block


def test_an_observer_that_never_connected_makes_the_run_inconclusive():
    result = evaluate([*failover(), ConnectionChanged(101.0, "sequencer-2/conductor", False)])
    assert (result.unobserved, result.verdict) == (["sequencer-2/conductor"], "inconclusive")
    assert "not checked: the checker never connected to sequencer-2/conductor; see " in format_result(result)


def test_without_a_configured_interval_the_median_is_normal():
    assert "longest silence 600 ms (normally 200 ms)" in format_result(evaluate(failover(silence_s=0.5)))


def test_a_silence_that_never_ended_counts_until_the_drill_gave_up():
    before = stream(100.0, range(1, 2), 1, "sequencer-0/conductor")
    fault = FaultInjected(101.9, 1, "kill", "conductor", "sequencer-0", 1)
    result = evaluate([drill_started(), *before, fault, DrillAborted(161.801, "no flashblock")])
    assert result.longest_silence_ms == 60_000


def test_the_blocks_that_are_built_again_after_a_rewind_are_no_silence():
    history = [
        drill_started(),
        *stream(100.0, range(1, 4), 1, "sequencer-0/conductor"),
        FaultInjected(105.9, 1, "rewind", "", "", 0),
        RewindAnnounced(106.0, "proxy-0 frames", 2, 1),
        *stream(106.2, range(2, 5), 2, "sequencer-0/conductor"),
        ObservationEnded(112.0, 1),
    ]
    result = evaluate(history)
    assert result.longest_silence_ms == result.runs[0].silence_ms == 400


def test_each_failover_has_its_command_and_with_jaeger_its_link():
    header = msgspec.structs.replace(drill_started(), jaeger="http://127.0.0.1:16686")
    text = format_result(evaluate([*failover(header), KILLED]))
    assert f"the failover: flashblocks trace {KILLED.trace_id}\n" in text
    assert f"http://127.0.0.1:16686/trace/{KILLED.trace_id}" in text
    of_an_earlier_release = msgspec.structs.replace(KILLED, trace_id="")
    assert "flashblocks trace" not in format_result(evaluate([*failover(), of_an_earlier_release]))


@pytest.mark.parametrize(
    ("held_ms", "is_early", "shown", "verdict"),
    [
        (2.0, True, "2 ms", "inconclusive"),
        (2.0, False, "2 ms", "inconclusive"),
        (100.0, True, "100 ms", "inconclusive"),
        (100.0, False, "100 ms", "pass"),
        (1500.0, True, "1.5 s", "pass"),
    ],
)
def test_a_fault_has_its_duration_and_a_doubt_if_that_is_too_short(held_ms, is_early, shown, verdict):
    lifted = FaultLifted(103.61, 1, held_ms, is_early)
    result = evaluate([lifted if isinstance(event, FaultLifted) else event for event in failover()])
    assert f"fault 1: kill sequencer-0/conductor for {shown}" in format_result(result)
    assert (result.verdict, format_result(result).count("`seconds`")) == (verdict, verdict != "pass")


def test_a_start_without_an_earlier_leader_has_no_pause():
    result = evaluate([*failover(), msgspec.structs.replace(KILLED, cause="start")])
    assert "failover pause" not in format_result(result)


def test_a_pass_explains_a_missed_bound_and_the_transactions_that_are_no_preconfirmations():
    result = msgspec.structs.replace(evaluate(failover()), within_bound=False, transactions=326, preconfirmations=276)
    text = format_result(result, BOUND_SLOW)
    assert text.startswith("PASS")
    assert "above an idle machine's bound of 1000 / 2000 ms (not part of the verdict)" in text
    assert "50 more transactions were deposits" in text


def test_a_drills_few_faults_have_a_maximum_and_no_p99():
    result = evaluate(failover())
    assert "next flashblock after the fault: 351 ms\n" in format_result(result)
    runs = [*result.runs, msgspec.structs.replace(result.runs[0], gap_ms=900.0)]
    two = msgspec.structs.replace(result, runs=runs)
    assert "next flashblock after the fault: p50 351 ms, max 900 ms\n" in format_result(two)
    assert "p99" not in render_report([("kill-conductor", failover(), two)], CATALOGUE)
