"""Tests of history evaluation: fault timings, and a verdict that requires all faults, load and expectations."""

from itertools import pairwise

import msgspec
import pytest

from flashblocks.chaos.checking.evaluation import (
    evaluate,
    fault_runs,
    guarantees_held,
    is_within_bound,
    longest_silence_ms,
    percentile,
)
from flashblocks.chaos.expectation import RecoveryBound, StreamExpectation
from flashblocks.chaos.history import (
    ActorRestored,
    ConnectionChanged,
    DrillAborted,
    DrillStarted,
    FaultInjected,
    FaultLifted,
    FlashblockSeen,
    ObservationEnded,
    ObservedBlock,
    ProcessReplaced,
    SendFailed,
    TransactionAcknowledged,
    TransactionSent,
    TransactionSuperseded,
    WindowClosed,
    WindowOpened,
)
from flashblocks.chaos.reports.summary import format_result
from tests.chaos.histories import chain, drill_started, failover, seen, stream
from tests.chaos.slow_floods import is_only_slowed_by_flood


def test_a_failover_is_measured_from_the_fault_to_the_successors_first_flashblock():
    (run,) = fault_runs(failover())
    assert (run.leader, run.new_leader, run.epoch) == ("sequencer-0", "sequencer-1", 2)
    assert (run.group, run.actor, run.fault, run.pid) == ("sequencer-0", "conductor", "kill", 4711)
    assert run.gap_ms == pytest.approx(351, abs=1.5)
    assert run.silence_ms == pytest.approx(450, abs=3)  # measured from the last flashblock before the fault
    assert run.restored_ms == pytest.approx(1900, abs=1)


def test_result_summarises_history():
    result = evaluate(failover())
    assert (result.verdict, result.drill, result.kills, result.seed) == ("pass", "kill-conductor", 1, 7)
    assert (result.sent, result.acknowledged, result.preconfirmed, result.included) == (1, 1, 1, 1)
    assert result.gap_ms_p50 == result.gap_ms_p99 == result.gap_ms_max == result.runs[0].gap_ms
    assert all(guarantees_held(result).values())


def test_in_flight_flashblock_from_dead_leader_does_not_end_gap():
    late = seen(103.15, 2, 6, "proxy-0 frames", 1)
    history = sorted_stream([*failover(), late])
    assert evaluate(history).runs[0].gap_ms == pytest.approx(351, abs=1.5)


def test_gap_ends_when_same_leader_resumes():
    """The builder hangs with 2/5 in flight; fallback building starts 0.6 s later; the next block has a new leader."""
    on_the_wire = [seen(100.0, 2, 4, "proxy-0 frames", 1), seen(100.2, 2, 5, "proxy-0 frames", 1)]
    fallback_built = [seen(100.8, 2, 6, "proxy-0 frames", 1), seen(101.0, 2, 7, "proxy-0 frames", 1)]
    successor = [seen(101.4, 3, 0, "proxy-0 frames", 2)]
    marks = [FaultInjected(100.1, 1, "hang", "builder", "sequencer-0", 1), ObservationEnded(101.5, 1)]
    (run,) = fault_runs([*on_the_wire, *fallback_built, *successor, *marks])
    assert run.gap_ms == pytest.approx(700, abs=0.2)
    assert run.silence_ms == pytest.approx(600, abs=0.2)


def test_delayed_fault_is_measured_from_last_flashblock():
    """With a full disk, the leader keeps streaming until it must store the block 1.5 s later."""
    continued = [seen(100.0 + 0.2 * index, 2, index, "proxy-0 frames", 1) for index in range(9)]
    successor = [seen(102.3, 3, 0, "proxy-0 frames", 2)]
    marks = [FaultInjected(100.1, 1, "full disk", "builder", "sequencer-0", 1), ObservationEnded(102.5, 1)]
    (run,) = fault_runs([*continued, *successor, *marks])
    assert run.gap_ms == run.silence_ms == pytest.approx(700, abs=0.2)


