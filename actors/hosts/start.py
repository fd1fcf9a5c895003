"""Starts and ends a cluster on many hosts from the command line, without importing Ray there.

The same shape as `actors/cluster/start.py`, so that ``flashblocks up`` shows both alike.  What speaks with Ray are two
short programs, `actors/hosts/join.py` and `actors/hosts/leave.py`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import orjson

from flashblocks.actors.cluster.data_directory import write_atomically
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.progress import ProgressReader
from flashblocks.actors.cluster.ray_environment import TOKEN_PATH_DEFAULT, driver_environment
from flashblocks.actors.cluster.run_directory import RunDirectory, RunState, claim_name
from flashblocks.actors.hosts.spec import REQUEST_FILE, SEED_FILES_DIRECTORY, JoinRequest

TEARDOWN_S_MAX = 120.0


class MissingRayToken(Exception):
    """Ray asks for a token and there is none here."""


class MultiHostClusterHandle:
    """A cluster on many hosts, seen from the command that starts it."""

    def __init__(self, directory: RunDirectory, process: subprocess.Popen[bytes]) -> None:
        self.directory = directory
        self.progress = ProgressReader(directory.progress)
        self.detached = False
        self._process = process

    def detach(self) -> None:
        """Let the cluster live on after us."""
        self.detached = True

    def has_exited(self) -> bool:
        """Whether its start failed, or somebody has ended it."""
        return self._process.poll() not in (None, 0) or not self.directory.state.exists()

    def stop(self) -> None:
        """End the cluster and wait until nothing of it is left."""
        if self._process.poll() is None:
            self._process.terminate()
            self._process.wait()
        if self.directory.state.exists():
            tear_down(self.directory)


def start(
    options: ClusterOptions,
    data_dir: Path | None,
    command_at: float,
    *,
    address: str,
    port_offset: int,
    wait_s: int,
    otlp_url: str,
    install_chain: Callable[[Path], None] | None = None,
) -> MultiHostClusterHandle:
    """Begin to start the cluster in the Ray at *address*; its progress is in ``RunDirectory.progress``.

    `bring` puts the files of a chain that was made here into a directory.
    Raises `OptionsError`, `AlreadyRunning`, `PermissionError`, `NoToken`.
    """
    options.check()
    environment = checked_driver_environment()
    claim = claim_name(options.name)
    try:
        directory = claim.directory
        data = (data_dir or directory.temporary_data).absolute()
        request = JoinRequest(
            options=options,
            address=address,
            data_dir=str(data),
            temporary_data=data_dir is None,
            port_offset=port_offset,
            wait_s=wait_s,
            marker=claim.marker,
            command_at=command_at,
            otlp_url=otlp_url,
        )
        (directory.path / REQUEST_FILE).write_bytes(msgspec.json.encode(request))
        if install_chain is not None:
            install_chain(directory.path / SEED_FILES_DIRECTORY)
        state = RunState(
            name=options.name,
            marker=claim.marker,
            supervisor_pid=0,
            started_at=command_at,
            data_dir=str(data),
            temporary_data=request.temporary_data,
            ports=(),
            ray_address=address,
        )
        write_atomically(directory.state, msgspec.json.encode(state))
        with open(directory.supervisor_log, "ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "flashblocks.actors.hosts.join", directory.name],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return MultiHostClusterHandle(directory, process)
    except BaseException:
        claim.directory.remove()
        raise
    finally:
        claim.release()


class TeardownResult(msgspec.Struct, frozen=True, kw_only=True):
    """What ending a cluster on many hosts did."""

    actors: int = 0
    ended_cleanly: int = 0
    cleaned: list[str] = []
    silent: list[str] = []
    error: str = ""  # why Ray could not be asked


def tear_down(directory: RunDirectory, address: str = "") -> TeardownResult:
    """End the cluster of *directory* on all its hosts and remove what this host has of it.

    Where Ray does not answer any more only this host's files are removed, and the result says so.
    """
    state = directory.read_state()
    address = address or (state.ray_address if state is not None else "auto")
    command = [sys.executable, "-P", "-m", "flashblocks.actors.hosts.teardown", directory.name, address]
    try:
        done = subprocess.run(
            command, env=checked_driver_environment(), capture_output=True, timeout=TEARDOWN_S_MAX, check=False
        )
        result = _parse_teardown_result(done)
    except subprocess.TimeoutExpired:
        result = TeardownResult(error=f"Ray at {address} did not answer within {TEARDOWN_S_MAX:.0f} s")
    directory.remove()
    return result


def _parse_teardown_result(done: subprocess.CompletedProcess[bytes]) -> TeardownResult:
    lines = [line for line in done.stdout.splitlines() if line.startswith(b"{")]  # Ray may print lines of its own
    if done.returncode == 0 and lines:
        return msgspec.convert(orjson.loads(lines[-1]), TeardownResult)
    stderr_lines = done.stderr.decode(errors="replace").strip().splitlines()
    return TeardownResult(error=stderr_lines[-1] if stderr_lines else f"exit status {done.returncode}")


def checked_driver_environment(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The environment of a program that joins Ray; raises `NoToken`.

    A client without the token is refused by Ray too, but only after a minute of trying.
    """
    found = driver_environment(environment)
    if found.get("RAY_AUTH_MODE") == "token" and "RAY_AUTH_TOKEN" not in found:
        path = Path(found.get("RAY_AUTH_TOKEN_PATH") or TOKEN_PATH_DEFAULT).expanduser()
        if not path.is_file():
            raise MissingRayToken(
                f"Ray's token is not at {path}; copy it from another host (flashblocks ray token makes one for a new "
                "cluster), or set RAY_AUTH_MODE=disabled for a Ray without authentication"
            )
    return found
