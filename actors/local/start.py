"""Starts a cluster in the background: claims its name, reserves ports, launches reaper and supervisor.

The starter (the ``flashblocks`` command) imports neither Ray nor the EVM. It passes its plan to the supervisor as files
in the run directory. The supervisor monitors the starter through a liveness pipe: end of file without the message
``detach`` means that the starter died, and stops the cluster.
"""

import fcntl
import os
import signal
import subprocess
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec

from flashblocks.actors.cluster import reaper
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.jaeger import choose_jaeger_ports, span_variables
from flashblocks.actors.cluster.placement import LOOPBACK, http_url
from flashblocks.actors.cluster.plan import ClusterOptions, ComponentPlan, OptionsError, build_plan
from flashblocks.actors.cluster.port_reservation import is_reserved, try_reserve
from flashblocks.actors.cluster.ports import (
    RPC_PORT,
    ClusterPorts,
    NoFreePorts,
    can_listen,
    choose_ports,
    cluster_ports,
    standard_ports,
)
from flashblocks.actors.cluster.progress import FileReader, ProgressReader, ProgressWriter
from flashblocks.actors.cluster.ray_environment import (
    TOKEN_FILE,
    local_ray_environment,
    missing_dashboard_extra,
)
from flashblocks.actors.cluster.ray_nodes import without_generated_tls
from flashblocks.actors.cluster.run_directory import (
    ENDPOINTS_FILE,
    MARKER_VARIABLE,
    NameClaim,
    RunDirectory,
    RunState,
    claim_name,
    clean_after_crash,
    ports_of_running_clusters,
    run_root,
)
from flashblocks.actors.cluster.size import SIZE_FILE, encode_size
from flashblocks.actors.cluster.storage.data_directory import (
    CustomGenesis,
    check_chain,
    prepare_data_directory,
    write_secret,
)
from flashblocks.actors.cluster.storage.own_files import check_names_are_free
from flashblocks.actors.cluster.storage.preflight import (
    check_disk_space,
    check_external_binaries,
    check_host,
    lock_data_directory,
)
from flashblocks.actors.cluster.storage.stored_cluster import (
    NOTE_EVENT,
    StoredCluster,
    read_stored_cluster,
    reconcile,
)
from flashblocks.actors.cluster.storage.stored_history import announce_override, check_local_history
from flashblocks.actors.component import real_time as time
from flashblocks.actors.component.dev_chain import is_dev_genesis
from flashblocks.actors.component.override_file import StoredOverride
from flashblocks.actors.component.start_directory import ROOT, absolute_path, detached_environment, own_python
from flashblocks.actors.local.firewall import remove_stale_tables
from flashblocks.tracing.cluster_variables import cluster_variables
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.wire.durable import make_directory, write_file

DETACH_MESSAGE = b"detach"
STOP_S_MAX = 20.0
KILL_S_MAX = 10.0
STOP_POLL_S = 0.05
PORT_CHOICES_MAX = 32  # more than there are blocks of ports


class LaunchSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The supervisor's input (``options.json``)."""

    options: ClusterOptions
    plan: list[ComponentPlan]
    data_dir: str
    command_at: float  # Unix time in seconds at which the user's command started
    prepare_chain: bool = True
    ports: ClusterPorts | None = None


class LocalClusterHandle:
    """The starter's handle on a launched single-machine cluster."""

    def __init__(self, directory: RunDirectory, process: subprocess.Popen[bytes], alive: int) -> None:
        self.directory = directory
        self.progress = ProgressReader(directory.progress)
        self.log = FileReader(directory.supervisor_log)
        self._process = process
        self._liveness_pipe: int | None = alive

    @property
    def detached(self) -> bool:
        """Whether `detach` has been called."""
        return self._liveness_pipe is None

    def detach(self) -> None:
        """Let the cluster keep running after this process exits."""
        if self._liveness_pipe is not None:
            os.write(self._liveness_pipe, DETACH_MESSAGE)
            os.close(self._liveness_pipe)
            self._liveness_pipe = None

    @property
    def pid(self) -> int:
        """The reaper's pid."""
        return self._process.pid

    def wait(self, timeout_s: float) -> int:
        """Wait up to *timeout_s* for the cluster to exit and return the supervisor's exit status."""
        return self._process.wait(timeout_s)

    def has_exited(self) -> bool:
        """Return whether the supervisor and reaper have exited and cleanup is complete."""
        return self._process.poll() is not None

    def stop(self) -> None:
        """Stop the cluster and wait until its processes and temporary files are gone."""
        if self.has_exited():  # another cluster may be using the name by now
            return
        stop(self.directory)
        self._process.wait(KILL_S_MAX)