def sorted_stream(history):
    head = [event for event in history if isinstance(event, DrillStarted)]
    timed = [event for event in history if not isinstance(event, DrillStarted) and hasattr(event, "at")]
    rest = [event for event in history if not hasattr(event, "at")]
    return [*head, *sorted(timed, key=lambda event: event.at), *rest]


@pytest.mark.parametrize(
    ("bound", "fine"),
    [(RecoveryBound(400, 400), True), (RecoveryBound(300, 800), False), (RecoveryBound(900, 300), False)],
)
def test_bound_does_not_affect_verdict(bound, fine):
    result = evaluate(failover(drill_started(bound=bound)))
    assert (result.verdict, result.within_bound) == ("pass", fine)


def test_missing_bound_gives_none():
    assert is_within_bound(None, [1.0]) is None


def test_drill_with_missing_fault_is_inconclusive():
    result = evaluate(failover(drill_started(count=2)))
    assert result.verdict == "inconclusive"
    assert "unfinished" in result.doubts[0]


def test_drill_without_sealed_chain_is_inconclusive():
    result = evaluate([event for event in failover() if not isinstance(event, ObservedBlock)])
    assert result.verdict == "inconclusive"
    assert "chain was not read" in result.doubts[-1]


def test_a_fault_without_an_observed_end_does_not_count():
    history = [event for event in failover() if not isinstance(event, ObservationEnded)]
    assert evaluate(history).kills == 0


def test_aborted_drill_fails_with_reason():
    result = evaluate([*failover(), DrillAborted(110.0, "no leader")])
    assert (result.verdict, result.violations) == ("fail", ["given up: no leader"])


@pytest.mark.parametrize(
    ("header", "verdict"),
    [({"tps": 0}, "pass"), ({"tps": 20}, "inconclusive"), ({"tps": 0, "needs_transactions": True}, "inconclusive")],
)
def test_drill_on_an_idle_chain_passes_unless_it_needs_transactions(header, verdict):
    idle = [
        msgspec.structs.replace(event, transactions=()) if hasattr(event, "transactions") else event
        for event in failover()[1:]
        if not hasattr(event, "transaction")
    ]
    result = evaluate([msgspec.structs.replace(drill_started(), **header), *idle])
    assert result.verdict == verdict
    assert "no preconfirmation was checked" in format_result(result)


def test_drill_without_its_load_is_inconclusive():
    idle = [event for event in failover() if not isinstance(event, TransactionAcknowledged)]
    assert evaluate(idle).verdict == "inconclusive"
    assert evaluate([drill_started(tps=0), *idle[1:]]).verdict == "pass"


def test_accepted_transaction_in_no_block_fails():
    late = TransactionAcknowledged(109.0, "late")
    early = TransactionAcknowledged(99.5, "early")
    assert evaluate([*failover(), late]).verdict == "pass"
    result = evaluate([*failover(), early, late])
    assert result.violations == ["forgotten: 1 accepted transactions are in no block, the first is early"]
    headless = [event for event in [*failover(), early] if not isinstance(event, ObservedBlock)]
    assert not any("forgotten" in text for text in evaluate(headless).violations)


def test_transaction_whose_nonce_a_deposit_has_used_is_not_forgotten_unserved_or_slow():
    history = failover(drill_started(expect=StreamExpectation.SERVES))
    sends = [TransactionSent(99.1, "beaten"), TransactionAcknowledged(99.2, "beaten")]
    assert [text.partition(":")[0] for text in evaluate([*history, *sends]).violations] == ["not served", "forgotten"]
    result = evaluate([*history, *sends, TransactionSuperseded(103.0, "beaten")])
    assert (result.verdict, result.wait_ms_max) == ("pass", evaluate(history).wait_ms_max)


def test_violated_guarantee_fails_and_is_named():
    result = evaluate([*failover(), seen(109.0, 2, 1, "proxy-0 text", 0)])
    assert (result.verdict, result.duplicates, result.broken_promises) == ("fail", 1, [5])


