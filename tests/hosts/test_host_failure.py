"""Deploy to seven hosts, preconfirm, lose the leader's host and recover."""

import sys
from typing import Any

import pytest

from flashblocks.chaos.drills.definition import FaultContext
from tests.actors.local import ray_user
from tests.clients.first_transaction import first_transactions
from tests.hosts.deployment import EDGE, HEAD, NAME, RAY_S_MAX, SEQUENCERS, Deployment
from tests.hosts.drills import run_drill
from tests.hosts.host_faults import HostKilled
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.extended, pytest.mark.timeout(900)]


def test_each_group_has_its_own_host_and_head_runs_no_actors(deployment: Deployment) -> None:
    homes = [deployment.host_of(group["name"]).name for group in deployment.endpoints["groups"]]
    assert sorted(homes) == sorted(SEQUENCERS)
    for group in deployment.endpoints["groups"]:
        assert len({actor["host"] for actor in group["actors"].values()}) == 1
    edge = deployment.machines.address(EDGE)
    assert deployment.endpoints["rpc"]["http"] == f"http://{edge}:8545"
    assert all(url.startswith(f"ws://{edge}:") for url in deployment.endpoints["stream"])
    ours = deployment.machines[HEAD].run("ps", "-e", "-o", "args=").stdout
    assert not [name for name in ("Conductor", "RpcNode", "Keeper", "HostAgent") if f"ray::{name}" in ours]
    titles = deployment.machines[SEQUENCERS[0]].run("ps", "-e", "-o", "args=").stdout
    assert all(f"ray::{name}" in titles for name in ("OpNode", "Conductor", "RollupBoost", "Builder", "FallbackEl"))


def test_actor_returns_after_ray_kill(deployment: Deployment) -> None:
    def builder() -> dict[str, Any]:
        entry: dict[str, Any] = deployment.endpoints["groups"][4]["actors"]["builder"]
        return entry

    before = builder()["restarts"]
    script = f'eval "$(flashblocks env --name {NAME})"; "$@"'
    user = (sys.executable, ray_user.__file__, "sequencer-4/builder", "True", "False")
    deployment.machines[HEAD].run("sh", "-c", script, "sh", *user, timeout_s=RAY_S_MAX)
    wait_until(lambda: builder()["restarts"] == before + 2)


def test_transactions_are_preconfirmed_and_sealed(deployment: Deployment) -> None:
    report = first_transactions(deployment.endpoints["rpc"]["http"], count=10, key=deployment.keys[0])
    assert report["transfers"] == 10


async def test_leader_host_failure_loses_nothing_and_host_resyncs(deployment: Deployment) -> None:
    def fault(scene: FaultContext) -> HostKilled:
        return HostKilled(deployment, scene, scene.leader)

    result = await run_drill(deployment, "leader's host killed", fault)
    assert result.verdict == "pass", result.violations
    assert result.runs[0].leader != result.runs[0].new_leader
    assert result.transactions > 0
