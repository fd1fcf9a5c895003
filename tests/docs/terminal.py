"""A reader's terminal: a shell with its own home and working directory, on a machine whose ports are all free."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from tests.docs.pages import ROOT
from tests.system.namespaces import Namespace, loopback_only

COMMAND_S_MAX = 900.0
POLL_S = 0.5
OUTPUT_CHARACTERS_SHOWN = 4000
INTERRUPTED_STATUSES = (0, 128 + signal.SIGINT, -signal.SIGINT)


class Job:
    """A command in a process group of its own, as an interactive shell would start it."""

    def __init__(self, command: str, process: subprocess.Popen[bytes], log: Path) -> None:
        self.command = command
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        """What the command has printed so far, on stdout and stderr."""
        return self._log.read_text(errors="replace")

    def wait(self, *statuses: int) -> str:
        """Wait for the command to exit with one of these statuses, and return its output."""
        status = self.process.wait(COMMAND_S_MAX)
        assert status in statuses, self._describe(f"exited with {status}")
        return self.output

    def wait_until(self, is_ready: Callable[[], object]) -> None:
        """Wait for a condition while the command keeps running."""
        deadline = time.monotonic() + COMMAND_S_MAX
        while not is_ready():
            assert self.process.poll() is None, self._describe(f"exited with {self.process.returncode}")
            assert time.monotonic() < deadline, self._describe("did not become ready")
            time.sleep(POLL_S)

    def interrupt(self) -> str:
        """Press Ctrl-C, wait for the command to exit, and return its output."""
        assert self.process.poll() is None, self._describe(f"exited with {self.process.returncode}")
        os.killpg(self.process.pid, signal.SIGINT)
        return self.wait(*INTERRUPTED_STATUSES)

    def _describe(self, what: str) -> str:
        return f"`{self.command}` {what}:\n{self.output[-OUTPUT_CHARACTERS_SHOWN:]}"


class Terminal:
    """Runs command lines with the project's virtual environment activated. Exported variables persist."""

    def __init__(self, home: Path, run_root: Path, machine: Namespace) -> None:
        self.home = home
        self._run_root = run_root
        self._machine = machine
        self._jobs: list[Job] = []
        self._foreground_cluster: Job | None = None
        inherited = {name: value for name, value in os.environ.items() if not re.match("XDG_|PYTEST_|MAKE", name)}
        self.variables = inherited | {
            "HOME": str(home),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "MAKEFLAGS": f"VENV={sys.prefix} STAMP=",  # make uses the running installation, and does not reinstall it
            "PYTHONUNBUFFERED": "1",
            ROOT_VARIABLE: str(run_root),
        }
        (home / "Makefile").symlink_to(ROOT / "Makefile")

    def start(self, command: str) -> Job:
        """Start a command and leave it running."""
        log = self.home / f".output-{len(self._jobs)}"
        with log.open("wb") as output:
            process = subprocess.Popen(
                self._machine.command("bash", "-e", "-o", "pipefail", "-c", command),
                cwd=self.home,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                process_group=0,
            )
        self._jobs.append(Job(command, process, log))
        return self._jobs[-1]

    def run(self, command: str, status: int = 0) -> str:
        """Run a command to its end, check its exit status, and return its output."""
        saved = self.home / ".variables"
        output = self.start(f"trap 'env -0 > {saved}' EXIT; {command}").wait(status)
        self.variables = dict(entry.split("=", 1) for entry in saved.read_text().split("\0") if entry)
        return output

    def up(self, command: str) -> str:
        """Stop the clusters of earlier examples, then run a command that starts one, and wait until it is healthy."""
        self.stop_clusters()
        if "--detach" in command:
            return self.run(command)
        job = self._foreground_cluster = self.start(command)
        job.wait_until(lambda: self._clusters() and self.start("flashblocks status").process.wait() == 0)
        return job.output

    def stop_clusters(self) -> None:
        """Stop the cluster in the foreground with Ctrl-C, and any other with `flashblocks down`."""
        job, self._foreground_cluster = self._foreground_cluster, None
        if job is not None and self._clusters():
            job.interrupt()
        elif job is not None:  # an example has stopped it
            job.wait(0)
        for name in self._clusters():
            self.run(f"flashblocks down --name {name}")

    def close(self) -> None:
        """Stop everything that is still running."""
        try:
            self.stop_clusters()
        finally:
            for job in self._jobs:
                if job.process.poll() is None:
                    os.killpg(job.process.pid, signal.SIGKILL)
                    job.process.wait()

    def _clusters(self) -> list[str]:
        return [path.parent.name for path in self._run_root.glob("*/endpoints.json")]


@contextmanager
def open_terminal(home: Path) -> Iterator[Terminal]:
    """Yield a terminal in a network namespace, so that no example can reach a chain that runs on this machine."""
    with tempfile.TemporaryDirectory(prefix="fb-") as run_root, loopback_only() as machine:  # short, for Ray's sockets
        terminal = Terminal(home, Path(run_root), machine)
        try:
            yield terminal
        finally:
            terminal.close()
