"""All guarantees hold when the leader's host is partitioned, or when links are slow and lossy."""

import pytest

from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from tests.hosts.deployment import Deployment
from tests.hosts.drills import run_drill
from tests.hosts.host_faults import ActorsKilled, DegradedNetwork, Partitioned

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

SHORT_S = 5.0  # too short for Ray to detect
LONG_S = 75.0  # Ray declares the host dead and kills its actors when it returns; see docs/runbooks/host-failure.md
LOSSY_S = 15.0


@pytest.mark.parametrize(
    ("name", "drop_inbound", "drop_outbound", "hold_s"),
    [
        ("partitioned", True, True, SHORT_S),
        ("inbound blocked", True, False, SHORT_S),
        ("outbound blocked", False, True, SHORT_S),
        ("partitioned", True, True, LONG_S),
    ],
)
async def test_fails_over_when_leader_host_is_partitioned(
    deployment: Deployment, name: str, drop_inbound: bool, drop_outbound: bool, hold_s: float
) -> None:
    def fault(scene: FaultContext) -> Partitioned:
        return Partitioned(
            deployment, scene, scene.leader, drop_inbound=drop_inbound, drop_outbound=drop_outbound, hold_s=hold_s
        )

    result = await run_drill(deployment, f"leader's host {name} for {hold_s:.0f} s", fault)
    assert result.verdict == "pass", result.violations
    assert result.runs[0].leader != result.runs[0].new_leader


async def test_fails_over_when_leader_host_is_cut_off_from_the_edge(deployment: Deployment) -> None:
    def fault(scene: FaultContext) -> Partitioned:
        return Partitioned(deployment, scene, scene.leader, others=[deployment.edge])

    # The built-in drill's name makes the checker require that drill's failover cause.
    result = await run_drill(deployment, "partition-edge", fault)
    assert result.verdict == "pass", result.violations
    assert result.runs[0].leader != result.runs[0].new_leader


@pytest.mark.parametrize("leader_is_far", [True, False])
async def test_chain_continues_with_latency_and_one_percent_loss(deployment: Deployment, leader_is_far: bool) -> None:
    def fault(scene: FaultContext) -> DegradedNetwork:
        groups = [scene.leader, scene.followers[0]] if leader_is_far else scene.followers[:2]
        far = [deployment.host_of(group.name).name for group in groups]
        return DegradedNetwork(deployment, far, delay_s=0.05, loss=0.01, hold_s=LOSSY_S)

    result = await run_drill(deployment, f"far away, leader {leader_is_far}", fault, expect=StreamExpectation.CONTINUES)
    assert result.verdict == "pass", result.violations


async def test_fails_over_with_latency_between_all_hosts(deployment: Deployment) -> None:
    def fault(scene: FaultContext) -> ActorsKilled:
        return ActorsKilled(deployment, scene, scene.leader, ["conductor"])

    network = deployment.machines.network
    network.slow_everywhere(0.05)
    try:
        result = await run_drill(deployment, "leader killed, all 50 ms apart", fault, count=2)
    finally:
        network.heal()
    assert result.verdict == "pass", result.violations
    assert all(run.leader != run.new_leader for run in result.runs)