def test_long_silence_fails_drill_that_expects_no_effect():
    quiet = evaluate(failover(drill_started(expect=StreamExpectation.UNAFFECTED)))
    assert quiet.verdict == "pass"
    loud = evaluate(failover(drill_started(expect=StreamExpectation.UNAFFECTED), silence_s=2.5))
    assert loud.violations == [f"noticed: fault 1: no flashblock for {loud.runs[0].silence_ms:.0f} ms"]


def test_serving_drill_requires_preconfirmations_and_cadence():
    serves = drill_started(expect=StreamExpectation.SERVES)
    assert evaluate(failover(serves)).verdict == "pass"
    unserved = evaluate([*failover(serves), TransactionSent(99.1, "unheard")])
    assert unserved.violations == ["not served: 1 of 1 transactions were not preconfirmed"]
    halting = evaluate(failover(serves, silence_s=1.5))
    assert [text[:33] for text in halting.violations] == ["not served: p99 between two flash"]


def test_only_a_brief_pause_without_other_harm_is_put_down_to_a_slow_machine():
    def is_excused(silence_s, *events):
        history = failover(drill_started(expect=StreamExpectation.SERVES), silence_s=silence_s)
        return is_only_slowed_by_flood(msgspec.to_builtins(evaluate([*history, *events])))

    assert is_excused(1.5)
    assert not is_excused(1.5, TransactionSent(99.1, "unheard"))
    assert not is_excused(4.5)
    assert is_excused(1.5, TransactionSent(102.0, "t4.1"))
    assert not is_excused(1.5, TransactionSent(101.0, "t5.1"))
    assert not is_excused(1.5, SendFailed(104.0, "t4.1", "busy"))


def halted_history(*, lifted, leak=False):
    """Return a history in which the quorum is lost at 102 s and the stream resumes 0.3 s after `lifted`."""
    before = stream(100.0, range(1, 2), 1, "sequencer-0/conductor")
    after = stream(lifted + 0.3, range(2, 4), 2, "sequencer-1/conductor")
    leaked = [seen(lifted - 1.0, 2, 0, "proxy-0 frames", 1)] if leak else []
    after = [event for event in after if not (leak and (event.number, event.index) == (2, 0))]
    marks = [
        FaultInjected(102.0, 1, "down", "conductor", "sequencer-0", 1),
        FaultLifted(lifted, 1),
        ObservationEnded(lifted + 1, 1),
    ]
    timed = sorted(
        [*before, *after, *leaked, *marks, TransactionAcknowledged(100.5, "t1.1")], key=lambda event: event.at
    )
    return [drill_started(expect=StreamExpectation.HALTS), *timed, *chain(range(1, 4))]


def test_halt_gap_is_measured_from_quorum_return():
    result = evaluate(halted_history(lifted=110.0))
    assert result.verdict == "pass", result.violations
    assert result.runs[0].gap_ms == pytest.approx(302, abs=1)
    assert result.runs[0].silence_ms > 8000


def test_a_stream_that_goes_on_without_a_majority_fails_the_drill():
    result = evaluate(halted_history(lifted=110.0, leak=True))
    assert any("did not halt" in text and "2/0" in text for text in result.violations)


def test_silence_extends_beyond_window_edges():
    fresh = [event for event in stream(0.0, range(1, 2), 1, "d") if event.source == "proxy-0 text"]
    longest = max(later.at - earlier.at for earlier, later in pairwise(fresh))
    assert longest_silence_ms(fresh, 0.5, 1.0) == pytest.approx(longest * 1000, abs=0.2)
    assert longest_silence_ms(fresh, 1.0, 9.0) == pytest.approx((9.0 - fresh[-1].at) * 1000, abs=0.2)
    assert longest_silence_ms([], 1.0, 3.0) == 2000.0