def start(
    options: ClusterOptions,
    data_dir: Path | None,
    command_at: float,
    custom: CustomGenesis | None = None,
    install_chain: Callable[[Path], None] | None = None,
    progress: Callable[[str, int, int], None] = lambda *_: None,
    omitted: Collection[str] = (),
    owner: str = "",
) -> LocalClusterHandle:
    """Launch a cluster and return immediately. Progress events go to ``RunDirectory.progress``.

    All checks run before anything is written to *data_dir*.

    Args:
        data_dir: Persistent data directory, or None for a temporary one.
        command_at: Unix time in seconds at which the user's command started.
        custom: The operator's genesis and accounts.
        install_chain: Called with the data directory to write a prebuilt chain, such as a fork, into it.
        progress: Receives (task, done, total) while a large genesis is imported.
        omitted: The fields of *options* that the operator did not choose, and that the data directory may.
        owner: For a temporary cluster, the result of `become_owner`.

    Raises:
        OptionsError, AlreadyRunning, DirectoryInUse, NoFreePorts, ChainMismatch, OSError: If the cluster cannot start.
    """
    if options.dashboard and (remedy := missing_dashboard_extra()):
        raise OptionsError(remedy)
    data_lock = None if data_dir is None else lock_data_directory(data_dir)
    held = [] if data_lock is None else [data_lock]  # the reaper inherits these descriptors
    try:
        stored = read_stored_cluster(data_dir, wants_dev_chain=options.rewindable) if data_dir else StoredCluster()
        if custom is not None and is_dev_genesis(custom.genesis):
            stored = msgspec.structs.replace(stored, is_dev_chain=True)
        options, notes = reconcile(options, omitted, stored)
        overrides: list[StoredOverride] = []
        if data_dir is not None:
            notes += check_local_history(options, data_dir, overrides.append)
            _check_data_directory(data_dir, options.name)
        check_host(options.host)
        check_external_binaries(options)
        claim = claim_name(options.name)
        temporary = data_dir is None
        data = absolute_path(data_dir or claim.directory.temporary_data)
        try:
            check_disk_space(data, claim.directory.path)
            with ports_lock():
                ports, reservation = _reserve_ports(options)
                held += reservation
                write_state(claim, data, temporary, ports.all_ports(), owner)
            remove_stale_tables()
            notes = [*notes, *describe_moved_ports(options, ports)]
            plan = build_plan(options, ports, data)
            if install_chain is not None:
                install_chain(data)
            if custom is not None or options.upgrades or not check_chain(data, options):
                prepare_data_directory(data, options, int(command_at), custom, progress)
            spec = LaunchSpec(options=options, plan=plan, data_dir=str(data), command_at=command_at, ports=ports)
            make_directory(data)
            (data / RECORD_FILE).touch()
            if data_lock is None and not temporary and (data_lock := lock_data_directory(data)) is not None:
                held.append(data_lock)
            write_file(data / SIZE_FILE, encode_size(options), private=True)  # --set may hold API keys
            for override in overrides:
                announce_override(data, override)
            with closing(ProgressWriter(claim.directory.progress, command_at)) as events:
                for note in notes:
                    events.emit(NOTE_EVENT, text=note)
            return launch(claim, spec, [] if temporary else [data / ENDPOINTS_FILE], held)
        except BaseException:
            claim.directory.remove()
            raise
        finally:
            claim.release()
    finally:
        for descriptor in held:
            os.close(descriptor)


