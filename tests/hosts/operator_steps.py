"""What an operator does to a running cluster on its second day. Each step checks its own result."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from flashblocks.actors.component.version import VERSION, Version
from flashblocks.actors.hosts.ray_watchdog import RUNNING
from tests.hosts.deployment import DATA_DIRECTORY, HEAD, INSTALL_S_MAX, NAME, OPERATOR, SOURCES, UP_S_MAX, Deployment
from tests.hosts.machine import HOME, VENV, Machine, generate_key
from tests.support.endpoints import make_snapshot
from tests.support.installations import NEXT, create_installation
from tests.support.waiting import wait_until

RECOVERY_S_MAX = 300.0
ROLLOUT_S_MAX = 1500.0
DAY_S = 24 * 3600
TOKEN = f"{HOME}/.ray/auth_token"
KEY = f"{HOME}/.ssh/id_ed25519"
NEXT_INSTALLATION = f"{HOME}/next"
LIST_ENVIRONMENTS = """
import sys, ray
from flashblocks.actors.hosts import ray_cluster
with ray_cluster.connect("auto", sys.argv[1]):
    for actor in ray_cluster.named_actors(sys.argv[1]).values():
        print(ray.get(actor.__ray_call__.remote(lambda _: sys.prefix)))
"""

SYNC_S_MAX = 240.0


def read_status(machine: Machine) -> tuple[int, dict]:
    """Return the exit status and the output of `flashblocks status`, which gets no hint where the cluster is."""
    done = machine.run("flashblocks", "status", "--json", check=False)
    return done.returncode, json.loads(done.stdout or "{}")


def read_first_key(machine: Machine) -> str:
    """Return a funded account's key from the file that `up` names for the default cluster."""
    read_status(machine)  # a new head gets the file with its first command
    endpoints = json.loads(machine.file("/tmp/flashblocks-0/default/endpoints.json").read_bytes())
    return endpoints["accounts"][0]["private_key"]


def wait_until_whole(deployment: Deployment) -> dict:
    """Wait until `status` on the head shows every host and component, and return its output."""

    def read() -> dict | None:
        code, status = read_status(deployment.machines[HEAD])
        is_ray_lost = any("Ray cannot restart" in each for each in status.get("warnings", ()))
        return status if code == 0 and all(host["alive"] for host in status["hosts"]) and not is_ray_lost else None

    deadline = time.monotonic() + RECOVERY_S_MAX
    while (status := read()) is None:
        assert time.monotonic() < deadline, deployment.machines[HEAD].run("flashblocks", "status", check=False)
        time.sleep(1)
    return status


@contextmanager
def no_restarts(deployment: Deployment) -> Iterator[None]:
    """Check that every process of the cluster outlives the context."""
    before = deployment.actor_processes()
    yield
    wait_until_whole(deployment)
    assert deployment.actor_processes() == before


def mark_tree(machine: Machine, name: str, age_days: int) -> None:
    """Give an operator's source tree its own content and a module of its own. All its files get the same time."""
    package = machine.file(f"{SOURCES}/raft")
    for path in package.glob("only_in_*"):
        path.unlink()
    (package / f"only_in_{name}.py").touch()
    settings = package / "settings.py"
    settings.write_text(re.sub(r"\nTREE = .*", "", settings.read_text()) + f"\nTREE = {name!r}")
    when = time.time() // DAY_S * DAY_S - age_days * DAY_S
    for path in machine.file(SOURCES).rglob("*"):
        os.utime(path, (when, when), follow_symlinks=False)


def has_tree(machine: Machine, name: str) -> bool:
    """Return whether a host has finished installing the tree *name*, and has nothing of another."""
    (packages,) = machine.file(VENV).glob("lib/python*/site-packages")
    package = packages / "flashblocks/raft"
    try:
        return (
            [path.name for path in package.glob("only_in_*")] == [f"only_in_{name}.py"]
            and (package / "settings.py").read_text().endswith(f"TREE = {name!r}")
            and machine.file(f"{VENV}/tree").exists()
        )
    except FileNotFoundError:
        return False


def install_tree(deployment: Deployment, name: str, age_days: int, operator: str = OPERATOR) -> None:
    """Update the hosts of a running chain, which must restart no component."""
    with no_restarts(deployment):
        update_hosts(deployment, name, age_days, operator)


def update_hosts(deployment: Deployment, name: str, age_days: int, operator: str = OPERATOR) -> None:
    """Run `ray up` from another tree, and wait until every host has exactly that one."""
    hosts = [deployment.machines[each] for each in (HEAD, *deployment.workers)]
    token = hosts[0].file(TOKEN).read_bytes()
    mark_tree(deployment.machines[operator], name, age_days)
    deployment.run_as_operator("ray", "up", "-y", "cluster.yaml", operator=operator)
    for host in hosts:
        wait_until(partial(has_tree, host, name), f"{host.name} has the tree {name}", wait_s_max=INSTALL_S_MAX)
    assert {host.file(TOKEN).read_bytes() for host in hosts} == {token}


