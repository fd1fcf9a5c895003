"""Runs the runbooks' commands on hosts deployed from a clone, as printed except for the example's addresses."""

import asyncio
import time

import pytest

from tests.clients.first_transaction import first_transactions
from tests.docs.pages import ROOT, Example, examples
from tests.hosts.deployment import EDGE, HEAD, HOSTS, OPERATOR, SEQUENCERS, SOURCES, SPARE, Deployment, ray_processes
from tests.hosts.machines import Machines
from tests.hosts.operator_steps import read_first_key, read_status, wait_for_ray, wait_until_whole
from tests.support.waiting import wait_until
from tests.system.private_cluster import call

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(3600)]

START_COMMANDS = (
    "flashblocks ray token",
    "ray up -y cluster.yaml",
    "ray exec cluster.yaml 'flashblocks up --address auto --wait 300 --detach --data-dir /var/lib/flashblocks'",
)
COMMAND_S_MAX = 600.0
REPLACED = SEQUENCERS[2]
EXAMPLE_HOSTS = {"192.0.2.13": REPLACED, "192.0.2.16": SPARE}
WORKERS_AFTER_REPLACEMENT = (*(name for name in SEQUENCERS if name != REPLACED), SPARE, EDGE)
NEW_HEAD = "new-head"
STOP_COMMANDS = (
    "flashblocks down --address auto # on the head",
    "ray down -y cluster.yaml",
    "flashblocks ray stop # on each worker",
)


def run(machines: Machines, line: str, head: str) -> None:
    """Run a line on the hosts that its comment names."""
    hosts_by_comment = {
        "": (OPERATOR,),
        "on the head": (head,),
        "on each worker": WORKERS_AFTER_REPLACEMENT,
    }
    for address, name in EXAMPLE_HOSTS.items():
        line = line.replace(address, machines.address(name))
    for name in hosts_by_comment[line.partition(" # ")[2]]:
        started = time.monotonic()
        script = f"cd {SOURCES} && {line}" if name == OPERATOR else line
        done = machines[name].run("bash", "-c", script, timeout_s=COMMAND_S_MAX)
        print(f"{name}$ {line}  ({time.monotonic() - started:.0f} s)\n{done.stdout}")


def kill_the_leader(machines: Machines) -> None:
    before = read_status(machines[HEAD])[1]["leader"]["group"]
    run(machines, "ray exec cluster.yaml 'flashblocks leader kill'", HEAD)
    assert wait_until_whole(Deployment(machines))["leader"]["group"] != before


def test_page_deploys_replaces_a_host_and_the_head_and_upgrades() -> None:
    commands = [*map(Example, START_COMMANDS), *examples(ROOT / "docs/runbooks/host-failure.md")]
    upgrades = examples(ROOT / "docs/runbooks/upgrade-release.md")
    commands += upgrades[[each.key.endswith("--stop-ray'") for each in upgrades].index(True) :][:3]  # with a stop
    with Machines((*HOSTS, NEW_HEAD)) as machines:
        for machine in machines:  # a host's root file system is read-only
            machine.run("sh", "-c", "mount -t tmpfs tmpfs /var/lib && install -d -m 700 /var/lib/flashblocks")
        deployment = Deployment(machines, installs=True)
        deployment.copy_sources()
        url = f"http://{machines.address(EDGE)}:8545"
        head = HEAD
        for command, following in zip(commands, [*commands[1:], None], strict=True):
            if following is not None and "replace-host" in following.key:
                kill_the_leader(machines)
                machines[REPLACED].kill()
                deployment.edit_address(machines.address(REPLACED), machines.address(SPARE))
            if "replace-host" in command.key:
                asyncio.run(wait_for_ray(machines[SPARE]))
            if command.key == "flashblocks ray stop":
                machines[HEAD].kill()
                deployment.edit_address(machines.address(HEAD), machines.address(NEW_HEAD))
                head = NEW_HEAD
                sealed = call(url, "eth_getBlockByNumber", "latest", False)
            run(machines, command.text, head)
        assert first_transactions(url, count=5, key=read_first_key(machines[head]))["transfers"] == 5
        assert call(url, "eth_getBlockByNumber", sealed["number"], False)["hash"] == sealed["hash"]
        for line in STOP_COMMANDS:
            run(machines, line, head)
        for name in (head, *WORKERS_AFTER_REPLACEMENT):
            wait_until(lambda name=name: not ray_processes(machines[name]), f"Ray has stopped on {name}")
