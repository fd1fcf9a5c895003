"""A user's tests that `test_lost_hosts` runs in this order on the head. The last host that they lose stays off."""

import time
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from flashblocks.actors.component import real_time
from flashblocks.actors.hosts.controller_client import fetch_first
from flashblocks.chaos.api import ClusterError

REQUEST = Path("power-off")
"""Asks the user's infrastructure to cut the power of the host that it names."""


def cut_power(host):
    REQUEST.with_suffix(".new").write_text(host.name)
    REQUEST.with_suffix(".new").rename(REQUEST)
    while REQUEST.exists():
        time.sleep(0.02)


def test_host_is_powered_off_and_restarts(flashblocks):
    old = flashblocks.leader()
    before = flashblocks.target.endpoints().pids()
    with flashblocks.checked() as report, flashblocks.power_off(old.host):
        assert flashblocks.leader(other_than=old).host != old.host
        with pytest.raises(ClusterError, match=rf"{old.name} \(host {old.host.name}\) is powered off"):
            flashblocks.kill(old)
    print(report)
    assert report.passed and report.result.fault_count == 1 and not report.result.down
    restarted = before.items() - flashblocks.target.endpoints().pids().items()
    assert len(restarted) == 5 * len(old.host.instances)


def test_leaders_host_is_lost_for_good(flashblocks):
    old = flashblocks.leader()
    with flashblocks.checked() as report:
        flashblocks.wait_for_stake()
        cut_power(old.host)
        with pytest.raises(ClusterError, match=rf"{old.name} \(host {old.host.name}\): the host is down"):
            flashblocks.kill(old)
    print(report)
    assert report.passed and report.result.honoured > 0
    assert (report.result.down, report.result.other_outages) == (list(old.host.instances), [old.host.name])
    assert old not in flashblocks.followers()


def test_survivors_are_checked_after_a_failed_assertion(flashblocks):
    with pytest.raises(AssertionError, match="my invariant"), flashblocks.checked() as report:
        print(flashblocks.kill_leader())
        raise AssertionError("my invariant")
    print(report)
    assert report.violations == ["given up: AssertionError('my invariant')"]
    assert report.result.down and report.result.honoured > 0


def test_controllers_host_is_lost_for_good(flashblocks):
    """Needs two edge hosts. Only the agents can report the restart of the killed conductor."""
    urls = flashblocks.target.endpoints().keeper
    (address,) = (urlsplit(url).hostname for url in urls if real_time.run(fetch_first([f"{url}/endpoints.json"], 60)))
    (host,) = (each for each in flashblocks.hosts() if each.name == address)
    with flashblocks.checked(tps=0) as report:  # the load's rpc-node may be on that host
        cut_power(host)
        flashblocks.kill_leader()
    print(report)
    assert report.passed and report.result.other_outages == [host.name]
