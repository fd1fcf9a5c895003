"""A drill's text begins with the failover pause, explains its other figures, and fits 80 columns."""

import msgspec

from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.drills.catalogue import DRILLS
from flashblocks.chaos.expectation import BOUND_SLOW
from flashblocks.chaos.history import FailoverTraced
from flashblocks.chaos.reports.summary import catalogue_table, format_result, format_run, results_table
from tests.chaos.histories import failover

KILLED = FailoverTraced(0.0, 1, "leader lost", "conductor", "connection closed", 1192.8, 1192.8)


def test_every_form_has_the_pause_and_fits():
    longest_name = max((drill.name for drill in DRILLS), key=len)
    result = msgspec.structs.replace(evaluate([*failover(), KILLED]), drill=longest_name, within_bound=True)
    texts = [format_run(result.runs[0], 10, [KILLED]), format_result(result, BOUND_SLOW), results_table([result])]
    assert all("failover pause" in text and "1192.8" in text for text in texts)
    assert [line for text in (*texts, catalogue_table(DRILLS)) for line in text.splitlines() if len(line) > 80] == []


def test_a_start_without_an_earlier_leader_has_no_pause():
    result = evaluate([*failover(), msgspec.structs.replace(KILLED, cause="start")])
    assert "failover pause" not in format_result(result)


def test_a_pass_explains_a_missed_bound_and_the_transactions_that_are_no_preconfirmations():
    result = msgspec.structs.replace(evaluate(failover()), within_bound=False, transactions=326, preconfirmations=276)
    text = format_result(result, BOUND_SLOW)
    assert text.startswith("PASS")
    assert "above an idle machine's bound of 1000 / 2000 ms (not part of the verdict)" in text
    assert "50 more transactions were deposits" in text
