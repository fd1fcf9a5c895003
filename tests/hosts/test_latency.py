"""Raft elects a leader and commits between hosts with up to 100 ms of round-trip time."""

import time
from collections.abc import Iterator

import pytest

from tests.hosts.deployment import MEASUREMENTS, SEQUENCERS
from tests.hosts.machines import Machines
from tests.hosts.raft_on_hosts import HostedCluster

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(180)]

NEXT_COMMIT_S_MAX = 30.0
KILLS = 3


@pytest.fixture(scope="module")
def five_hosts() -> Iterator[Machines]:
    with Machines(SEQUENCERS) as machines:
        yield machines


@pytest.mark.parametrize(("delay_s", "loss"), [(0.0, 0.0), (0.005, 0.0), (0.05, 0.0), (0.05, 0.01)])
async def test_elects_leader_under_latency_and_loss(five_hosts: Machines, delay_s: float, loss: float) -> None:
    five_hosts.network.heal()
    five_hosts.network.slow_everywhere(delay_s, loss)
    async with HostedCluster(five_hosts, leads=True) as cluster:
        leader, ack = await cluster.acked_after(0.0, NEXT_COMMIT_S_MAX)
        for _ in range(KILLS):
            killed_at = await cluster.kill(leader)
            successor, ack = await cluster.acked_after(killed_at + 2 * delay_s, NEXT_COMMIT_S_MAX, excluding=leader)
            gap_ms = (ack["at"] - killed_at) * 1000
            MEASUREMENTS.append(
                f"members {delay_s * 1000:.0f} ms apart, loss {loss}: next commit after {gap_ms:.0f} ms"
            )
            await cluster.start(leader)
            leader = successor
        assert ack["at"] < time.monotonic()
