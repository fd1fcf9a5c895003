"""A program of somebody else in one of the cluster's seats: started, watched, ended; its output in a file.

When the program ends, so does the actor, which Ray starts again, and the program with it. When the actor is killed, the
kernel kills the program.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
from yarl import URL

from flashblocks.actors.component.process import CannotStart
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.seats.founding import Founding, found
from flashblocks.actors.seats.waiting import until_answered

DIES_WITH_US = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(1, 9, 0, 0, 0); "  # PR_SET_PDEATHSIG, SIGKILL
    "os.execv(sys.argv[1], sys.argv[1:])"
)
"""Run between us and the program: the kernel then kills it when our process is killed."""
START_S_MAX = 60.0
HELP_S_MAX = 10.0
END_S_MAX = 2.0
POLL_S = 0.05
PREPARED = "prepared"
"""Is made when what comes before the program has ended well: it is not needed again."""
LOG_BYTES_MAX = 64 * 1024 * 1024
TOLD_LINES = 12
TOLD_BYTES_MAX = 4096


class Hosted(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to run, as `flashblocks.actors.seats.programs` has worked it out."""

    seat: str
    prepare: list[str]
    command: list[str]
    url: str
    """Where it answers when it is up."""
    log_path: str
    if_known: list[str] = []
    """Flags of the command that are left out where the program's `--help` does not name them."""
    files: dict[str, str] = {}
    """What it wants to find in its data directory, by name."""
    after: str = ""
    """What has to be answered before it is started (`flashblocks.actors.seats.waiting`); empty: nothing."""
    awaited: str = ""
    """How the operator may start the program that he runs himself; the command is a relay to it then."""
    founding: Founding | None = None
    """What the first of some conductors has to do."""


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Every setting of a seat."""

    name: str
    group: int = 0
    host: str = "127.0.0.1"
    data_dir: str
    log_level: str = "info"
    genesis_hash: str = ""
    program: Hosted


class Seat:
    """One program in one seat."""

    def __init__(self, settings: Settings, log: Any) -> None:
        self.settings, self._hosted, self._log = settings, settings.program, log
        self._process: subprocess.Popen[bytes] | None = None
        self._tasks = Tasks()
        self._prepared = os.path.join(settings.data_dir, PREPARED)

    @property
    def pid(self) -> int:
        """The program's process: what a drill kills or stops."""
        assert self._process is not None
        return self._process.pid

    async def start(self) -> None:
        """Run the program until it answers; raises CannotStart with the last lines that it wrote."""
        os.makedirs(self.settings.data_dir, exist_ok=True)
        self._write_files()
        if self._hosted.prepare and not os.access(self._prepared, os.F_OK):
            self._begin(self._hosted.prepare)
            await self._until_up(None)
            os.mkdir(self._prepared)
        if self._hosted.after:
            await until_answered(self._hosted.after)
        self._begin(await asyncio.to_thread(self._known, self._hosted.command))
        await self._until_up(URL(self._hosted.url))
        self._log.info("the program serves", program=self._hosted.command[0], pid=self.pid, url=self._hosted.url)

    async def run(self) -> None:
        """Watch the program; its end is the actor's."""
        assert self._process is not None
        if self._hosted.founding is not None:
            self._tasks.spawn(found(self._hosted.founding, self._log), "found")
        while self._process.poll() is None:  # noqa: ASYNC110 – the kernel tells it to nobody's loop
            await asyncio.sleep(POLL_S)
        raise CannotStart(self._words(self._hosted.command))

    async def close(self) -> None:
        """End the program: politely, then for good."""
        await self._tasks.close()
        if self._process is None or self._process.poll() is not None:
            return
        self._process.terminate()
        try:
            await asyncio.to_thread(self._process.wait, END_S_MAX)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def status(self) -> dict[str, Any]:
        """That it runs; the rest is asked of the program."""
        return {"component": self._hosted.seat, "name": self.settings.name, "group": self.settings.group}

    def _known(self, command: list[str]) -> list[str]:
        """The command without the flags that this release of the program does not have (any more, or yet)."""
        if not self._hosted.if_known:
            return command
        try:
            asked = subprocess.run([command[0], "--help"], capture_output=True, timeout=HELP_S_MAX, check=False)
        except (OSError, subprocess.TimeoutExpired):
            return command  # what is wrong with it, its start will say
        told = (asked.stdout + asked.stderr).decode(errors="replace")
        unknown = tuple(f"{flag}=" for flag in self._hosted.if_known if flag not in told)
        return [word for word in command if not word.startswith(unknown)] if unknown else command

    def _write_files(self) -> None:
        for name, content in self._hosted.files.items():
            Path(self.settings.data_dir, name).write_text(content)

    def _begin(self, command: list[str]) -> None:
        program = shutil.which(command[0])
        if program is None:
            raise CannotStart(f"{command[0]}: there is no such program here, or it may not be run")
        log_path = Path(self._hosted.log_path)
        if log_path.exists() and log_path.stat().st_size > LOG_BYTES_MAX:
            os.replace(log_path, log_path.with_suffix(".1"))
        whole = [sys.executable, "-I", "-S", "-c", DIES_WITH_US, program, *command[1:]]
        with open(log_path, "ab") as output:
            self._process = subprocess.Popen(whole, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)

    async def _until_up(self, url: URL | None) -> None:
        """Wait until the program takes connections there or, without an address, until it has ended well."""
        assert self._process is not None
        command = self._hosted.prepare if url is None else self._hosted.command
        try:
            async with asyncio.timeout(START_S_MAX):
                while True:
                    status = self._process.poll()
                    if status == 0 and url is None:
                        return
                    if status is not None:
                        raise CannotStart(self._words(command))
                    if url is not None and await _answers(url):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise CannotStart(f"{command[0]} does not answer at {url}; {self._last_lines()}") from None

    def _words(self, command: list[str]) -> str:
        assert self._process is not None
        return f"{command[0]} ended with status {self._process.returncode}; {self._last_lines()}"

    def _last_lines(self) -> str:
        with open(self._hosted.log_path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TOLD_BYTES_MAX))
            lines = file.read().decode(errors="replace").splitlines()[-TOLD_LINES:]
        return "\n  ".join([f"the end of {self._hosted.log_path}:", *lines])


async def _answers(url: URL) -> bool:
    try:
        _, writer = await asyncio.open_connection(url.host, url.port)
    except OSError:
        return False
    writer.close()
    return True
