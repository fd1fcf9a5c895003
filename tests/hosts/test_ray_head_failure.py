"""The Ray head is not on the data path: the stream continues during and after its failure or partition."""

import pytest

from flashblocks.actors.hosts.ray_options import HEALTH_CHECK_FAILURES, HEALTH_CHECK_PERIOD_MS
from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from tests.hosts.deployment import Deployment
from tests.hosts.drills import run_drill
from tests.hosts.host_faults import HeadKilled, HeadPartitioned

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

# Too short for the head to declare hosts dead, even if each of its health checks fails at once.
PARTITION_S = (HEALTH_CHECK_FAILURES - 3) * HEALTH_CHECK_PERIOD_MS / 1000
DEAD_S = 20.0


def actor_pids(deployment: Deployment) -> dict[str, int]:
    """Return the pid of every actor in every group, by actor name."""
    return {
        f"{group['name']}/{actor}": entry["pid"]
        for group in deployment.endpoints["groups"]
        for actor, entry in group["actors"].items()
    }


async def test_head_partition_does_not_affect_cluster(deployment: Deployment) -> None:
    def fault(scene: FaultContext) -> HeadPartitioned:
        return HeadPartitioned(deployment, PARTITION_S)

    before = actor_pids(deployment)
    result = await run_drill(deployment, "head cut off", fault, expect=StreamExpectation.UNAFFECTED)
    assert result.verdict == "pass", result.violations
    assert actor_pids(deployment) == before


async def test_head_failure_does_not_affect_cluster(deployment: Deployment) -> None:
    def fault(scene: FaultContext) -> HeadKilled:
        return HeadKilled(deployment, DEAD_S)

    before = actor_pids(deployment)
    result = await run_drill(deployment, "head killed", fault, expect=StreamExpectation.UNAFFECTED)
    assert result.verdict == "pass", result.violations
    deployment.await_nodes()
    assert actor_pids(deployment) == before, "the head came back to the same actors"