def _check_data_directory(data_dir: Path, name: str) -> None:
    if data_dir.resolve().is_relative_to(RunDirectory(name).path.resolve()):
        raise OptionsError(f"--data-dir {data_dir} is in the run directory, which `down` deletes; choose another")
    check_names_are_free(data_dir)


def _reserve_ports(options: ClusterOptions) -> tuple[ClusterPorts, list[int]]:
    """Choose and reserve free ports, and return them with the descriptors that hold the reservation."""
    for _ in range(PORT_CHOICES_MAX):
        ports = _choose_ports(options)
        if (reservation := try_reserve(ports.all_ports())) is not None:
            return ports, reservation
    raise NoFreePorts(f"other clusters took the chosen ports {PORT_CHOICES_MAX} times; start fewer clusters at once")


def _choose_ports(options: ClusterOptions) -> ClusterPorts:
    # Only state.json names the ports that `scale` has added.
    reserved = ports_of_running_clusters()
    ports = choose_ports(
        **options.counts,
        standard_first=options.is_default,
        reserved=reserved,
        is_free=lambda port: not is_reserved(port) and is_port_free(options.host, port),
        rpc_port=options.rpc_port,
    )
    if not options.jaeger:
        return ports
    taken = {*reserved, *ports.all_ports(), *(() if options.is_default else standard_ports())}
    jaeger = choose_jaeger_ports(taken, lambda port: not is_reserved(port) and can_listen(LOOPBACK, port))
    return msgspec.structs.replace(ports, jaeger=jaeger)


def describe_moved_ports(options: ClusterOptions, ports: ClusterPorts) -> list[str]:
    """Return a warning for the default cluster if its RPC or its other servers are not on the documented ports."""
    if not options.is_default:
        return []
    lines = []
    if ports.rpc_nodes and not options.rpc_port and ports.rpc_nodes[0] != RPC_PORT:
        wanted = cluster_ports(**options.counts).rpc_nodes
        busy_rpc = next((port for port in wanted if not is_port_free(options.host, port)), RPC_PORT)
        lines.append(
            f"WARNING: port {busy_rpc} is in use, so this chain's RPC is on port {ports.rpc_nodes[0]}.\n"
            f"Commands that name {RPC_PORT} do not reach this chain. To choose a port, use --port."
        )
    if ports.offset:
        standard = cluster_ports(**options.counts, rpc_port=ports.rpc_port)
        busy = [
            *standard.used_twice(),
            *(port for port in standard.all_ports() if not is_port_free(options.host, port)),
        ]
        cause = f"port {busy[0]} is in use" if busy else "another cluster has a standard port"
        moved = f"the other standard ports have moved up by {ports.offset}"
        lines.append(moved if lines and cause in lines[0] else f"{cause}, so {moved}")
    return lines


def is_port_free(host: str, port: int) -> bool:
    """Return whether *port* can be bound on *host* and on loopback."""
    hosts = {LOOPBACK, host, *(["::1"] if can_listen("::1", 0) else [])}  # `localhost` may mean either
    return all(can_listen(each, port) for each in hosts)


def write_state(claim: NameClaim, data_dir: Path, temporary: bool, ports: Sequence[int], owner: str = "") -> None:
    """Write the initial ``state.json``. The supervisor adds its pid later."""
    state = RunState(
        name=claim.directory.name,
        marker=claim.marker,
        supervisor_pid=0,
        started_at=time.time(),
        data_dir=str(data_dir),
        temporary_data=temporary,
        ports=tuple(ports),
        owner=owner,
    )
    claim.directory.state.write_bytes(msgspec.json.encode(state))


def _jaeger_variables(spec: LaunchSpec) -> dict[str, str]:
    """Return the variables that send the spans to the cluster's own Jaeger, if it has one."""
    if spec.ports is None or spec.ports.jaeger is None:
        return {}
    return span_variables(os.environ, spec.options.jaeger_version, http_url(LOOPBACK, spec.ports.jaeger.otlp))


