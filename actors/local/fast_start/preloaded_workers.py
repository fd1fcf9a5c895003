"""Starts the worker server, and writes the script that Ray runs in place of the Python interpreter."""

import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.component.registry import EXTERNAL_COMPONENT, PROGRAM_KEY, locate_component
from flashblocks.actors.local.fast_start import worker_launcher

SOCKET_FILE = "f"
LAUNCHER_FILE = "python"
STARTED_FILE = "started"
RESTART_DELAY_S = 0.3
"""Delay before a restarted worker starts, by which time another group has become the leader."""
EVM_COMPONENTS = frozenset({"builder", "fallback-el", "rpc-node"})
SERVER_MODULE = "flashblocks.actors.local.fast_start.worker_server"
WARM_UP = "flashblocks.actors.execution.warm_up:warm_up_process"
OTLP_EXPORTER = "flashblocks.tracing.exporter_config:import_exporter"
OTLP_VARIABLES = frozenset({"OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"})


class PreloadedWorkers:
    """A cluster's worker server and the launcher script that sends requests to it, for the installation *python*."""

    def __init__(self, directory: Path, plan: Sequence[ComponentPlan], python: str = "") -> None:
        python = python or sys.executable
        self._socket = directory / SOCKET_FILE
        self.launcher = directory / LAUNCHER_FILE
        self._started = directory / STARTED_FILE
        self.launcher.write_text(
            f"#!/bin/sh\n[ -e {shlex.quote(str(self._started))} ] && sleep {RESTART_DELAY_S}\n"
            f"export {worker_launcher.SOCKET_VARIABLE}={shlex.quote(str(self._socket))}\n"
            f'exec {shlex.join([python, "-I", "-S", worker_launcher.__file__, python])} "$@"\n'
        )
        self.launcher.chmod(0o700)
        if not os.access(self.launcher, os.X_OK):  # on a file system mounted noexec, workers start the ordinary way
            self.launcher = Path(python)
        modules = sorted(
            {
                locate_component(EXTERNAL_COMPONENT if PROGRAM_KEY in each.settings else each.component)[0]
                for each in plan
            }
        )
        if EVM_COMPONENTS & {each.component for each in plan}:
            modules.append(WARM_UP)
        if any(map(os.environ.get, OTLP_VARIABLES)):
            modules.append(OTLP_EXPORTER)
        self._command = [
            python,
            "-P",
            "-m",
            SERVER_MODULE,
            str(self._socket),
            *modules,
        ]
        self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)

    def reload(self) -> None:
        """Restart the worker server, so that new workers run the code that is installed now."""
        self.stop()
        self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL)

    @contextlib.contextmanager
    def as_interpreter(self) -> Iterator[None]:
        """Make Ray start its workers and agents through the launcher script, by replacing `sys.executable`."""
        original = sys.executable
        sys.executable = str(self.launcher)
        try:
            yield
        finally:
            sys.executable = original

    def mark_started(self) -> None:
        """Mark startup as complete, so that later workers (restarts) first wait for `RESTART_DELAY_S`.

        A restart usually coincides with a failover, from which five new processes would take 0.5 s of CPU time.
        """
        self._started.touch()

    def stop(self) -> None:
        """Stop the worker server. Running workers are not affected."""
        self._process.kill()
        self._process.wait()
        self._socket.unlink(missing_ok=True)
