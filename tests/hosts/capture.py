"""Looks for a cluster's secrets in the traffic between its hosts."""

import mmap
from pathlib import Path

from tests.hosts.machine import HOME
from tests.hosts.machines import Machines

SECRET_FILES = ("jwt.hex", "raft-password")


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
        with self._path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as frames:
            return {name for part, name in self._secrets.items() if frames.find(part) >= 0}
