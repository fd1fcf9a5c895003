"""Private network namespaces: one with only loopback, or a machine with a default route and its neighbour."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.command_line import COMMAND_S_MAX

MACHINE_ADDRESS = "198.51.100.2"
NEIGHBOUR_ADDRESS = "198.51.100.1"


class Namespace(NamedTuple):
    """A network namespace, identified by the process that keeps it alive."""

    pid: int

    def command(self, *words: str | Path) -> list[str]:
        """Return the command line that runs `words` in the namespace."""
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net", *map(str, words)]

    def run(self, *words: str | Path, check: bool = True) -> str:
        """Run a command in the namespace and return its standard output."""
        done = subprocess.run(self.command(*words), capture_output=True, text=True, timeout=COMMAND_S_MAX, check=False)
        assert not check or done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def exposed_ports(self) -> set[int]:
        """Return the TCP and UDP ports on which any process listens beyond loopback."""
        lines = self.run("ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp").splitlines()
        sockets = [line.split()[4].rpartition(":") for line in lines]
        return {int(port) for host, _, port in sockets if not host.startswith(("127.", "[::1]", "[::ffff:127."))}


@contextmanager
def loopback_only() -> Iterator[Namespace]:
    """Yield a namespace without other interfaces, or skip the test if it cannot be created."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "nsenter", "ip", "ss"))):
        pytest.skip("needs root, util-linux and iproute2")
    holder = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        if not process.stdout.readline():
            pytest.skip("cannot create a network namespace")
        yield Namespace(process.pid)


@contextmanager
def machine_and_neighbour() -> Iterator[tuple[Namespace, Namespace]]:
    """Yield the two namespaces, or skip the test if they cannot be created."""
    with loopback_only() as machine, loopback_only() as neighbour:
        machine.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", str(neighbour.pid))
        for namespace, address in ((machine, MACHINE_ADDRESS), (neighbour, NEIGHBOUR_ADDRESS)):
            namespace.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
            namespace.run("ip", "link", "set", "eth0", "up")
        machine.run("ip", "route", "add", "default", "via", NEIGHBOUR_ADDRESS)
        yield machine, neighbour
