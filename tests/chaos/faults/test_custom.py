"""A fault of the user's own infrastructure is counted, traced and undone."""

import asyncio
import os
import signal
import threading

import pytest

from flashblocks.chaos.checking import fault_durations
from flashblocks.tracing.fault_spans import FAILED, OK
from tests.chaos.scripted_cluster import TICK_S, scripted_chain


@pytest.fixture
def chain(target, monkeypatch):
    with scripted_chain(target.endpoints_path, monkeypatch) as chain:
        yield chain


class Cable:
    def __init__(self, chain):
        self.calls = []
        self._chain = chain

    def pull(self, **options):
        return self._chain.fault("pull the cable", **{"inject": self.cut, "lift": self.heal} | options)

    def cut(self):
        self.calls.append("cut")

    def heal(self):
        self._chain.leader()  # which needs the chain's event loop
        self.calls.append("heal")


@pytest.fixture
def cable(chain):
    return Cable(chain)


def test_fault_is_counted_traced_and_lifted_at_the_end_of_checked(chain, cable, monkeypatch):
    monkeypatch.setattr(fault_durations, "EFFECTIVE_MS_MIN", 0)
    with chain.checked() as report:
        cable.pull(target=chain.followers()[0].host)
        assert cable.calls == ["cut"]
    assert cable.calls == ["cut", "heal"]
    assert repr(report).startswith("PASS: 1 fault,") and "fault 1: pull the cable sequencer-1 for " in repr(report)
    (span,) = chain.target.fault_reporter
    assert (span.kind, span.target, span.outcome) == ("pull the cable", "sequencer-1", OK)


def test_fault_is_lifted_once_after_its_seconds(chain, cable):
    fault = cable.pull(seconds=TICK_S)
    fault.wait()
    fault.lift()
    chain.close()
    assert cable.calls == ["cut", "heal"]


@pytest.mark.parametrize("error", [AssertionError, KeyboardInterrupt])
def test_exception_lifts_the_fault(chain, cable, error):
    with pytest.raises(error), chain.checked():
        cable.pull(seconds=600)
        raise error
    assert cable.calls == ["cut", "heal"]


def test_failed_injection_is_lifted_and_raises_the_users_error(chain, cable):
    with pytest.raises(ZeroDivisionError):
        cable.pull(inject=lambda: 1 / 0)
    assert cable.calls == ["heal"] and [span.outcome for span in chain.target.fault_reporter] == [FAILED]


def test_ctrl_c_during_the_injection_lifts_it_once_it_has_ended(cable):
    is_interrupted = threading.Event()

    def interrupt(*_):
        is_interrupted.set()
        raise KeyboardInterrupt

    def cut():
        os.kill(os.getpid(), signal.SIGINT)
        is_interrupted.wait()
        cable.cut()

    before = signal.signal(signal.SIGINT, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            cable.pull(inject=cut)
    finally:
        signal.signal(signal.SIGINT, before)
    assert cable.calls == ["cut", "heal"]


def test_lift_that_fails_is_an_error_and_does_not_keep_another_fault(chain, cable):
    cable.pull()
    cable.pull(lift=lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        chain.close()
    assert cable.calls == ["cut", "cut", "heal"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"lift": None, "seconds": 1}, "needs a `lift`"),
        ({"inject": None}, "ordinary functions"),
        ({"lift": asyncio.sleep}, "ordinary functions"),
        ({"target": "sequencer-9"}, "choose from sequencer-0"),
        ({"seconds": -1}, "greater than 0"),
    ],
)
def test_bad_argument_calls_nothing(cable, options, message):
    with pytest.raises(ValueError, match=message):
        cable.pull(**options)
    assert cable.calls == []
