"""Actor that starts, monitors and stops an external binary, and writes its output to a log file.

If the binary exits, the actor fails, and Ray restarts both. If the actor is killed, the kernel kills the binary.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from yarl import URL

from flashblocks.actors.component.options import Group, Host, LogLevel, Name
from flashblocks.actors.component.process import CannotStart
from flashblocks.actors.component.service_variables import is_service_link
from flashblocks.actors.component.start_directory import START_VARIABLE, absolute_path, start_directory
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.external.bootstrap import BootstrapSpec, bootstrap_cluster
from flashblocks.actors.external.jaeger_failovers import FailoverKeeper, KeeperSpec
from flashblocks.actors.external.jaeger_history import HistorySender
from flashblocks.actors.external.output import ProgramOutput
from flashblocks.actors.external.readiness import wait_until_ready
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.http_proxy import no_proxy_variables
from flashblocks.tracing.logs import Logger
from flashblocks.wire.urls import redact_secrets

PARENT_DEATH_WRAPPER = (
    "import ctypes, os, sys; ctypes.CDLL(None).prctl(1, 9, 0, 0, 0); "  # PR_SET_PDEATHSIG, SIGKILL
    "os.execv(sys.argv[1], sys.argv[1:])"
)
"""Python code that execs the binary after asking the kernel to kill it when the parent process dies."""
PARENT_PATH_PATTERN = re.compile(r"(-[^=]+=)?(\.\./.*)")
"""An argument such as ``../file`` or ``--flag=../file``, whose file outlasts the directory that it starts from."""
START_S_MAX = 60.0
HELP_S_MAX = 10.0
STOP_S_MAX = 2.0
POLL_S = 0.05
PREPARED_MARKER = "prepared"
"""Marker created once the prepare command has succeeded, so that it runs only once."""


class ProgramSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How to run an external binary, as resolved by `flashblocks.actors.external.programs`."""

    seat: str
    prepare: list[str]
    command: list[str]
    url: str
    """The address that accepts connections once the binary is up."""
    log_path: str
    if_known: list[str] = []
    """Flags that are dropped from the command unless the binary's `--help` lists them."""
    files: dict[str, str] = {}
    """Contents of the files to write into the data directory, by file name."""
    environment: dict[str, str] = {}
    """Variables to add to the binary's environment."""
    after: str = ""
    """Readiness probe (see `wait_until_ready`) that must pass before the binary starts; empty for none."""
    awaited: str = ""
    """Suggested command line for a binary that the operator runs; `command` then starts a relay to it."""
    founding: BootstrapSpec | None = None
    """Cluster bootstrap to perform; set only for the first op-conductor."""
    failover_keeper: KeeperSpec | None = None
    """The failovers to keep in the binary; set only for Jaeger."""


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the actor that runs an external binary."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    data_dir: Annotated[str, Meta(description="Data directory of the external binary")]
    log_level: LogLevel = "info"
    genesis_hash: Annotated[
        str,
        Meta(description="Genesis block hash; accepted because the cluster passes it to every component, but unused"),
    ] = ""
    program: Annotated[ProgramSpec, Meta(description="How to start the external binary")]


