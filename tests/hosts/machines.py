"""Several simulated hosts on one machine, connected by a software switch.

`with Machines([...]) as machines:` creates them and removes everything on exit. This needs root, iproute2, the OpenSSH
server and client, util-linux and /dev/net/tun; `missing_requirement()` reports what is absent.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.hosts.machine import ROOT_USER, Machine, User, generate_key
from tests.hosts.network import Network, free_subnet

PREFIX = "fbh-"
ROOT = Path("/tmp")  # short, because Ray's socket paths are limited to 107 bytes
OUTSIDE = "outside"
OUTSIDE_NUMBER = 1
FIRST_NUMBER = 11
REQUIRED_PROGRAMS = (
    "ip",
    "setpriv",
    "unshare",
    "nsenter",
    "mount",
    "ssh",
    "ssh-keygen",
    "/usr/sbin/sshd",
    "curl",
    "ps",
)
KEEP_LOGS_VARIABLE = "FLASHBLOCKS_HOSTS_KEEP"  # names a directory to which the hosts' logs are copied before removal


def missing_requirement() -> str | None:
    """Return the reason why this machine cannot create hosts, or None if it can."""
    if os.geteuid() != 0:
        return "hosts need root, for network namespaces"
    lacking = [name for name in REQUIRED_PROGRAMS if shutil.which(name) is None]
    if lacking:
        return f"hosts need {', '.join(lacking)} (Debian: curl, iproute2, openssh-server, openssh-client, procps)"
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return "hosts need /dev/net/tun"
    tried = subprocess.run(
        ["unshare", "--net", "--pid", "--mount", "--uts", "--ipc", "--fork", "true"], capture_output=True, check=False
    )
    return None if tried.returncode == 0 else f"hosts need namespaces: {tried.stderr.decode().strip()}"


class Machines:
    """A set of simulated hosts, by name, and their network. This process is the network's host `outside`."""

    def __init__(self, names: Sequence[str], seed: int = 1, user: User = ROOT_USER) -> None:
        self.names = list(names)
        self.network: Network
        self.outside_address = ""
        self._seed = seed
        self._user = user
        self._machines: dict[str, Machine] = {}
        self._root = Path()
        self._stack = ExitStack()

    def __getitem__(self, name: str) -> Machine:
        return self._machines[name]

    def __iter__(self) -> Iterator[Machine]:
        return iter(self._machines.values())

    @property
    def key(self) -> Path:
        """The private SSH key that every host accepts for its user."""
        return self._root / "id_ed25519"

    def __enter__(self) -> Machines:
        _remove_stale_directories()
        with ExitStack() as stack:
            self._root = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=ROOT))
            stack.callback(shutil.rmtree, self._root)
            if folder := os.environ.get(KEEP_LOGS_VARIABLE):
                stack.callback(self.save_logs, Path(folder))
            generate_key(self.key)
            self.network = stack.enter_context(Network(self._seed))
            subnet = free_subnet()
            self.outside_address = f"{subnet}.{OUTSIDE_NUMBER}"
            # Ten characters unique to this run; the limit is fifteen.
            device = "fb" + self._root.name.rpartition("-")[2]
            self.network.plug(OUTSIDE, f"{device}{OUTSIDE_NUMBER}", None, f"{self.outside_address}/24")
            addresses = {name: f"{subnet}.{FIRST_NUMBER + place}" for place, name in enumerate(self.names)}
            for place, name in enumerate(self.names):
                port = f"{device}{FIRST_NUMBER + place}"
                machine = Machine(name, addresses[name], port, self._root / name, self.network, self._user)
                self._machines[name] = machine
                machine.prepare(self.key, addresses)
                stack.callback(machine.kill)
                machine.boot()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def address(self, name: str) -> str:
        """Return the address of the host *name*."""
        return self._machines[name].address

    def name_at(self, address: str) -> str:
        """Return the name of the host at *address*. Raise KeyError if there is none."""
        return {machine.address: name for name, machine in self._machines.items()}[address]

    def save_logs(self, folder: Path) -> None:
        """Copy each host's logs and traces to a directory of its name in *folder*."""
        for machine in self._machines.values():
            for path in machine.private.rglob("*"):
                if (
                    path.is_file()
                    and not path.is_symlink()
                    and path.suffix in (".log", ".jsonl", ".out", ".err", ".json")
                ):
                    target = folder / machine.name / path.relative_to(machine.private)
                    target.parent.mkdir(parents=True, exist_ok=True)
                    with suppress(FileNotFoundError):  # a running host has removed it
                        shutil.copy(path, target)


def _remove_stale_directories() -> None:
    """Remove the directories of killed test runs. Their processes, devices and mounts are already gone."""
    for path in ROOT.glob(f"{PREFIX}*"):
        made_by = re.fullmatch(rf"{PREFIX}(\d+)-.*", path.name)
        if made_by and not Path(f"/proc/{made_by[1]}").exists():
            shutil.rmtree(path, ignore_errors=True)
