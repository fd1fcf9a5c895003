"""`checked` reports what an independent subscriber sees, although the test's process stalls or has a false clock."""

import pytest

from tests.cli.example_projects import run_example

TESTS = """
import ctypes, time

import freezegun, psutil, pytest, time_machine

from flashblocks.chaos.api import ClusterError
from flashblocks.chaos.history import FlashblockSeen, TransactionSent


def keep_the_gil(seconds):
    began = time.time()
    ctypes.PyDLL(None).sleep(seconds)
    return began, time.time()


def test_observers_load_and_timed_faults_go_on(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.hang(["proxy-0", "proxy-1"], seconds=1)
        began, ended = keep_the_gil(6)
    during = {type(each) for each in report.history if began + 1.5 < getattr(each, "at", 0) < ended - 0.5}
    assert {FlashblockSeen, TransactionSent} <= during
    assert not report.violations and 900 < report.gap_ms_max < 5000, report
    assert 900 < report.result.faults[0].held_ms < 5000


@pytest.mark.parametrize("clock", [freezegun.freeze_time("2001-01-01"), time_machine.travel(2**33, tick=False)])
def test_failover_with_a_false_clock(flashblocks, clock):
    began = time.time()
    with clock, flashblocks.checked() as report:
        old = flashblocks.leader()
        assert flashblocks.kill_leader() == flashblocks.leader(other_than=old)
        flashblocks.wait_until_healthy()
    assert not report.violations and report.result.failovers, report
    assert all(began < each.at < time.time() for each in report.history if hasattr(each, "at"))


def test_no_pass_without_the_observers(flashblocks):
    with pytest.raises(ClusterError, match="was killed by signal 9"), flashblocks.checked(gap_ms_max=5000) as report:
        (observers,) = (each for each in psutil.Process().children() if "observer_process" in each.cmdline()[-1])
        observers.kill()
        time.sleep(5)
    assert report.result.verdict == "inconclusive", report
"""


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_checked_does_not_blame_the_chain_for_the_test(tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    assert "4 passed" in run_example(tmp_path / "test_app.py", tmp_path, XDG_CACHE_HOME=str(tmp_path / "cache"))
