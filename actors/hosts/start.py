"""Starts and stops a multi-host cluster from the CLI, without importing Ray into the CLI process.

The interface matches `actors/local/start.py`, so ``flashblocks up`` handles both kinds of cluster alike. The Ray
calls run in subprocesses: `join.py`, `teardown.py` and `rediscover.py` in this package.
"""

import os
import subprocess
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
import orjson

from flashblocks.actors.cluster.jaeger import head_jaeger_ports
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.ports import largest_cluster_ports
from flashblocks.actors.cluster.progress import FileReader, ProgressReader
from flashblocks.actors.cluster.ray_environment import driver_environment, token_path
from flashblocks.actors.cluster.ray_nodes import watched_addresses, with_cluster_tls
from flashblocks.actors.cluster.reaper import raylet_gcs_addresses
from flashblocks.actors.cluster.run_directory import (
    MARKER_VARIABLE,
    AlreadyRunning,
    RunDirectory,
    RunState,
    claim_name,
    running_clusters,
)
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.cluster.storage.preflight import DirectoryInUse
from flashblocks.actors.component.start_directory import ROOT, absolute_path, own_python, with_absolute_paths
from flashblocks.actors.hosts.known_clusters import fetch_endpoints, forget_cluster, temporary_data_dir
from flashblocks.actors.hosts.ray_options import PORT_MAX
from flashblocks.actors.hosts.ray_watchdog import is_ray_running
from flashblocks.actors.hosts.spec import REQUEST_FILE, SEED_FILES_DIRECTORY, JoinRequest
from flashblocks.tracing.cluster_variables import exported_variables
from flashblocks.wire.durable import write_file

TEARDOWN_S_MAX = 120.0
REDISCOVERY_S_MAX = 60.0


class MissingRayToken(Exception):
    """Ray requires an authentication token, and this machine has none."""


class MultiHostClusterHandle:
    """The CLI's handle on a multi-host cluster that it started."""

    def __init__(self, directory: RunDirectory, process: subprocess.Popen[bytes], marker: str = "") -> None:
        self.directory = directory
        self.progress = ProgressReader(directory.progress)
        self.log = FileReader(directory.supervisor_log)
        self.detached = False
        self._process = process
        self._marker = marker

    def detach(self) -> None:
        """Let the cluster keep running after this process exits."""
        self.detached = True

    def has_exited(self) -> bool:
        """Return whether the start failed or the cluster has been torn down."""
        return self._process.poll() not in (None, 0) or not self.directory.state.exists()

    def stop(self, *, undo: bool = False) -> None:
        """Abort any start in progress and remove what it created. Another run of this name is left alone."""
        if self._process.poll() is None:
            self._process.terminate()
            self._process.wait()
        state = self.directory.read_state()
        if state is None or state.marker != self._marker:
            return
        if (self.directory.path / SPEC_FILE).exists():  # written just before the first actor is created
            tear_down(self.directory, marker=self._marker, undo=undo)
        else:
            self.directory.remove()