class ExternalBinary:
    """Runs an external binary in place of one built-in component."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        self.settings = settings
        self._program = msgspec.structs.replace(
            settings.program,
            prepare=_with_absolute_paths(settings.program.prepare),
            command=_with_absolute_paths(settings.program.command),
        )
        self._log = log
        self._platform = platform
        self._process: subprocess.Popen[bytes] | None = None
        self._output: ProgramOutput | None = None
        self._tasks = Tasks()
        self._prepared = os.path.join(settings.data_dir, PREPARED_MARKER)

    @property
    def pid(self) -> int:
        """Process id of the binary, which drills kill or suspend."""
        assert self._process is not None
        return self._process.pid

    async def start(self) -> None:
        """Start the binary and wait until it accepts connections; raise CannotStart with its log tail on failure."""
        os.makedirs(self.settings.data_dir, exist_ok=True)
        self._write_files()
        if self._program.prepare and not os.access(self._prepared, os.F_OK):
            self._spawn(self._program.prepare)
            await self._wait_until_ready(None)
            os.mkdir(self._prepared)
        if self._program.after:
            await wait_until_ready(self._program.after, self._platform)
        self._spawn(await asyncio.to_thread(self._drop_unsupported_flags, self._program.command))
        await self._wait_until_ready(URL(self._program.url))
        self._log.info(
            "external binary is serving", program=self._program.command[0], pid=self.pid, url=self._program.url
        )

    async def run(self) -> None:
        """Monitor the binary, and raise CannotStart when it exits."""
        assert self._process is not None
        if self._program.founding is not None:
            self._tasks.spawn(bootstrap_cluster(self._program.founding, self._log, self._platform), "found")
        if self._program.failover_keeper is not None:
            self._tasks.spawn(FailoverKeeper(self._program.failover_keeper).run(), "keep failovers")
            self._tasks.spawn(HistorySender(self._program.failover_keeper).send_directory(), "send earlier traces")
        while self._process.poll() is None:  # noqa: ASYNC110 – Popen has no awaitable exit
            await asyncio.sleep(POLL_S)
        raise CannotStart(self._exit_message(self._program.command))

    async def close(self) -> None:
        """Stop the binary with SIGTERM, then with SIGKILL after `STOP_S_MAX`."""
        await self._tasks.close()
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()
            try:
                await asyncio.to_thread(self._process.wait, STOP_S_MAX)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        if self._output is not None:
            self._output.close()

    def status(self) -> dict[str, Any]:
        """Return the component's identity; any further status must be queried from the binary itself."""
        return {"component": self._program.seat, "name": self.settings.name, "group": self.settings.group}

    def _drop_unsupported_flags(self, command: list[str]) -> list[str]:
        """Return `command` without the optional flags that this version of the binary does not support."""
        if not self._program.if_known:
            return command
        try:
            result = subprocess.run([command[0], "--help"], capture_output=True, timeout=HELP_S_MAX, check=False)
        except OSError, subprocess.TimeoutExpired:
            return command  # starting the binary will report the problem
        help_text = (result.stdout + result.stderr).decode(errors="replace")
        unknown = tuple(f"{flag}=" for flag in self._program.if_known if flag not in help_text)
        return [word for word in command if not word.startswith(unknown)] if unknown else command

    def _write_files(self) -> None:
        for name, content in self._program.files.items():
            Path(self.settings.data_dir, name).write_text(content)

    def _spawn(self, command: list[str]) -> None:
        program = shutil.which(command[0])
        if program is None:
            raise CannotStart(f"{command[0]}: program not found or not executable")
        self._output = self._output or ProgramOutput(Path(self._program.log_path))
        inherited = {name: value for name, value in os.environ.items() if not is_service_link(name, value)}
        inherited.pop(START_VARIABLE, None)
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", PARENT_DEATH_WRAPPER, program, *command[1:]],
            cwd=self._working_directory(),
            stdin=subprocess.DEVNULL,
            stdout=self._output.descriptor,
            stderr=subprocess.STDOUT,
            env={**inherited, **no_proxy_variables(os.environ), **self._program.environment},
        )

    def _working_directory(self) -> str:
        """Return the start directory while it exists, because a user's program may open any path relative to it."""
        directory = start_directory() or os.curdir
        return directory if os.path.isdir(directory) and self._program.seat != "jaeger" else self.settings.data_dir

    async def _wait_until_ready(self, url: URL | None) -> None:
        """Wait until the process accepts connections at `url` or, if `url` is None, exits successfully."""
        assert self._process is not None
        command = self._program.prepare if url is None else self._program.command
        try:
            async with asyncio.timeout(START_S_MAX):
                while True:
                    status = self._process.poll()
                    if status == 0 and url is None:
                        return
                    if status is not None:
                        raise CannotStart(self._exit_message(command))
                    if url is not None and await _accepts_connections(url):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise CannotStart(f"{command[0]} is not accepting connections at {url}; {self._log_tail()}") from None

    def _exit_message(self, command: list[str]) -> str:
        assert self._process is not None
        return f"{command[0]} exited with status {self._process.returncode}; {self._log_tail()}"

    def _log_tail(self) -> str:
        assert self._output is not None
        return redact_secrets(self._output.tail())


def _with_absolute_paths(command: list[str]) -> list[str]:
    """Return *command* with its program, and the files outside the start directory, independent of that directory."""
    found = []
    for index, word in enumerate(command):
        if index == 0 and os.sep in word:
            found.append(str(absolute_path(word, start_directory())))
        elif (match := PARENT_PATH_PATTERN.fullmatch(word)) and os.path.exists(
            path := absolute_path(match[2], start_directory())  # otherwise it may be other text, such as a script
        ):
            found.append(f"{match[1] or ''}{path}")
        else:
            found.append(word)
    return found


async def _accepts_connections(url: URL) -> bool:
    try:
        _, writer = await asyncio.open_connection(url.host, url.port)
    except OSError:
        return False
    writer.close()
    return True
