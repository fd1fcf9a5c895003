"""A host that is powered off is silent, also in its kernel. Network namespaces stand for the hosts."""

import contextlib
import math
import signal

import pytest

from flashblocks.actors.component.processes import is_stalled
from flashblocks.chaos.faults.power_off import PowerOff
from tests.chaos.faults.links import NAMES, Cluster, in_network, needs_root
from tests.support.waiting import WAIT_S_MAX, until

OTHERS = [name for name in NAMES if name != "a"]

pytestmark = needs_root


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Cluster(tmp_path, stack, "own-hosts")


@pytest.mark.extended
async def test_host_responds_to_no_component_and_is_killed_at_the_end(site):
    async with site.under(PowerOff(site.target, ["a"], math.inf)):
        await until(lambda: is_stalled(site.processes["a"].pid))
        await site.expect_connections({(name, "a") for name in OTHERS if name != "user"}, clients=OTHERS)
    assert site.processes["a"].wait(WAIT_S_MAX) == -signal.SIGKILL
    assert not site.changes()


@pytest.mark.release
async def test_host_that_runs_the_test_keeps_its_links_and_ends_the_fault_itself(site):
    with in_network(site.namespaces[site.hosts["a"]]):
        fault = PowerOff(site.target, ["a"], math.inf, seconds=0.1)
    async with site.under(fault):
        assert not site.changes()
        await until(lambda: site.processes["a"].poll() == -signal.SIGKILL)
