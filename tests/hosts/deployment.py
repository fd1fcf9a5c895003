"""Deploys a cluster to simulated hosts as an operator would, from `ray up` with cluster.yaml to `ray down`."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from flashblocks.chaos.target import DrillTarget
from tests.hosts.capture import Capture
from tests.hosts.machine import HOME, ROOT_USER, Machine, MachineError, User
from tests.hosts.machines import Machines
from tests.hosts.network import REPOSITORY

CLUSTER_FILE = Path(os.environ.get("FLASHBLOCKS_CLUSTER_YAML", REPOSITORY / "cluster.yaml"))
EXAMPLE_EDGE_ADDRESS = "192.0.2.31"
NAME = "hosts"
RUN_ROOT = "/tmp/flashblocks-{user.id}"
RUN_DIRECTORY = f"{RUN_ROOT.format(user=ROOT_USER)}/{NAME}"
DATA_DIRECTORY = f"{HOME}/data"  # survives a reboot, as docs/runbooks/host-failure.md requires
OPERATOR = "operator"
HEAD = "head"
EDGE = "edge"
SPARE = "spare"  # unused until a test moves components to it
SEQUENCERS = tuple(f"sequencer-{number}" for number in range(5))
HOSTS = (OPERATOR, HEAD, *SEQUENCERS, EDGE, SPARE)
SOURCES = f"{HOME}/sources"
SOURCE_PATHS = (
    "flashblocks",
    "raft",
    "tracing",
    "actors",
    "chaos",
    "cli",
    "pyproject.toml",
    "setup.py",
    "requirements.lock",
    "README.md",
    "cluster-setup.sh",
)
TLS_VARIABLES_FILE = "~/.flashblocks/tls/variables.sh"
NODES_S_MAX = 240.0
RAY_S_MAX = 240.0
INSTALL_S_MAX = 1200.0
UP_S_MAX = 300.0
POLL_S = 1.0


MEASUREMENTS: list[str] = []
"""Measurements to print at the end of the test report."""


class Deployment:
    """A cluster on simulated hosts, with the duration of each deployment step.

    Unless it `installs` with the setup commands of cluster.yaml, the hosts share this process's installation.
    """

    def __init__(
        self,
        machines: Machines,
        sequencers: Sequence[str] = SEQUENCERS,
        edges: Sequence[str] = (EDGE,),
        *,
        installs: bool = False,
    ) -> None:
        self.machines = machines
        self.workers = (*sequencers, *edges)
        self._sequencers = sequencers
        self._edges = edges
        self._installs = installs
        for machine in machines if installs else ():  # the hosts cannot reach a package index
            (directory := machine.file(f"{HOME}/.config/pip")).mkdir(parents=True)
            (directory / "pip.conf").write_text(f"[global]\nno-index = true\nfind-links = {download_packages()}\n")
        for machine in () if installs else machines:  # in place of cluster-setup.sh
            with machine.file(f"{HOME}/.bashrc").open("a") as file:
                file.write(f"[ ! -f {TLS_VARIABLES_FILE} ] || . {TLS_VARIABLES_FILE}\n")
        self.took_s: dict[str, float] = {}
        self.capture: Capture | None = None
        self.edge = EDGE
        """The name of the controller's host. One test replaces it."""

    @property
    def endpoints_path(self) -> Path:
        """The path of endpoints.json on the edge host, which the controller rewrites after every change."""
        return run_root(self.machines[self.edge]) / NAME / "endpoints.json"

    def target(self) -> DrillTarget:
        """Return a `Target` for drills that run outside the hosts."""
        return DrillTarget(self.endpoints_path, self.machines[self.edge].file(f"{DATA_DIRECTORY}/jwt.hex"))

    @property
    def endpoints(self) -> dict[str, Any]:
        """The current content of the cluster's endpoints.json."""
        found: dict[str, Any] = json.loads(self.endpoints_path.read_bytes())
        return found

    @property
    def keys(self) -> list[str]:
        """The private keys of the funded accounts."""
        return [account["private_key"] for account in self.endpoints["accounts"]]

    def actor_processes(self) -> dict[str, list[str]]:
        """Return the pids of the components that run on each worker, according to its kernel."""
        titles = "^ray::(OpNode|Conductor|RollupBoost|Builder|FallbackEl|WebsocketProxy|RpcNode|Ingress)"
        return {name: self.machines[name].run("pgrep", "-f", titles).stdout.split() for name in self.workers}

    def copy_sources(self, name: str = OPERATOR, tree: Path = REPOSITORY, launcher: Path = CLUSTER_FILE) -> None:
        """Give an operator's host the SSH key, the source *tree*, and *launcher* as a cluster.yaml with these hosts."""
        operator = self.machines[name]
        shutil.rmtree(operator.file(SOURCES), ignore_errors=True)
        key = operator.file(f"{HOME}/.ssh/id_ed25519")
        shutil.copy(self.machines.key, key)
        key.chmod(0o600)
        for path in SOURCE_PATHS:
            source = tree / path
            target = operator.file(f"{SOURCES}/{path}")
            if source.is_dir():
                shutil.copytree(source, target, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                target.parent.mkdir(exist_ok=True)
                shutil.copy(source, target)
        operator.file(f"{SOURCES}/cluster.yaml").write_text(self._cluster_yaml(launcher))
        operator.chown_home()

    def ray_up(self) -> None:
        """Run `ray up` on the operator's host and wait until all hosts have joined Ray."""
        started_at = time.monotonic()
        self.copy_sources()
        self.machines[OPERATOR].run("flashblocks", "ray", "token")
        self.run_as_operator("ray", "up", "-y", "cluster.yaml")
        self.await_nodes()
        self.took_s["ray up"] = time.monotonic() - started_at

    def edit_address(self, old: str, new: str) -> None:
        """Replace address *old* with *new* in the operator's cluster.yaml."""
        file = self.machines[OPERATOR].file(f"{SOURCES}/cluster.yaml")
        text = file.read_text()
        assert not re.search(rf"\b{re.escape(new)}\b", text), f"{new} is in cluster.yaml already"
        file.write_text(re.sub(rf"\b{re.escape(old)}\b", new, text))

    def replace_address(self, old: str, new: str) -> None:
        """Replace address *old* with *new* in the operator's cluster.yaml and run `ray up` again."""
        self.edit_address(old, new)
        self.run_as_operator("ray", "up", "-y", "cluster.yaml")

    def await_nodes(self) -> None:
        """Wait until the Ray head lists every sequencer and edge host. Raise MachineError on timeout."""
        deadline = time.monotonic() + (INSTALL_S_MAX if self._installs else NODES_S_MAX)
        while True:
            done = self.machines[HEAD].run_in_shell("ray", "status", check=False)
            if (
                f"/{len(self._sequencers)}.0 sequencer" in done.stdout
                and f"/{len(self._edges)}.0 edge\n" in done.stdout
            ):
                return
            if time.monotonic() > deadline:
                raise MachineError(f"not all hosts joined Ray:\n{done.stdout}{done.stderr}")
            time.sleep(POLL_S)

    def up(self, *options: str) -> None:
        """Run `flashblocks up --address auto` on the Ray head."""
        started_at = time.monotonic()
        words = ("flashblocks", "up", "--address", "auto", "--name", NAME, "--detach", "--json")
        kept = ("--data-dir", DATA_DIRECTORY)
        done = self.machines[HEAD].run(*words, *kept, *options, timeout_s=UP_S_MAX)
        assert json.loads(done.stdout)["name"] == NAME
        self.took_s["flashblocks up"] = time.monotonic() - started_at

    def down(self) -> None:
        """Run `flashblocks down` on the head."""
        started_at = time.monotonic()
        machine = self.machines[HEAD]
        # It fails if it cannot clean a host of the cluster, which a test may have left switched off.
        machine.run("flashblocks", "down", "--name", NAME, check=all(each.is_up for each in self.machines))
        self.took_s["flashblocks down"] = time.monotonic() - started_at

    def ray_down(self) -> None:
        """Stop Ray on all hosts. The head goes first (`ray down`), because it would restart Ray on the workers."""
        started_at = time.monotonic()
        self.run_as_operator("ray", "down", "-y", "cluster.yaml")
        stopping = [
            (
                machine.name,
                subprocess.Popen(machine.wrap_command("flashblocks", "ray", "stop"), stdout=subprocess.DEVNULL),
            )
            for machine in self.machines
            if machine.name in (*self.workers, SPARE) and machine.is_up
        ]
        failed = [name for name, process in stopping if process.wait(RAY_S_MAX) != 0]
        if failed:
            raise MachineError(f"flashblocks ray stop failed on {', '.join(failed)}")
        self.took_s["ray down"] = time.monotonic() - started_at

    def host_of(self, group: str) -> Machine:
        """Return the host on which *group* runs."""
        found = next(each for each in self.endpoints["groups"] if each["name"] == group)
        return self.machines[self.machines.name_at(found["actors"]["conductor"]["host"])]

    def ray_start_command(self, machine: Machine) -> list[str]:
        """Return the command that starts Ray on a rebooted host, for `subprocess`. See docs/how-to/deploy.md."""
        config = yaml.safe_load(self._cluster_yaml())
        if machine.name == HEAD:
            command = config["head_start_ray_commands"][-1]
        else:
            command = config["worker_start_ray_commands"][-1]
        return machine.wrap_command(
            "bash", "-l", "-c", f". ~/.bashrc; {command}", RAY_HEAD_IP=self.machines.address(HEAD)
        )

    def run_as_operator(self, *words: str, operator: str = OPERATOR) -> None:
        """Run a command on an operator's host, in the source directory."""
        self.machines[operator].run("sh", "-c", f'cd {SOURCES} && exec "$@"', "sh", *words, timeout_s=INSTALL_S_MAX)

    def _cluster_yaml(self, launcher: Path = CLUSTER_FILE) -> str:
        """Return cluster.yaml with these hosts' addresses. A second edge host is given by its name."""
        address = self.machines.address
        edges = ",".join((address(self._edges[0]), *self._edges[1:]))
        config = yaml.safe_load(launcher.read_text().replace(f"--edge {EXAMPLE_EDGE_ADDRESS}", f"--edge {edges}"))
        config["provider"] |= {"head_ip": address(HEAD), "worker_ips": [address(name) for name in self.workers]}
        config["auth"]["ssh_user"] = self.machines[HEAD].user.name
        if not self._installs:
            config["setup_commands"] = []
        return str(yaml.safe_dump(config, sort_keys=False))


@cache
def download_packages(tree: Path = REPOSITORY) -> Path:
    """Download the packages of requirements.lock into a directory that the hosts see, and return it."""
    directory = Path(sys.prefix, "downloads")
    locks = ("-r", tree / "requirements.lock"), ("--no-deps", "-r", REPOSITORY / "cli/install/pytest.lock")
    for wanted in (*locks, ("wheel",)):  # pip builds PySyncObj with the last
        subprocess.run([sys.executable, "-m", "pip", "download", "--quiet", *wanted, "-d", directory], check=True)
    return directory


@contextmanager
def deployed(
    *options: str,
    seed: int = 1,
    sequencers: Sequence[str] = SEQUENCERS,
    edges: Sequence[str] = (EDGE,),
    others: Sequence[str] = (SPARE,),
    installs: bool = False,
    user: User = ROOT_USER,
    replaced_sources: Mapping[str, str] | None = None,
) -> Iterator[Deployment]:
    """Deploy a cluster and tear it down on exit. Raise MachineError if a host has leftover files or processes.

    `replaced_sources` has the text that the hosts see in some of the repository's files, until they reboot.
    """
    with Machines((OPERATOR, HEAD, *sequencers, *edges, *others), seed, user) as machines:
        deployment = Deployment(machines, sequencers, edges, installs=installs)
        for machine in machines:
            for name, text in (replaced_sources or {}).items():
                replacement = f"/var/tmp/{name.replace('/', '-')}"
                machine.file(replacement).write_text(text)
                machine.run("mount", "--bind", replacement, str(REPOSITORY / name), as_root=True)
        deployment.capture = Capture(machines) if installs else None
        deployment.ray_up()
        deployment.up(*options)
        yield deployment
        machines.network.heal()
        deployment.down()
        left = [f"{machine.name}: {path}" for machine in machines for path in run_files(machine) if machine.is_up]
        deployment.ray_down()
        left += [f"{machine.name}: {line}" for machine in machines if machine.is_up for line in ray_processes(machine)]
        MEASUREMENTS.append(", ".join(f"{step} {took_s:.0f} s" for step, took_s in deployment.took_s.items()))
        if left:
            raise MachineError("left behind:\n" + "\n".join(left))


def run_root(machine: Machine) -> Path:
    """Return the local path of the directory in which a host's user has the run directories."""
    return machine.file(RUN_ROOT.format(user=machine.user))


def run_files(machine: Machine) -> list[str]:
    """Return the paths under a host's run root."""
    root = run_root(machine)
    return [str(path.relative_to(root)) for path in root.rglob("*")] if root.exists() else []


def ray_processes(machine: Machine) -> list[str]:
    """Return the `ps` lines of Ray's processes on a host."""
    done = machine.run("ps", "-e", "-o", "pid=,args=").stdout.splitlines()
    return [line[:100] for line in done if "/ray/" in line or "ray::" in line]
