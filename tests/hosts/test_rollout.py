"""A rollout moves a multi-host cluster, with its agents and controller, to another installation and back."""

import json
import sys

import pytest

from flashblocks.actors.component.version import VERSION, Version
from flashblocks.chaos.drills.commands import OperationFault
from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.wire.protocol import PROTOCOL, VersionRange
from tests.endpoints import make_snapshot
from tests.hosts.deployment import HEAD, NAME, SEQUENCERS, Deployment
from tests.hosts.drills import run_drill
from tests.installations import create_installation

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(3600)]

NEXT = Version("99.0.0", VersionRange(PROTOCOL.highest, PROTOCOL.highest + 1))
INSTALLATION = "/root/next"
ROLLOUT_S_MAX = 1500.0  # seven hosts on two cores take seven minutes
LIST_ENVIRONMENTS = """
import sys, ray
from flashblocks.actors.hosts import ray_cluster
with ray_cluster.connect("auto", sys.argv[1]):
    for actor in ray_cluster.named_actors(sys.argv[1]).values():
        print(ray.get(actor.__ray_call__.remote(lambda _: sys.prefix)))
"""


async def test_rollout_upgrades_every_host_under_load_and_rolls_back(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]
    hosts = [deployment.machines[name] for name in (*SEQUENCERS, deployment.edge)]
    python = f"{INSTALLATION}/bin/python"

    def versions() -> set[Version | None]:
        status = json.loads(head.run("flashblocks", "status", "--name", NAME, "--json").stdout)
        return {each and each.version for each in make_snapshot(status).statuses.values()}

    def environments() -> set[str]:
        """Return the environments of all actors, including the agents and the controller."""
        return set(head.run(sys.executable, "-c", LIST_ENVIRONMENTS, NAME, RAY_AUTH_MODE="token").stdout.split())

    for host in hosts[:-1]:
        create_installation(host.file(INSTALLATION), NEXT.release, NEXT.protocol)
    refused = head.run("flashblocks", "rollout", "--name", NAME, "--python", python, check=False)
    assert f"on {deployment.machines.address(deployment.edge)}: {python} is not an executable file" in refused.stderr
    create_installation(hosts[-1].file(INSTALLATION), NEXT.release, NEXT.protocol)

    def upgrade(context: FaultContext) -> OperationFault:
        arguments = ["rollout", "--address", "auto", "--python", python]
        return OperationFault(context.target, arguments, program=head.wrap_command("flashblocks"))

    result = await run_drill(deployment, "rollout", upgrade, expect=StreamExpectation.UNAFFECTED)
    assert result.verdict == "pass", result.violations
    assert versions() == {NEXT}
    assert environments() == {INSTALLATION}

    head.run("flashblocks", "rollout", "--name", NAME, "--python", sys.executable, timeout_s=ROLLOUT_S_MAX)
    assert versions() == {VERSION}
    assert environments() == {sys.prefix}
