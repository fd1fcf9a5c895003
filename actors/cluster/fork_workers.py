"""Sets up forking of Ray's workers: starts the fork server and writes the interpreter launcher script."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from flashblocks.actors.cluster import fork_client
from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.component.registry import EXTERNAL_COMPONENT, PROGRAM_KEY, locate_component

SOCKET_FILE = "f"
LAUNCHER_FILE = "python"
STARTED_FILE = "started"
RESTART_DELAY_S = 0.3
"""Delay before a restarted worker starts, by which time another group has become the leader."""
EVM_COMPONENTS = frozenset({"builder", "fallback-el", "rpc-node"})
WARM_UP = "flashblocks.actors.execution.warm_up:warm_up_process"
OTLP_EXPORTER = "flashblocks.tracing.exporter_config:import_exporter"
OTLP_VARIABLES = frozenset({"OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"})


class ForkedWorkers:
    """A cluster's fork server and the launcher script that sends requests to it."""

    def __init__(self, directory: Path, plan: Sequence[ComponentPlan]) -> None:
        self._socket = directory / SOCKET_FILE
        self._launcher = directory / LAUNCHER_FILE
        self._started = directory / STARTED_FILE
        self._launcher.write_text(
            f"#!/bin/sh\n[ -e {shlex.quote(str(self._started))} ] && sleep {RESTART_DELAY_S}\n"
            f"exec {shlex.quote(sys.executable)} -I -S {shlex.quote(fork_client.__file__)} "
            f'{shlex.quote(sys.executable)} "$@"\n'
        )
        self._launcher.chmod(0o700)
        modules = sorted(
            {
                locate_component(EXTERNAL_COMPONENT if PROGRAM_KEY in each.settings else each.component)[0]
                for each in plan
            }
        )
        if EVM_COMPONENTS & {each.component for each in plan}:
            modules.append(WARM_UP)
        if OTLP_VARIABLES & os.environ.keys():
            modules.append(OTLP_EXPORTER)
        command = [sys.executable, "-P", "-m", "flashblocks.actors.cluster.fork_server", str(self._socket)]
        self._process = subprocess.Popen([*command, *modules], stdin=subprocess.DEVNULL)

    @contextlib.contextmanager
    def as_interpreter(self) -> Iterator[None]:
        """Make Ray start its workers and agents through the launcher script, by replacing `sys.executable`."""
        original = sys.executable
        os.environ[fork_client.SOCKET_VARIABLE] = str(self._socket)
        sys.executable = str(self._launcher)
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
        """Stop the fork server. Running workers are not affected."""
        self._process.kill()
        self._process.wait()
        self._socket.unlink(missing_ok=True)
