"""Run bare Raft members as local processes that tests and benchmarks can start, kill, pause and query."""

import asyncio
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, Final

import msgspec

from tests.raft.member import Load, MemberConfig
from tests.support.ports import free_ports

READY_TIMEOUT_S: Final = 60.0
REQUEST_TIMEOUT_S: Final = 10.0
STOP_TIMEOUT_S: Final = 5.0
LINE_BYTES_MAX: Final = 64 * 1024 * 1024
POLL_S: Final = 0.002


class MemberProcess:
    """A running member process and the reports that it has emitted."""

    def __init__(
        self, name: str, process: asyncio.subprocess.Process, on_report: Callable[[str, dict[str, Any]], None]
    ):
        self.name = name
        self.process = process
        self.reports: list[dict[str, Any]] = []
        self._on_report = on_report
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self._ids = count()
        self.ready = asyncio.Event()
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            report = msgspec.json.decode(line)
            if "reply" in report:
                self._replies.pop(report["reply"]).set_result(report["result"])
                continue
            self.reports.append(report)
            self._on_report(self.name, report)
            if "ready" in report:
                self.ready.set()

    async def request(self, kind: str, **more: Any) -> Any:
        """Send a request and return the response; raises TimeoutError."""
        assert self.process.stdin is not None
        number = next(self._ids)
        reply = self._replies[number] = asyncio.get_running_loop().create_future()
        self.process.stdin.write(msgspec.json.encode({"id": number, "ask": kind, **more}) + b"\n")
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            return await reply

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the member's process if it is still running."""
        if self.process.returncode is None:
            self.process.send_signal(number)

    async def stop(self) -> None:
        """Stop the member gracefully, killing it after a timeout."""
        if self.process.returncode is None and self.process.stdin is not None:
            self.process.stdin.close()
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await self.process.wait()
            except TimeoutError:
                self.process.kill()
        await self.process.wait()
        await self._reading


class LocalCluster:
    """Members "sequencer-0", … on free loopback ports, each with its own directory below `directory`.

    `program` gives the interpreter's arguments before the configuration file; `config` gives `MemberConfig` fields.
    """

    def __init__(
        self, directory: Path, members: int = 5, *, program: Sequence[str] = ("-m", "tests.raft.member"), **config: Any
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._program = program
        self._config = config
        names = [f"sequencer-{number}" for number in range(members)]
        self.peers = dict(zip(names, (f"127.0.0.1:{port}" for port in free_ports(members)), strict=True))
        self._password_hex = secrets.token_hex(32)
        self.members: dict[str, MemberProcess] = {}
        self.sources: dict[str, Path] = {}
        """The checkouts from which members start, if not from this one."""
        self.acked: list[tuple[str, dict[str, Any]]] = []

    async def __aenter__(self) -> LocalCluster:
        """Start all members and wait until each serves its port."""
        try:
            await asyncio.gather(*(self.start(name) for name in self.peers))
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop all members."""
        await self.close()

    async def start(self, name: str) -> MemberProcess:
        """Start or restart one member."""
        config = MemberConfig(
            node_id=name,
            peers=self.peers,
            data_dir=str(self.data_dir(name)),
            password_hex=self._password_hex,
            **self._config,
        )
        path = self._directory / f"{name}.json"
        path.write_bytes(msgspec.json.encode(config))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *self._program,
            str(path),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
            cwd=self.sources.get(name),
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        )
        member = self.members[name] = MemberProcess(name, process, self._on_report)
        async with asyncio.timeout(READY_TIMEOUT_S):
            await member.ready.wait()
        return member

    def data_dir(self, name: str) -> Path:
        """Return the directory of a member's journal."""
        return self._directory / name

    def _on_report(self, name: str, report: dict[str, Any]) -> None:
        if "acked" in report:
            self.acked.append((name, report))

    async def acked_after(
        self, moment: float, timeout_s: float, excluding: str | None = None
    ) -> tuple[str, dict[str, Any]]:
        """Wait for the first flashblock acknowledged after `moment` by a member other than `excluding`."""
        async with asyncio.timeout(timeout_s):
            while True:
                for name, report in reversed(self.acked):
                    if report["at"] <= moment:
                        break
                    if name != excluding:
                        return min(
                            (
                                (member_name, ack)
                                for member_name, ack in self.acked
                                if ack["at"] > moment and member_name != excluding
                            ),
                            key=lambda item: float(item[1]["at"]),
                        )
                await asyncio.sleep(POLL_S)

    async def kill(self, name: str) -> float:
        """SIGKILL a member and return the monotonic time of the signal."""
        moment = time.monotonic()
        self.members[name].signal(signal.SIGKILL)
        await self.members[name].stop()
        return moment

    async def set_load(self, load: Load) -> None:
        """Change the flashblock rate and size on all members."""
        await asyncio.gather(
            *(member.request("load", load=msgspec.to_builtins(load)) for member in self.members.values())
        )

    async def wait_until_in_sync(self, timeout_s: float) -> list[dict[str, Any]]:
        """Wait until all members have the same state (the load must be off) and return their states."""
        async with asyncio.timeout(timeout_s):
            while True:
                states = await asyncio.gather(*(member.request("state") for member in self.members.values()))
                if all(state == states[0] for state in states):
                    return list(states)
                await asyncio.sleep(POLL_S * 10)

    async def close(self) -> None:
        """Stop every member that is still running."""
        await asyncio.gather(*(member.stop() for member in self.members.values()))
