"""The decision on a send: one case for each rule, and what must hold in every combination of the ingresses' states."""

from itertools import product

import pytest

from flashblocks.rpc_node.send_rules import (
    NOT_STORED_S_MAX,
    SILENT_INGRESS_S_MAX,
    STANDBY_AFTER_S,
    Attempt,
    Outcome,
    Send,
    SendStep,
    decide_send,
)

UNASKED, PENDING, ACCEPTED, KNOWN, REJECTED, NOT_STORED, FAILED = map(Attempt, Outcome)
JUST_SILENT = Attempt(Outcome.PENDING, 0.0)
SILENT = Attempt(Outcome.PENDING, STANDBY_AFTER_S)
SKIPPED = Attempt(Outcome.UNASKED, STANDBY_AFTER_S)

CASES = {
    "any acceptance counts": (Send([REJECTED, ACCEPTED]), SendStep.ACCEPT),
    "the usual ingress rejects alone": (Send([KNOWN, UNASKED], is_included=True), SendStep.REJECT),
    "known to a second ingress": (Send([SILENT, KNOWN]), SendStep.ACCEPT),
    "known to the standby": (Send([], Outcome.KNOWN), SendStep.ACCEPT),
    "included meanwhile": (Send([SILENT, REJECTED], is_included=True), SendStep.ACCEPT),
    "the next ingress follows a failure": (Send([FAILED, UNASKED]), SendStep.ASK_INGRESSES),
    "the next ingress follows a failing disk": (Send([NOT_STORED, UNASKED]), SendStep.ASK_INGRESSES),
    "a flashblock may replace the disk": (Send([NOT_STORED, FAILED]), SendStep.WAIT),
    "no flashblock in time": (Send([NOT_STORED], waited_s=NOT_STORED_S_MAX), SendStep.REPORT_NOT_STORED),
    "a slow ingress may accept": (Send([REJECTED, PENDING], waited_s=SILENT_INGRESS_S_MAX), SendStep.WAIT),
    "a silent ingress may accept": (Send([SILENT, REJECTED]), SendStep.WAIT),
    "but not for long": (Send([SILENT, REJECTED], waited_s=SILENT_INGRESS_S_MAX), SendStep.REJECT),
    "and not after the first has rejected": (Send([SILENT, REJECTED], preferred=1), SendStep.REJECT),
    "the standby rejects": (Send([SKIPPED], Outcome.REJECTED), SendStep.REJECT),
    "a brief silence": (Send([FAILED, JUST_SILENT]), SendStep.WAIT),
    "every ingress is lost": (Send([FAILED, SILENT, SKIPPED]), SendStep.ASK_STANDBY),
    "no ingress is configured": (Send([]), SendStep.ASK_STANDBY),
}


@pytest.mark.parametrize("case", CASES)
def test_rule(case: str) -> None:
    send, expected = CASES[case]
    assert decide_send(send) is expected


@pytest.mark.parametrize("count", [0, 1, 2, pytest.param(3, marks=pytest.mark.release)])
def test_every_combination(count: int) -> None:
    attempts = [Attempt(*each) for each in product(Outcome, (None, 0.0, STANDBY_AFTER_S))]
    standbys = [each for each in Outcome if each not in (Outcome.PENDING, Outcome.FAILED)]
    times_s = 0.0, NOT_STORED_S_MAX, SILENT_INGRESS_S_MAX
    for fields in product(product(attempts, repeat=count), standbys, range(count or 1), (False, True), times_s):
        send = Send(*fields)
        step = decide_send(send)
        outcomes = {send.standby, *(each.outcome for each in send.ingresses)}
        responsive = {each.outcome for each in send.ingresses if each.silent_s is None}
        if Outcome.ACCEPTED in outcomes:
            assert step is SendStep.ACCEPT, send
        elif step is SendStep.ACCEPT:
            assert send.is_included or Outcome.KNOWN in outcomes, send
        elif step is SendStep.REJECT:
            assert outcomes & {Outcome.REJECTED, Outcome.KNOWN}, send
            assert Outcome.PENDING not in responsive and Outcome.NOT_STORED not in outcomes, send
        elif step is SendStep.ASK_INGRESSES:
            assert Outcome.UNASKED in responsive and Outcome.REJECTED not in outcomes, send
        elif step is SendStep.ASK_STANDBY:
            assert send.standby is Outcome.UNASKED and responsive <= {Outcome.FAILED}, send
            assert not outcomes & {Outcome.REJECTED, Outcome.NOT_STORED}, send
        elif step is SendStep.REPORT_NOT_STORED:
            assert Outcome.NOT_STORED in outcomes and Outcome.PENDING not in responsive, send
        elif send.waited_s >= SILENT_INGRESS_S_MAX:  # only a slow ingress, or a silence that has just begun, remains
            assert Outcome.PENDING in responsive or any(each.silent_s == 0 for each in send.ingresses), send