def test_history_without_header_is_checked_against_guarantees_only():
    history = [event for event in failover() if not isinstance(event, DrillStarted)]
    assert (evaluate(history).verdict, evaluate(history).drill) == ("pass", "")
    assert evaluate([event for event in history if not isinstance(event, FlashblockSeen)]).verdict == "inconclusive"


def test_result_round_trips_through_json():
    result = evaluate(failover())
    assert msgspec.json.decode(msgspec.json.encode(result), type=type(result)) == result


def test_connection_events_do_not_affect_timings():
    history = [event for event in failover() if not isinstance(event, ConnectionChanged)]
    assert evaluate(history).runs == evaluate(failover()).runs


def test_percentiles_are_nearest_rank():
    values = [float(value) for value in range(1, 101)]
    assert [percentile(values, p) for p in (50, 90, 99, 100)] == [50.0, 90.0, 99.0, 100.0]
    assert percentile([3.0], 99) == 3.0
    assert percentile([], 50) == 0.0


def window(end, *, silent=(0.0, 0.0), expect=StreamExpectation.CONTINUES):
    """Return the history of a `checked` block that opens at 101 s and records no fault."""
    flashblocks = stream(100.0, range(1, 6), 1, "sequencer-0/conductor", silent=silent)
    marks = [drill_started(count=0, expect=expect), TransactionAcknowledged(100.0, "t1.1"), WindowOpened(101.0), end]
    return [*marks, *flashblocks, *chain(range(1, 6))]


def test_pause_without_a_recorded_fault_is_measured():
    result = evaluate(window(WindowClosed(108.0), silent=(103.1, 106.0)))
    assert (result.verdict, result.kills, result.gap_ms_max) == ("pass", 0, pytest.approx(3000, abs=1))


def test_pause_that_never_ends_counts_until_the_abort():
    result = evaluate(window(DrillAborted(200.0, "not healthy")))
    assert (result.verdict, result.gap_ms_max) == ("fail", pytest.approx(90_200, abs=5))


def test_blocks_rebuilt_after_a_rewind_are_not_a_pause():
    rebuilt = stream(110.0, range(2, 4), 2, "sequencer-0/conductor")
    assert evaluate([*window(WindowClosed(113.0)), *rebuilt]).gap_ms_max == pytest.approx(200, abs=1)


@pytest.mark.parametrize(
    ("expect", "silent", "verdict"),
    [
        (StreamExpectation.UNAFFECTED, (0.0, 0.0), "pass"),
        (StreamExpectation.UNAFFECTED, (103.1, 106.0), "fail"),
        (StreamExpectation.HALTS, (0.0, 0.0), "fail"),
        (StreamExpectation.HALTS, (103.1, 106.0), "pass"),
    ],
)
def test_expectation_applies_without_a_recorded_fault(expect, silent, verdict):
    assert evaluate(window(WindowClosed(108.0), silent=silent, expect=expect)).verdict == verdict


def test_load_that_never_reaches_the_stream_is_inconclusive():
    history = [event for event in failover() if not isinstance(event, TransactionAcknowledged)]
    result = evaluate([*history, TransactionAcknowledged(109.0, "stuck")])
    assert result.doubts == ["no accepted transaction was in a flashblock, so nothing was tested"]


def test_transaction_accepted_after_the_last_block_that_was_read_is_not_forgotten():
    later = [TransactionAcknowledged(110.5, "t6.3"), *stream(110.0, range(6, 16), 2, "sequencer-1/conductor")]
    assert evaluate([*failover(), *later]).violations == []


@pytest.mark.parametrize(("kind", "pid_afterwards", "others"), [("kill", 8, []), ("hang", 7, ["sequencer-0/builder"])])
def test_restart_is_not_counted_again_if_an_injected_fault_ended_the_process(kind, pid_afterwards, others):
    history = [
        FaultInjected(1.0, 1, kind, "builder", "sequencer-0", 7),
        ActorRestored(2.0, 1, pid_afterwards),
        ProcessReplaced(3.0, "sequencer-0/builder", 7),
    ]
    assert evaluate(history).other_restarts == others