def start(
    options: ClusterOptions,
    data_dir: Path | None,
    command_at: float,
    *,
    address: str,
    port_offset: int,
    wait_s: int,
    install_chain: Callable[[Path], None] | None = None,
    omitted: Collection[str] = (),
) -> MultiHostClusterHandle:
    """Start deploying the cluster to the Ray cluster at *address*, and return immediately.

    Progress events go to ``RunDirectory.progress``.

    Args:
        data_dir: Persistent data directory on every host, or None for one that `down` deletes.
        command_at: Unix time in seconds at which the user's command started.
        wait_s: How long to wait for the hosts that the cluster needs.
        install_chain: Called with a directory to write a prebuilt chain, such as a fork, into it.
        omitted: The fields of *options* that the operator did not choose, and that the data directories may.

    Raises:
        OptionsError, AlreadyRunning, PermissionError, MissingRayToken: If the cluster cannot start.
    """
    options.check()
    ports = largest_cluster_ports(port_offset, options.rpc_port)
    if options.jaeger:
        ports = msgspec.structs.replace(ports, jaeger=head_jaeger_ports(port_offset))
    if not all(0 < port <= PORT_MAX for port in ports.all_ports()):
        raise OptionsError(f"--port-offset {port_offset}: every port must be between 1 and {PORT_MAX}")
    if shared := ports.used_twice():
        raise OptionsError(f"--port {options.rpc_port}: another component may need port {shared[0]}; choose another")
    environment = checked_driver_environment()
    claim = claim_name(options.name)
    try:
        directory = claim.directory
        data = absolute_path(data_dir or temporary_data_dir(options.name))
        request = JoinRequest(
            options=options,
            address=address,
            data_dir=str(data),
            temporary_data=data_dir is None,
            port_offset=port_offset,
            wait_s=wait_s,
            marker=claim.marker,
            command_at=command_at,
            otel_variables=exported_variables(os.environ, options.name),
            omitted=tuple(omitted),
        )
        write_file(directory.path / REQUEST_FILE, msgspec.json.encode(request), private=True, durable=False)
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
        write_file(directory.state, msgspec.json.encode(state), durable=False)
        with open(directory.supervisor_log, "ab") as log:
            process = subprocess.Popen(
                [own_python(), "-P", "-m", "flashblocks.actors.hosts.join", directory.name],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return MultiHostClusterHandle(directory, process, claim.marker)
    except BaseException:
        claim.directory.remove()
        raise
    finally:
        claim.release()


class TeardownResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of tearing down a multi-host cluster."""

    actors: int = 0
    ended_cleanly: int = 0
    cleaned: list[str] = []
    silent: list[str] = []
    temporary_data_dir: str = ""  # left on the silent hosts
    others: list[str] = []  # the clusters that Ray still runs
    error: str = ""  # set if Ray could not be reached
    is_still_running: bool = False  # the cluster runs, but Ray could not stop it


def tear_down(directory: RunDirectory, address: str = "", marker: str = "", undo: bool = False) -> TeardownResult:
    """Tear down the cluster of *directory* on all its hosts, and remove the local run directory.

    If Ray does not respond, the result has an `error`, and the local files are removed only if the cluster is gone too.

    Args:
        marker: If given, no other run of the cluster is torn down.
        undo: Whether that run has failed to start, so that the options which it stored must not stay.
    """
    state = directory.read_state()
    address = address or (state.ray_address if state is not None else "auto")
    command = [own_python(), "-P", "-m", "flashblocks.actors.hosts.teardown", directory.name, address, marker]
    if undo or (marker and not directory.endpoints.exists()):
        command.append("--failed-start")
    try:
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=checked_driver_environment(),
            capture_output=True,
            timeout=TEARDOWN_S_MAX,
            check=False,
        )
        result = _parse_teardown_result(done)
    except subprocess.TimeoutExpired:
        result = TeardownResult(error=f"Ray at {address} did not respond within {TEARDOWN_S_MAX:.0f} s")
    if not result.actors and not marker and _is_alive(directory):
        return msgspec.structs.replace(result, is_still_running=True)
    if result.actors:
        forget_cluster(directory.name)
    if directory.is_multi_host() or not directory.is_running():  # a single-machine cluster may have this name too
        directory.remove()
    if result.silent and state is not None and state.temporary_data:
        return msgspec.structs.replace(result, temporary_data_dir=state.data_dir)
    return result


def _is_alive(directory: RunDirectory) -> bool:
    """Return whether a multi-host cluster has a process on this host, or a controller that responds."""
    from flashblocks.actors.cluster.ray_actor import read_pid_file
    from flashblocks.actors.component.processes import is_alive

    state = directory.read_state()
    if state is None or not state.ray_address:
        return False
    if any(is_alive(entry[0]) for entry in map(read_pid_file, directory.pid_dir.glob("*")) if entry):
        return True
    return fetch_endpoints(state) is not None


def find_clusters(name: str | None = None) -> dict[str, RunDirectory]:
    """Return the running clusters by name. If there is none, or *name* is not one, first ask this host's Ray."""
    running = running_clusters()
    if name in running or (running and name is None):
        return running
    rediscover_clusters()
    return running_clusters()


def check_not_deployed(name: str, data_dir: Path | None) -> None:
    """Raise `AlreadyRunning` or `DirectoryInUse` if a multi-host cluster has this name or this data directory."""
    for run in find_clusters(name).values():
        state = run.read_state()
        if state is None or not state.ray_address:
            continue
        if run.name == name:
            raise AlreadyRunning(name)
        if data_dir is not None and data_dir.resolve() == Path(state.data_dir).resolve():
            raise DirectoryInUse(f"{data_dir} is in use by the multi-host cluster {run.name}; choose another directory")


def is_node_of_ray_address() -> bool:
    """Return whether this host is a node of the Ray cluster in `RAY_ADDRESS`, as a pod of KubeRay is.

    A variable that is left over from other work must not delay commands, so no connection is tried. Only the ports are
    compared, because the variable may name the head in another way than the raylet does.
    """
    address = os.environ.get("RAY_ADDRESS")
    if not address:
        return False
    heads = raylet_gcs_addresses(without_variable=MARKER_VARIABLE)  # not those of single-machine clusters
    ports = {each.rpartition(":")[2] for each in heads}
    return bool(ports) if address == "auto" else address.rpartition(":")[2] in ports


def rediscover_clusters() -> None:
    """If Ray runs on this host, restore the run directories that its clusters lack here, as after a reboot."""
    if any(map(is_ray_running, watched_addresses())) or is_node_of_ray_address():
        with suppress(MissingRayToken, subprocess.TimeoutExpired):
            subprocess.run(
                [own_python(), "-P", "-m", "flashblocks.actors.hosts.rediscover"],
                cwd=ROOT,
                env=checked_driver_environment(),
                capture_output=True,
                timeout=REDISCOVERY_S_MAX,
                check=False,
            )


def _parse_teardown_result(done: subprocess.CompletedProcess[bytes]) -> TeardownResult:
    lines = [line for line in done.stdout.splitlines() if line.startswith(b"{")]  # Ray may print lines of its own
    if done.returncode == 0 and lines:
        return msgspec.convert(orjson.loads(lines[-1]), TeardownResult)
    stderr_lines = done.stderr.decode(errors="replace").strip().splitlines()
    return TeardownResult(error=stderr_lines[-1] if stderr_lines else f"exit status {done.returncode}")


def checked_driver_environment(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment for a process in `ROOT` that connects to Ray. Raise `MissingRayToken` without a token.

    Ray also rejects a client without the token, but only after a minute of retries.
    """
    found = driver_environment(with_cluster_tls(with_absolute_paths(environment)))
    if found.get("RAY_AUTH_MODE") == "token" and "RAY_AUTH_TOKEN" not in found:
        path = token_path(found)
        if not path.is_file():
            raise MissingRayToken(
                f"no Ray token at {path}; copy it from another host (flashblocks ray token creates one for a new "
                "cluster), or set RAY_AUTH_MODE=disabled if Ray runs without authentication"
            )
    return found
