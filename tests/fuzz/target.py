"""The process under fuzzing, as the tests see it: liveness, memory use and log contents."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from flashblocks.tracing.logs import LINE_BYTES_MAX
from tests.fuzz.whole_group import PORTS, REWINDABLE, Listeners
from tests.support.ports import free_ports

START_S_MAX = 90.0
KNOWN_WEBSOCKETS_ASSERTION = b"assert not self.eof_sent"
"""Marks a harmless traceback that `websockets` logs when it rejects a peer that has already disconnected."""


class FuzzTarget:
    """A sequencer group running in a child process."""

    def __init__(self, process: asyncio.subprocess.Process, listening: Listeners, directory: Path) -> None:
        self.process = process
        self.listening = listening
        self._directory = directory
        self.secret = bytes.fromhex((directory / "jwt.hex").read_text())
        self.raft_password = (directory / "raft-password").read_bytes().strip()

    @property
    def rss_mib(self) -> int:
        """The resident memory of the process in MiB."""
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return pages * 4096 // 2**20

    def log_tail(self) -> str:
        lines = (self._directory / "log").read_text(errors="replace").splitlines()
        return "\n".join(line[:300] for line in lines[-60:])

    def log_problems(self) -> list[str]:
        """Return the problems that no peer may cause: process exit, logged exceptions, and oversized log lines."""
        lines = (self._directory / "log").read_bytes().splitlines()
        wrong = [f"a line of {len(line)} bytes: {line[:200]!r}" for line in lines if len(line) > LINE_BYTES_MAX]
        bugs = [
            line
            for line in lines
            if (b"Traceback" in line or b'"exception"' in line) and KNOWN_WEBSOCKETS_ASSERTION not in line
        ]
        wrong += [line.decode(errors="replace")[-3_000:] for line in bugs]
        if self.process.returncode is not None:
            wrong.append(f"process exited with status {self.process.returncode}: {lines[-1:]}")
        return wrong


@asynccontextmanager
async def running_group(
    directory: Path, *, rewindable: bool = False, stderr: int | None = None
) -> AsyncIterator[FuzzTarget]:
    """Run a group in a child process for the duration of the context."""
    with (directory / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tests.fuzz.whole_group", str(directory), *map(str, free_ports(len(PORTS)))),
            cwd=Path(__file__).parents[2],
            env=os.environ | ({REWINDABLE: "1"} if rewindable else {}),
            stdout=asyncio.subprocess.PIPE,
            stderr=log if stderr is None else stderr,
            limit=2**24,
        )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(START_S_MAX):
            line = await process.stdout.readline()
        yield FuzzTarget(process, msgspec.json.decode(line, type=Listeners), directory)
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
