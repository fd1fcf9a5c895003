"""The runbooks' upgrade with `ray up` and `rollout`, its way back, the upgrade with a stop, and the stop itself."""

import re
import shutil
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from web3 import HTTPProvider, Web3

from flashblocks.actors.cluster.jaeger import JAEGER, STANDARD_JAEGER, JaegerError, find_jaeger
from flashblocks.actors.component.version import Version
from flashblocks.chaos.chain import Chain
from flashblocks.wire.protocol import PROTOCOL
from tests.clients.first_transaction import first_transactions
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import EDGE, HEAD, NAME, OPERATOR, SEQUENCERS, SOURCES, Deployment, download_packages
from tests.hosts.machine import HOME, VENV, Machine
from tests.hosts.machines import Machines
from tests.support.endpoints import make_snapshot
from tests.support.installations import check_out_release
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]

SEQUENCER = SEQUENCERS[0]
TPS = 3.0
LAUNCHER_LOG = re.compile(r"(?m)^(\d{4}-\d\d-\d\d | To ensure ).*\n")
GATE = f"{HOME}/may-install"
JAEGER_PROGRAM = f"{HOME}/own-jaeger"
LIST_PROCESSES = """
import os, sys, ray
from flashblocks.actors.hosts import ray_cluster
with ray_cluster.connect("auto", sys.argv[1]):
    for name, actor in ray_cluster.named_actors(sys.argv[1]).items():
        if name != "jaeger":  # the controller may be replacing it
            print(name, ray.get(actor.__ray_call__.remote(lambda _: os.getpid())))
"""


def start(site: Deployment, line: str) -> subprocess.Popen[str]:
    command = site.machines[OPERATOR].wrap_command("bash", "-c", f"cd {SOURCES} && {line}")
    return subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def run(site: Deployment, line: str, status: int = 0) -> str:
    """Run a line on the operator's machine, and return its output."""
    started_at = time.monotonic()
    with start(site, line) as process:
        output = process.communicate()[0]
    print(f"$ {line}  ({time.monotonic() - started_at:.0f} s)\n{LAUNCHER_LOG.sub('', output)}", flush=True)
    assert process.returncode == status, output
    return output


def read_version(site: Deployment) -> Version:
    (version,) = {each.version for each in make_snapshot(steps.wait_until_whole(site)).statuses.values()}
    return version


def roll_out(site: Deployment, name: str) -> None:
    """Run `ray up`, and the rollout before the edge host has installed anything.

    `ray up` installs the tree's lock too, so the running components continue with replaced libraries.
    """

    def list_processes() -> set[str]:
        listed = site.machines[HEAD].run_in_shell(f"{VENV}/bin/python", "-c", LIST_PROCESSES, NAME)
        return set(listed.stdout.splitlines())

    file = site.machines[OPERATOR].file(f"{SOURCES}/cluster.yaml")
    config = yaml.safe_load(file.read_text())
    config["setup_commands"].insert(0, f"while [ $(hostname) = {EDGE} -a ! -f {GATE} ]; do sleep 1; done")
    file.write_text(yaml.safe_dump(config))
    gate = site.machines[EDGE].file(GATE)
    gate.unlink(missing_ok=True)
    steps.mark_tree(site.machines[OPERATOR], name, 0)
    before = list_processes()
    with steps.no_restarts(site):
        run(site, "ray up -y cluster.yaml")
        wait_until(lambda: steps.has_tree(site.machines[SEQUENCER], name), wait_s_max=steps.INSTALL_S_MAX)
        assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3
        run(site, "ray exec cluster.yaml 'flashblocks leader transfer'")
    with start(site, "ray exec cluster.yaml 'flashblocks rollout'") as rollout:
        for output in rollout.stdout:
            print(output, end="", flush=True)
            assert gate.exists() or "restarting" not in output
            if f"waiting for `ray up` to update {site.machines.address(EDGE)} (" in output:
                gate.touch()
    assert rollout.returncode == 0
    steps.wait_until_whole(site)
    assert not before & list_processes(), "the agents and the controller must run the new code too"
    assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3


def test_this_tree_is_upgraded_to_another_build_under_load_and_back() -> None:
    try:
        program, _ = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with Machines((OPERATOR, HEAD, SEQUENCER, EDGE)) as machines:
        site = Deployment(machines, [SEQUENCER], installs=True)
        site.ray_up()
        head = machines[HEAD]
        shutil.copy(program, head.file(JAEGER_PROGRAM))
        site.up("--groups", "3", "--jaeger", JAEGER_PROGRAM)
        builds = [read_version(site).build]

        with closing(Chain(NAME, site.endpoints, site.target())) as chain, chain.checked(TPS) as report:
            for name in ("forward", "back"):
                site.copy_sources()
                roll_out(site, name)
                builds.append(read_version(site).build)
                assert f"build {builds[-1]}" in run(site, "ray exec cluster.yaml 'flashblocks status'")
        assert report.result.violations == []
        assert len(set(builds)) == 3
        assert "1.0 sequencer" in run(site, "ray exec cluster.yaml 'ray status'")
        assert "--flashblocks-cluster" in run(site, "ray exec cluster.yaml 'pytest --help'")
        services = ("curl", "-s", f"{STANDARD_JAEGER}/api/services")
        wait_until(lambda: "conductor" in head.run(*services, check=False).stdout, "Jaeger gets spans", wait_s_max=300)