def work_from_another_machine(deployment: Deployment, operator: str) -> None:
    """Follow the tutorial on a second machine, between two `ray up` of the same tree on the first."""
    install_tree(deployment, "first", 3)
    deployment.copy_sources(operator)
    deployment.machines[operator].run("flashblocks", "ray", "token")
    install_tree(deployment, "other", 3, operator)
    deployment.run_as_operator("ray", "exec", "cluster.yaml", "flashblocks backup ~/second-backup", operator=operator)
    install_tree(deployment, "first", 3)


def change_ssh_key(deployment: Deployment) -> None:
    """Replace the SSH key on every host, and update the hosts with the new one."""
    key = deployment.machines.key
    key.unlink()
    generate_key(key)
    for machine in deployment.machines:
        shutil.copy(key.with_suffix(".pub"), machine.file(f"{HOME}/.ssh/authorized_keys"))
    shutil.copy(key, deployment.machines[OPERATOR].file(KEY))
    install_tree(deployment, f"key_{time.time_ns()}", 2)


def repeat_up(deployment: Deployment) -> None:
    """Run the tutorial's `up` again, which must refuse."""
    words = ("flashblocks", "up", "--address", "auto", "--name", NAME, "--detach", "--data-dir", DATA_DIRECTORY)
    with no_restarts(deployment):
        done = deployment.machines[HEAD].run(*words, check=False, timeout_s=UP_S_MAX)
        assert done.returncode == 1
        assert f"flashblocks down --name {NAME}" in done.stderr


def boot(deployment: Deployment, machine: Machine) -> None:
    """Boot a host and start Ray on it, as its systemd unit would."""
    machine.boot()
    subprocess.run(deployment.ray_start_command(machine), check=True, capture_output=True, timeout=RECOVERY_S_MAX)


def reboot_head(deployment: Deployment) -> None:
    """Cut the head's power, and run `up` there before any command has found the cluster again."""
    head = deployment.machines[HEAD]
    with no_restarts(deployment):
        head.kill()
        code, status = read_status(deployment.machines[deployment.edge])
        assert code == 0
        assert any("Ray cannot restart an actor" in each for each in status["warnings"])
        boot(deployment, head)
        repeat_up(deployment)


def kill_ray_agent_on_head(deployment: Deployment) -> None:
    """Kill an agent of the head's raylet, which then exits with status 0. Ray must come back."""
    head = deployment.machines[HEAD]

    def raylet() -> str:
        return head.run("pgrep", "-x", "raylet", check=False).stdout

    with no_restarts(deployment):
        before = raylet()
        head.run("pkill", "-KILL", "-f", "^ray::RuntimeEnvAgent|^[^ ]*python[^ ]* (-u )?[^ ]*runtime_env/agent/main.py")
        wait_until(lambda: raylet() not in ("", before), wait_s_max=RECOVERY_S_MAX)
        asyncio.run(wait_for_ray(head))
        deployment.await_nodes()


def roll_out_and_back(deployment: Deployment) -> None:
    """Move the cluster, with its agents and controller, to another installation and back to that of `ray up`."""
    head = deployment.machines[HEAD]
    *others, last = (deployment.machines[name] for name in deployment.workers)
    for host in others:
        create_installation(host.file(NEXT_INSTALLATION), NEXT.release, NEXT.protocol)
    python = f"{NEXT_INSTALLATION}/bin/python"
    refused = head.run("flashblocks", "rollout", "--python", python, check=False)
    assert f"on {last.address}: {python} is not an executable file" in refused.stderr
    create_installation(last.file(NEXT_INSTALLATION), NEXT.release, NEXT.protocol)

    # `ray up` copies no .git, so the hosts do not know the commit.
    installed = Version(VERSION.release.partition("+")[0], VERSION.protocol)
    through_ray = ("--address", "auto", "--name", NAME)
    for installation, version, options in ((NEXT_INSTALLATION, NEXT, through_ray), (VENV, installed, ())):
        words = ("flashblocks", "rollout", *options, "--json", "--python", f"{installation}/bin/python")
        assert json.loads(head.run(*words, timeout_s=ROLLOUT_S_MAX).stdout)["version"]["release"] == version.release
        (running,) = {each.version for each in make_snapshot(wait_until_whole(deployment)).statuses.values()}
        assert version.matches(running)
        listed = head.run_in_shell(f"{VENV}/bin/python", "-c", LIST_ENVIRONMENTS, NAME)
        assert set(listed.stdout.split()) == {installation}


async def wait_for_ray(machine: Machine) -> None:
    """Wait until the host's watchdog reports that Ray is running."""
    lock = machine.file(f"{HOME}/.flashblocks/ray-{machine.address}.lock")
    deadline = time.monotonic() + SYNC_S_MAX
    while not (lock.exists() and RUNNING in lock.read_text()):
        assert time.monotonic() < deadline, f"Ray does not run on {machine.name}"
        await asyncio.sleep(1.0)
