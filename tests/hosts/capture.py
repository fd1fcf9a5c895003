"""Looks for a cluster's secrets and tokens in the traffic between its hosts."""

import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.chaos.faults.links import in_network
from tests.hosts.machine import HOME
from tests.hosts.machines import Machines
from tests.support.captured_tokens import find_plain_tokens, find_requests, find_tokens, try_tokens

SECRET_FILES = ("jwt.hex", "raft-password")
SEQUENCER_PORTS = (8543, 8544, 8547, 9545)
EDGE_PORTS = (8080, 8545)


class Capture:
    """Records every frame on the network from now on, in place of any earlier capture."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._path = machines.key.with_name("capture")
        self._secrets: dict[bytes, str] = {}
        machines.network.record(self._path)

    def add_secrets(self, host: str, data_directory: str) -> None:
        """Look for the secrets that a sequencer host has now."""
        for path in (f"{HOME}/.ray/auth_token", *(f"{data_directory}/{name}" for name in SECRET_FILES)):
            text = self._machines[host].run("cat", path).stdout.strip().removeprefix("0x")
            for secret in (text.encode(), bytes.fromhex(text)):
                middle = len(secret) // 2  # two packets may share a secret
                self._secrets |= dict.fromkeys((secret[:middle], secret[middle:]), Path(path).name)

    def exposed_secrets(self) -> set[str]:
        """Return the file names of the secrets that have crossed the network in clear text."""
        assert self._secrets
        with self._frames() as frames:
            return {name for part, name in self._secrets.items() if frames.find(part) >= 0}

    def plain_tokens(self) -> set[str]:
        """Return the tokens on the network that anyone could have used for a minute."""
        with self._frames() as frames:
            return find_plain_tokens(frames)

    def accepted_tokens(self, head: str, sequencers: Sequence[str], edge: str, *options: str) -> list[str]:
        """Try every token so far from the head, and return what was accepted. `options` name the cluster."""
        with self._frames() as frames:
            tokens = find_tokens(frames)
            requests = [request for request in find_requests(frames) if request.token]
        self._machines[head].run("flashblocks", "status", *options, check=False)  # those requests have now been read
        ports = [f"{self._machines.address(name)}:{port}" for name in sequencers for port in SEQUENCER_PORTS]
        ports += [f"{self._machines.address(edge)}:{port}" for port in EDGE_PORTS]
        print(f"trying {len(tokens)} tokens, of which {len({each.token for each in requests})} have their request")
        with self._machines[head].network_namespace.open() as network, in_network(network):
            return try_tokens(tokens, requests, ports)

    @contextmanager
    def _frames(self) -> Iterator[mmap.mmap]:
        with self._path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as frames:
            yield frames