def read_installation(host: Machine) -> str:
    """Return the installed files with the times of their last change, and the pids of Ray's lasting processes."""
    files = host.run("find", VENV, "-name", "__pycache__", "-prune", "-o", "-type", "f", "-printf", "%p %C@\\n").stdout
    return files + host.run("pgrep", "-f", "/raylet/raylet |/gcs_server |ray_watchdog", check=False).stdout


def test_release_0_8_refuses_ray_up_and_keeps_every_block_through_the_printed_steps(tmp_path: Path) -> None:
    """The operator keeps that release's cluster.yaml, and the chain is in the directory to which it deploys."""
    released = check_out_release("fb42c0c0", tmp_path)
    download_packages(released)
    options = f"--address auto --name {NAME} --detach --groups 3 --data-dir ~/flashblocks/data"
    up = f"ray exec cluster.yaml 'flashblocks up {options}'"
    with Machines((OPERATOR, HEAD, SEQUENCER, EDGE)) as machines:
        site = Deployment(machines, [SEQUENCER], installs=True)
        hosts = [machines[name] for name in (HEAD, SEQUENCER, EDGE)]

        def monitor_log() -> str:
            return machines[HEAD].run("sh", "-c", "cat /tmp/ray/session_latest/logs/monitor*").stdout

        site.copy_sources(tree=released, launcher=released / "cluster.yaml")
        run(site, "flashblocks ray token && ray up -y cluster.yaml")
        site.await_nodes()
        run(site, up)
        steps.install_tree(site, "stamped", 1)  # a second `ray up` of that release marks the chain's files as its own
        genesis = machines[SEQUENCER].file(f"{HOME}/flashblocks/data/genesis.json")
        wait_until(lambda: genesis.stat().st_mtime == genesis.parent.with_name(".stamp").stat().st_mtime)
        url = site.endpoints["rpc"]["http"]
        assert first_transactions(url, count=3, key=site.keys[0])["transfers"] == 3
        eth = Web3(HTTPProvider(url)).eth

        # The changed command makes the running autoscaler update its workers.
        site.copy_sources(launcher=released / "cluster.yaml")
        file = machines[OPERATOR].file(f"{SOURCES}/cluster.yaml")
        file.write_text(file.read_text().replace("worker_setup_commands: []", "worker_setup_commands: [date]"))
        before = [read_installation(host) for host in hosts]
        with steps.no_restarts(site):
            refusal = run(site, "ray up -y cluster.yaml; test $? = 1")
            assert "speaks protocol 3 instead of 4" in refusal
            for name in site.workers:
                wait_until(lambda name=name: f"Ray is running on {name}," in monitor_log(), name, wait_s_max=300)
        assert [read_installation(host) for host in hosts] == before
        blocks = [eth.get_block(number)["hash"] for number in range(eth.block_number + 1)]

        machines[EDGE].kill()
        machines[EDGE].boot()
        setup = f"RAY_HEAD_IP={machines.address(HEAD)} bash ~/flashblocks/.cluster-setup.sh"
        assert "has not installed this release" in machines[EDGE].run("bash", "-c", setup, check=False).stderr
        stop, on_each_host, ray_up, _ = re.findall(r"(?m)^ +\d\. (?:On each .*: )?(.*?)\s*$", refusal)
        print(run(site, f"{stop} || true"))  # it fails if it has not reached the rebooted host
        machines[EDGE].run("bash", "-c", on_each_host)
        run(site, ray_up)
        site.await_nodes()
        run(site, up)
        assert read_version(site).protocol == PROTOCOL
        assert [eth.get_block(number)["hash"] for number in range(len(blocks))] == blocks
        assert first_transactions(url, count=3, key=site.keys[0])["transfers"] == 3

        steps.install_tree(site, "next", 0)
        for name in site.workers:
            assert machines[name].file(f"{HOME}/flashblocks/data/jwt.hex").exists()
        assert genesis.exists()


def is_ray_stopped(host: Machine) -> bool:
    return host.run("pgrep", "-f", "/ray/|ray::|ray_watchdog", check=False).returncode == 1


def test_stop_ray_stops_every_host_until_the_next_ray_up() -> None:
    stop = "ray exec cluster.yaml 'flashblocks down --stop-ray'"
    with Machines((OPERATOR, HEAD, SEQUENCER, EDGE)) as machines:
        site = Deployment(machines, [SEQUENCER])

        def wait_until_stopped(*names: str) -> None:
            wait_until(lambda: all(is_ray_stopped(machines[name]) for name in names), "Ray has stopped")

        site.ray_up()
        site.up("--groups", "1")
        eth = Web3(HTTPProvider(site.endpoints["rpc"]["http"])).eth
        wait_until(lambda: eth.block_number > 1)
        sealed = eth.get_block("latest")
        assert "only on a head" in machines[EDGE].run("flashblocks", "down", "--stop-ray", check=False).stderr
        assert "Ray stopped on 2 workers and on the head" in run(site, stop)
        wait_until_stopped(HEAD, *site.workers)
        assert "Ray is not running" in run(site, stop)

        run(site, "ray up -y cluster.yaml")
        site.await_nodes()
        assert "Ray stopped on 2 workers and on the head" in run(site, stop), "also without a chain"
        run(site, "ray down -y cluster.yaml")
        wait_until_stopped(HEAD, *site.workers)

        run(site, "ray up -y cluster.yaml")
        site.up("--wait", "300", "--groups", "1")
        assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
        machines[EDGE].kill()
        assert f"could not stop Ray on {machines.address(EDGE)};" in run(site, stop, 1)
        wait_until_stopped(HEAD, SEQUENCER)
