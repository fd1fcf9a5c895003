"""The documented procedure for replacing a lost host. This file must run last, because it changes the placement."""

import json
import shutil
from subprocess import CompletedProcess

import pytest

from flashblocks.actors.operations.health import group_problem
from tests.clients.first_transaction import first_transactions
from tests.hosts.deployment import EDGE, HEAD, NAME, SEQUENCERS, SPARE, Deployment
from tests.hosts.machine import HOME, SSH_PORT, Machine
from tests.hosts.operator_steps import SYNC_S_MAX, wait_for_ray
from tests.hosts.sockets import exposed_sockets

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

REPLACED_S_MAX = 500.0


async def restart_head(deployment: Deployment) -> None:
    """Restart Ray on the head, whose launcher reads the list of hosts only at startup."""
    head = deployment.machines[HEAD]
    # Ray may time out on a busy machine, but its watchdog retries
    head.run("flashblocks", "ray", "restart", check=False)
    await wait_for_ray(head)


def group_pids(deployment: Deployment, without: str = "") -> dict[str, list[int]]:
    """Return the pids of each group's components."""
    groups = [group for group in deployment.endpoints["groups"] if group["name"] != without]
    return {group["name"]: [actor["pid"] for actor in group["actors"].values()] for group in groups}


def replace_host(deployment: Deployment, old: Machine, new: Machine, check: bool = True) -> CompletedProcess[str]:
    """Run `replace-host`. It gets --address, as in the manual."""
    words = ("flashblocks", "replace-host", "--name", NAME, "--address", "auto", "--json", old.address, new.address)
    return deployment.machines[HEAD].run(*words, timeout_s=REPLACED_S_MAX, check=check)


async def test_spare_host_replaces_lost_sequencer_host(deployment: Deployment) -> None:
    machines = deployment.machines
    target = deployment.target()
    try:
        leader, _ = await target.wait_for_leader(SYNC_S_MAX)
        group = next(each.name for each in target.groups() if each.name != leader.name)
        lost = deployment.host_of(group)
        spare = machines[SPARE]
        others = group_pids(deployment, without=group)
        lost.kill()
        deployment.replace_address(
            lost.address, spare.address
        )  # the launcher installs the package, token and Ray on the new host
        await restart_head(deployment)
        await wait_for_ray(spare)
        assert json.loads(replace_host(deployment, lost, spare).stdout)["moved"] == [group]
        assert not await group_problem(target, group)
        assert group_pids(deployment, without=group) == others
    finally:
        await target.close()
    assert deployment.host_of(group).name == SPARE
    assert {(spare.address, 5050), (spare.address, 8546)} <= set(exposed_sockets(spare)) - {(spare.address, SSH_PORT)}
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5, key=deployment.keys[0])["transfers"] == 5


async def test_spare_host_replaces_lost_controller_host(deployment: Deployment) -> None:
    machines = deployment.machines
    before = group_pids(deployment)
    gone = machines[deployment.edge]
    groups = {deployment.host_of(group["name"]).name for group in deployment.endpoints["groups"]}
    new = next(machines[name] for name in (*SEQUENCERS, SPARE) if name not in groups)  # freed by the previous test
    gone.kill()
    if not new.is_up:
        shutil.rmtree(new.file(f"{HOME}/.flashblocks"))
        new.boot()
    deployment.replace_address(gone.address, new.address)
    await restart_head(deployment)
    await wait_for_ray(new)
    replace_host(deployment, gone, new)
    deployment.edge = new.name
    assert group_pids(deployment) == before
    assert deployment.endpoints["rpc"]["http"] == f"http://{new.address}:8545"
    target = deployment.target()
    try:
        await target.wait_for_leader(SYNC_S_MAX)
    finally:
        await target.close()
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5, key=deployment.keys[0])["transfers"] == 5


async def test_running_leader_is_replaced_only_with_a_quorum_and_after_a_transfer(deployment: Deployment) -> None:
    machines = deployment.machines
    used = {host["address"] for host in deployment.endpoints["hosts"]}
    new = next(machines[name] for name in (*SEQUENCERS, EDGE, SPARE) if machines[name].address not in used)
    if not new.is_up:
        shutil.rmtree(new.file(f"{HOME}/.flashblocks"))
        new.boot()
    shutil.copytree(machines[HEAD].file(f"{HOME}/.ray"), new.file(f"{HOME}/.ray"), dirs_exist_ok=True)
    new.run("flashblocks", "ray", "start", "--head-address", machines.address(HEAD), check=False)
    await wait_for_ray(new)
    target = deployment.target()
    try:
        await target.wait_until_healthy(SYNC_S_MAX)
        needed, *frozen = target.groups()[:3]
        conductors = [(deployment.host_of(each.name), str(each.conductor.pid)) for each in frozen]
        for host, pid in conductors:
            host.run("kill", "-STOP", pid)
        refused = replace_host(deployment, deployment.host_of(needed.name), new, check=False)
        for host, pid in conductors:
            host.run("kill", "-CONT", pid)
        assert refused.returncode == 1
        assert f"stopping {needed.name} would cost the quorum" in refused.stderr
        assert {host["address"] for host in deployment.endpoints["hosts"]} == used

        await target.wait_until_healthy(SYNC_S_MAX)
        group = (await target.wait_for_leader(SYNC_S_MAX))[0].name
        old = deployment.host_of(group)
        others = group_pids(deployment, without=group)
        done = replace_host(deployment, old, new)
        before_the_move = done.stderr.partition("moving the components")[0]
        assert f"{group}: transferring leadership" in before_the_move, done.stderr
        assert deployment.host_of(group) is new
        assert not await group_problem(target, group)
        assert group_pids(deployment, without=group) == others
        assert (old.address, 5050) not in exposed_sockets(old)
        assert json.loads(replace_host(deployment, old, new).stdout)["restarted"] == []
    finally:
        await target.close()
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5, key=deployment.keys[0])["transfers"] == 5