def launch(
    claim: NameClaim, spec: LaunchSpec, remove_at_exit: Sequence[Path] = (), held: Sequence[int] = ()
) -> LocalClusterHandle:
    """Start the reaper, which starts the supervisor. ``state.json`` must already be written.

    Args:
        remove_at_exit: Paths that the reaper removes in addition to the run directory.
        held: Descriptors that the reaper keeps open: the data directory's lock and the reservation of the ports.
    """
    directory = claim.directory
    directory.options.write_bytes(msgspec.json.encode(spec))
    token = directory.path / TOKEN_FILE
    write_secret(token)
    environment = {
        **without_generated_tls(os.environ),
        **cluster_variables(os.environ, spec.options.name),
        **_jaeger_variables(spec),
        **local_ray_environment(len(spec.plan), token, dashboard=spec.options.dashboard),
        MARKER_VARIABLE: claim.marker,
    }
    read_end, write_end = os.pipe()
    removed = [str(path) for path in (*remove_at_exit, directory.path)]
    command = [
        *(own_python(), "-I", "-S", reaper.__file__, "--lock", str(claim.descriptor), "--alive", str(read_end)),
        *(part for path in removed for part in ("--remove", path)),
        *("--", own_python(), "-P", "-m", reaper.SUPERVISOR_MODULE),
        *(directory.name, str(claim.descriptor), str(read_end)),
    ]
    with open(directory.supervisor_log, "ab") as log:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=detached_environment(environment),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            pass_fds=(claim.descriptor, read_end, *held),
        )
    os.close(read_end)
    return LocalClusterHandle(directory, process, write_end)


def stop(directory: RunDirectory) -> bool:
    """Stop the cluster of *directory* and wait until nothing is left. Return False if it was not running.

    The supervisor gets SIGTERM, then SIGKILL, and its reaper kills the rest. If the reaper is dead, this function
    cleans up instead.

    Raises:
        ClusterError: If a process is left.
    """
    was_running = directory.is_running()
    markers = {each.marker for each in directory.processes()}
    if (state := directory.read_state()) is not None:
        markers.add(state.marker)
    for number, timeout_s in ((signal.SIGTERM, STOP_S_MAX), (signal.SIGKILL, KILL_S_MAX)):
        deadline = time.monotonic() + timeout_s
        signalled = False
        while directory.is_running() and time.monotonic() < deadline:
            if markers and (state := directory.read_state()) is not None and state.marker not in markers:
                break  # another cluster has taken the name
            signalled = signalled or signal_supervisor(directory, number)
            time.sleep(STOP_POLL_S)
    left = []
    for marker in (f"{MARKER_VARIABLE}={each}" for each in markers):
        reaper.kill_marked_processes(marker)  # the reaper is dead or stalled
        left += reaper.marked_processes(marker)
    clean_after_crash(directory)
    remove_stale_tables()
    if left:
        raise ClusterError(f"{directory.name}: these processes survived SIGKILL: {', '.join(map(str, left))}")
    return was_running


def signal_supervisor(directory: RunDirectory, number: signal.Signals) -> bool:
    """Send signal *number* to the supervisor. Return False if it has not started yet, or has exited."""
    state = directory.read_state()
    if state is not None and state.supervisor_pid == 0 and number != signal.SIGKILL:
        return False

    def find() -> list[int]:
        # The pid may have been reused, so signal the process only if it has this run's marker.
        if state is not None and state.supervisor_pid in reaper.marked_processes(f"{MARKER_VARIABLE}={state.marker}"):
            return [state.supervisor_pid]
        return [each.pid for each in directory.processes() if not each.is_reaper]

    return bool(reaper.signal_found(find, number))


@contextmanager
def ports_lock() -> Iterator[None]:
    """Serialize this user's changes to the ports in ``state.json``. The lock is on the run root, so no file is left."""
    descriptor = os.open(run_root(), os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
