"""Bare Raft members, one per host, for measuring how latency affects commits and elections."""

import asyncio
import sys
import time
from typing import Any, Final

import msgspec

from tests.hosts.machine import HOME
from tests.hosts.machines import Machines
from tests.hosts.network import REPOSITORY
from tests.raft.local_cluster import LINE_BYTES_MAX, READY_TIMEOUT_S, LocalCluster, MemberProcess
from tests.raft.member import MemberConfig

RAFT_PORT: Final = 5050
DATA_DIRECTORY: Final = f"{HOME}/raft"


class HostedCluster(LocalCluster):
    """A `LocalCluster` with one member on each host, named after that host."""

    def __init__(self, machines: Machines, **config: Any) -> None:
        super().__init__(machines.key.parent / "raft", 0, **config)
        self._machines = machines
        self.peers = {machine.name: f"{machine.address}:{RAFT_PORT}" for machine in machines}

    async def start(self, name: str) -> MemberProcess:
        """Start or restart the member on the host *name*."""
        machine = self._machines[name]
        config = MemberConfig(
            node_id=name,
            peers=self.peers,
            data_dir=DATA_DIRECTORY,
            password_hex=self._password_hex,
            **self._config,
        )
        machine.file(f"{HOME}/member.json").write_bytes(msgspec.json.encode(config))
        process = await asyncio.create_subprocess_exec(
            *machine.wrap_command(
                sys.executable, "-m", "tests.raft.member", f"{HOME}/member.json", PYTHONPATH=str(REPOSITORY)
            ),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
        )
        member = self.members[name] = MemberProcess(name, process, self._on_report)
        async with asyncio.timeout(READY_TIMEOUT_S):
            await member.ready.wait()
        return member

    async def kill(self, name: str) -> float:
        """SIGKILL a member from inside its host, where its pid is valid. Return the monotonic time of the kill."""
        pid = next(report["pid"] for report in self.members[name].reports if "ready" in report)
        moment = time.monotonic()
        self._machines[name].run("kill", "-KILL", str(pid))
        await self.members[name].stop()
        return moment

    async def close(self) -> None:
        """Stop every member and delete its data."""
        await super().close()
        for machine in self._machines:
            machine.run("rm", "-rf", DATA_DIRECTORY)
