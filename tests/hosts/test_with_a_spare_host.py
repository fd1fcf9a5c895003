"""The documented procedure for replacing a lost host. This file must run last, because it changes the placement."""

import asyncio
import shutil
import time

import pytest

from flashblocks.actors.hosts.ray_watchdog import RUNNING
from tests.clients.first_transaction import first_transactions
from tests.hosts.deployment import HEAD, NAME, SEQUENCERS, SPARE, Deployment
from tests.hosts.machine import HOME, SSH_PORT, Machine
from tests.hosts.sockets import exposed_sockets

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.timeout(900)]

SYNC_S_MAX = 240.0
REPLACED_S_MAX = 500.0


async def restart_head(deployment: Deployment) -> None:
    """Restart Ray on the head, whose launcher reads the list of hosts only at startup."""
    head = deployment.machines[HEAD]
    # Ray may time out on a busy machine, but its watchdog retries
    head.run("flashblocks", "ray", "restart", check=False)
    await wait_for_ray(head)


async def wait_for_ray(machine: Machine) -> None:
    """Wait until the host's watchdog reports that Ray is running."""
    lock = machine.file(f"{HOME}/.flashblocks/ray-{machine.address}.lock")
    deadline = time.monotonic() + SYNC_S_MAX
    while not (lock.exists() and RUNNING in lock.read_text()):
        assert time.monotonic() < deadline, f"Ray does not run on {machine.name}"
        await asyncio.sleep(1.0)


async def test_spare_host_replaces_lost_sequencer_host(deployment: Deployment) -> None:
    machines = deployment.machines
    target = deployment.target()
    try:
        leader, _ = await target.wait_for_leader(SYNC_S_MAX)
        group = next(each["name"] for each in target.groups() if each["name"] != leader["name"])
        lost = deployment.host_of(group)
        spare = machines[SPARE]
        lost.kill()
        deployment.replace_address(
            lost.address, spare.address
        )  # the launcher installs the package, token and Ray on the new host
        await restart_head(deployment)
        await wait_for_ray(spare)
        # Pass --address, because the head lost its run directory when another test rebooted it.
        words = ("flashblocks", "replace-host", "--name", NAME, "--address", "auto", lost.address, spare.address)
        machines[HEAD].run(*words)
        for actor in ("conductor", "op-node", "rollup-boost", "builder", "fallback-el"):
            await target.wait_for_actor(group, actor, 0, SYNC_S_MAX)
    finally:
        await target.close()
    assert deployment.host_of(group).name == SPARE
    assert {(spare.address, 5050), (spare.address, 8546)} <= set(exposed_sockets(spare)) - {(spare.address, SSH_PORT)}
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5)["transfers"] == 5


async def test_spare_host_replaces_lost_controller_host(deployment: Deployment) -> None:
    machines = deployment.machines
    head = machines[HEAD]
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
    words = ("flashblocks", "replace-host", "--name", NAME, "--address", "auto", gone.address, new.address)
    head.run(*words, timeout_s=REPLACED_S_MAX)
    deployment.edge = new.name
    assert deployment.endpoints["rpc"]["http"] == f"http://{new.address}:8545"
    target = deployment.target()
    try:
        await target.wait_for_leader(SYNC_S_MAX)
    finally:
        await target.close()
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5)["transfers"] == 5
