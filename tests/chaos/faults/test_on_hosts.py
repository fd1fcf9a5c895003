"""Who may have a host apply a fault, and what ends it there. The fault is a hang of a real process on each host."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys

import pytest

from flashblocks.actors.cluster import fault_holder
from flashblocks.actors.cluster.plan import JWT_FILE
from flashblocks.actors.component.fault_points import DURING_SEAL, HOST_DIRECTORY, marker_file
from flashblocks.actors.component.processes import is_stalled
from flashblocks.actors.links.tokens import Tokens
from flashblocks.chaos.faults import on_hosts
from flashblocks.chaos.faults.fault_points import crash_at
from flashblocks.chaos.faults.on_hosts import DelegatedFault, HostFault
from flashblocks.chaos.target import DrillError
from tests.chaos.faults.agents import HEAD, Agents, find_holders
from tests.support.waiting import until

HOSTS = ("first", "second")


class Site:
    def __init__(self, directory, stack):
        self._stack = stack
        self.pids = {}
        for host in HOSTS:
            process = stack.enter_context(subprocess.Popen([sys.executable, "-Sc", "import time; time.sleep(600)"]))
            stack.callback(process.kill)
            self.pids[host] = process.pid
        groups = [
            {"name": host, "actors": {"conductor": {"pid": pid, "host": host}}} for host, pid in self.pids.items()
        ]
        self.agents = stack.enter_context(Agents(directory, HOSTS, groups=groups))

    def hang(self, seconds=None):
        arguments = {host: {"actor_names": [f"{host}/conductor"]} for host in HOSTS}
        fault = HostFault(self.agents.target, "hang", arguments, seconds)
        fault.kind = "hang"
        self._stack.callback(fault.abandon)
        return fault

    def stopped(self):
        return {host for host, pid in self.pids.items() if is_stalled(pid)}

    def holders(self, *hosts):
        return find_holders(*(self.agents.directories[host] / "endpoints.json" for host in hosts))


@pytest.fixture
async def site(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        yield site
    await until(lambda: not site.holders(*HOSTS))


@pytest.mark.release
async def test_fault_acts_only_between_inject_and_lift(site):
    fault = site.hang()
    await fault.prepare()
    assert site.stopped() == set()
    await fault.inject()
    await until(lambda: site.stopped() == set(HOSTS))
    await fault.lift()
    assert site.stopped() == set()


@pytest.mark.extended
async def test_crash_is_armed_only_after_its_holder_has_started(site):
    target = site.agents.target
    directory = site.agents.directories["first"] / HOST_DIRECTORY
    directory.mkdir()
    marker = marker_file(directory, site.pids["first"], DURING_SEAL)
    crash = crash_at(target, target.groups()[0], DURING_SEAL)
    fault = DelegatedFault(target, crash, "drill", drill="dies-during-seal", leader="first", seed=1)
    try:
        await fault.start_holders()
        assert not marker.exists()
        preparing = asyncio.create_task(fault.prepare())
        await until(marker.exists)
        assert not preparing.done()
        os.kill(site.pids["first"], signal.SIGKILL)
        await preparing
        marker.unlink()
        await fault.inject()
        assert not marker.exists()
    finally:
        fault.abandon()


@pytest.mark.extended
async def test_one_host_without_permission_keeps_all_unchanged(site):
    site.agents.write_spec("second", allow_faults=False)
    with pytest.raises(DrillError, match=r"second: .* up --allow-faults"):
        await site.hang().inject()
    assert site.stopped() == set()


@pytest.mark.extended
async def test_hosts_refuse_a_one_time_token_which_may_come_from_a_capture(site, monkeypatch):
    monkeypatch.setattr(on_hosts, "bearer_header", lambda secret, now: Tokens(secret).headers())
    with pytest.raises(DrillError, match=r"needs the cluster's current jwt\.hex"):
        await site.hang().inject()
    assert site.holders(*HOSTS) == []


@pytest.mark.parametrize("secret", ["ab" * 32, ""], ids=["another", "none"])
@pytest.mark.extended
async def test_hosts_refuse_an_injector_without_the_secret(site, secret):
    (site.agents.directories[HEAD] / JWT_FILE).write_text(secret)
    with pytest.raises(DrillError, match=r"needs the cluster's current jwt\.hex"):
        await site.hang().inject()
    assert site.holders(*HOSTS) == []


@pytest.mark.extended
async def test_hosts_end_a_timed_fault_themselves(site):
    fault = site.hang(seconds=0.1)
    await fault.inject()
    await until(lambda: not site.holders(*HOSTS))
    assert site.stopped() == set()
    await fault.lift()


@pytest.mark.release
async def test_fault_without_an_end_lasts_only_on_the_host_that_is_still_reached(site):
    fault = site.hang()
    await fault.inject()
    await until(lambda: site.stopped() == set(HOSTS))
    site.agents.unreachable.add("second")
    await until(lambda: site.stopped() == {"first"}, wait_s_max=3 * fault_holder.LEASE_S)
    await asyncio.sleep(fault_holder.LEASE_S / 3)
    assert site.stopped() == {"first"}
    site.agents.unreachable.clear()
    with pytest.raises(DrillError, match="ended early on second:"):
        await fault.lift()


@pytest.mark.extended
async def test_fault_ends_with_its_injector(site):
    await site.hang().inject()
    site.agents.__exit__()
    assert site.stopped() == set()


@pytest.mark.release
async def test_fault_ends_when_its_holder_is_killed_or_the_cluster_stops(site):
    fault = site.hang()
    await fault.inject()
    (holder,) = site.holders("first")
    holder.kill()
    await until(lambda: site.stopped() == {"second"})
    with pytest.raises(DrillError, match="ended early on first:"):
        await fault.lift()
    await site.hang().inject()
    shutil.rmtree(site.agents.directories["first"])
    await until(lambda: site.stopped() == {"second"})


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
async def test_timed_fault_that_ended_early_says_so_when_it_is_due(site, number):
    fault = site.hang(seconds=600)
    await fault.inject()
    (holder,) = site.holders("first")
    holder.send_signal(number)
    await until(lambda: site.stopped() == {"second"} and not site.holders("first"))
    fault._due_at = 0
    with pytest.raises(DrillError, match="ended early on first:"):
        await fault.lift()
    assert not list(site.agents.directories["first"].glob("*.socket"))
