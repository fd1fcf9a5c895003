"""`power_off` on one machine, where each group stands for a host."""

import pytest

from flashblocks.chaos.api import connect
from tests.support.process_leaks import no_leaked_processes
from tests.system.command_line import NAME, running_cluster

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", autouse=True)
def no_process_is_left_behind():
    """Check only at the end, because the faults replace processes of the shared cluster."""
    with no_leaked_processes():
        yield


@pytest.fixture(scope="module")
def three_groups():
    with running_cluster("--groups", 3, "--no-page", name=f"{NAME}-p") as started:
        yield started


@pytest.fixture
def chain(three_groups):
    with connect(three_groups.name) as chain:
        chain.wait_until_healthy()
        yield chain


def test_leader_that_is_powered_off_for_a_time_restarts(chain):
    old = chain.leader()
    before = chain.target.endpoints().pids()
    with chain.checked() as report:
        chain.power_off(old.host, seconds=3)
    assert report.passed and (report.result.fault_count, report.result.down) == (1, []), report
    restarted = {name for name, pid in chain.target.endpoints().pids().items() if pid != before[name]}
    assert restarted == {name for name in before if name.startswith(old.name)}


def test_verdict_is_given_while_the_old_leader_stays_down(chain):
    old = chain.leader()
    with chain.checked(may_be_down=old.host) as report:
        chain.power_off(old.host)
        chain.leader(other_than=old)
    assert report.passed and report.result.down == [old.name] and report.result.honoured, report


def test_checked_begins_with_a_group_and_a_proxy_down_and_checks_after_a_failed_assertion(chain):
    down = [chain.followers()[0].name, "proxy-0"]
    with chain.power_off(down):
        with chain.checked() as report:
            chain.kill_leader()
        with pytest.raises(AssertionError, match="my invariant"), chain.checked() as failed:
            raise AssertionError("my invariant")
    assert report.passed and report.result.down == down, report
    assert failed.result.honoured == failed.result.preconfirmations > 0 and len(failed.violations) == 1, failed
