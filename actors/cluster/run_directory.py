"""The run directory, which holds a running cluster's temporary files and its lock.

``/tmp/flashblocks-<uid>/<name>/`` (mode 0700) exists while the cluster runs. The supervisor and its reaper hold an
flock on its ``lock`` file as long as either is alive. A directory whose lock is free was left by a crash or a power
loss, unless a cleaner of ``/tmp`` has deleted the lock: the two processes are then found through ``/proc``.

The run root may have other programs' directories. Only one with a record is a run directory: the empty file
``.flashblocks-run-<name>``, which is the first to be written, or a ``state.json`` of that name.
"""

import fcntl
import os
import secrets
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from flashblocks.actors.cluster.ray_environment import TOKEN_FILE
from flashblocks.actors.cluster.reaper import ROOT_RECORD, kill_marked_processes, reapers_and_supervisors, remove_path
from flashblocks.actors.component.endpoints_file import ENDPOINTS_FILE as ENDPOINTS_FILE  # noqa: PLC0414
from flashblocks.actors.component.start_directory import absolute_path

ROOT_VARIABLE = "FLASHBLOCKS_RUN_ROOT"  # for tests, and for machines without /tmp
MARKER_VARIABLE = "FLASHBLOCKS_RUN"  # set in the environment of every process of a cluster
STATE_FILE = "state.json"
PID_FILES_DIRECTORY = "notes"
RAY_SOCKET_PATH_BYTES_MAX = 107
RAY_SOCKET_SUFFIX_BYTES = 68  # /session_<date>_<time>_<us>_<pid>/sockets/plasma_store
CLAIM_TRIES_MAX = 20
CLAIM_PAUSE_S = 0.05


class RunState(msgspec.Struct, frozen=True, kw_only=True):
    """Identity and process information of a running cluster (``state.json``)."""

    name: str
    marker: str
    supervisor_pid: int
    started_at: float  # Unix time in seconds
    data_dir: str
    temporary_data: bool
    ports: tuple[int, ...]
    ray_address: str = ""  # the Ray cluster that was joined; empty for a single-machine cluster
    keeper_urls: tuple[str, ...] = ()  # multi-host only: controller URLs that may serve endpoints.json
    owner: str = ""  # a temporary cluster only: the test session or the drill that it ends with; see `ownership`


class ManagingProcess(NamedTuple):
    """The reaper or the supervisor of a single-machine cluster."""

    pid: int
    name: str  # the cluster's
    marker: str
    is_reaper: bool


class AlreadyRunning(Exception):
    """A cluster with this name is already running."""

    def __init__(self, name: str) -> None:
        super().__init__(f"a cluster named {name!r} is running; stop it with: flashblocks down --name {name}")


class RunDirectory:
    """The paths of one cluster's run directory."""

    def __init__(self, name: str, root: Path | None = None) -> None:
        self.name = name
        self.path = (root or run_root()) / name
        self.record = self.path / f".flashblocks-run-{name}"
        self.lock = self.path / "lock"
        self.state = self.path / STATE_FILE
        self.options = self.path / "options.json"
        self.progress = self.path / "progress.jsonl"
        self.endpoints = self.path / ENDPOINTS_FILE
        self.supervisor_log = self.path / "supervisor.log"
        self.pid_dir = self.path / PID_FILES_DIRECTORY
        self.requests = self.path / "requests"
        self.operation_lock = self.path / "operation"
        self.turns = self.path / "turns"  # a file for each test or drill that uses the cluster, or waits to
        self.unfinished = self.path / "unfinished"  # a file for each unfinished operation, with its command line
        self.warnings = self.path / "warnings"  # the supervisor's, one on each line
        self.ray = self.path / "r"
        self.temporary_data = self.path / "data"

    def read_state(self) -> RunState | None:
        """Return the content of ``state.json``, or None if it is missing or incomplete, or this is a copy or a link."""
        try:
            state = msgspec.json.decode(self.state.read_bytes(), type=RunState)
        except OSError, ValueError:
            return None
        return state if state.name == self.name and not self.path.is_symlink() else None

    def is_recorded(self) -> bool:
        """Return whether the directory exists, and a record shows that it was made for a cluster of this name."""
        return (self.record.exists() and not self.path.is_symlink()) or self.read_state() is not None

    def is_multi_host(self) -> bool:
        """Return whether the cluster runs on the hosts of an existing Ray cluster."""
        state = self.read_state()
        return state is not None and bool(state.ray_address)

    def is_running(self) -> bool:
        """Return whether the cluster's supervisor or reaper is alive.

        A multi-host cluster has no local process, so it counts as running until ``flashblocks down``.
        """
        if self.is_multi_host():
            return True
        return (self.is_recorded() and is_locked(self.lock)) or bool(self.processes())

    def processes(self) -> list[ManagingProcess]:
        """Return those of the cluster's reaper and supervisor that are alive, other than this process."""
        return [each for each in _managing_processes() if each.name == self.name]

    def create(self) -> None:
        """Create the directory and the run root. Raise `PermissionError` if one is another's, or not private."""
        with suppress(FileExistsError):
            self.path.parent.mkdir(mode=0o700, parents=True)
            self.path.with_name(ROOT_RECORD).touch()
        _make_private(self.path.parent)
        if any(self.path.glob("*")) and not self.is_recorded():
            raise PermissionError(
                f"{self.path} has files that no cluster made; choose another --name or {ROOT_VARIABLE}, or move it away"
            )
        _make_private(self.path)
        self.record.touch()

    def remove(self) -> None:
        """Remove the directory, and after the last cluster the run root. Leave one that no cluster made."""
        if self.is_recorded():
            remove_path(str(self.path))


def _managing_processes() -> Iterator[ManagingProcess]:
    for pid, (arguments, environment) in reapers_and_supervisors().items():
        variables = dict(each.partition("=")[::2] for each in environment)
        token = Path(variables.get("RAY_AUTH_TOKEN_PATH", ""))
        if token.name == TOKEN_FILE and token.parent.parent == run_root() and MARKER_VARIABLE in variables:
            yield ManagingProcess(pid, token.parent.name, variables[MARKER_VARIABLE], "--lock" in arguments)


def is_locked(path: Path) -> bool:
    """Return whether a live process holds the lock file. The kernel releases the lock after a crash."""
    try:
        descriptor = os.open(path, os.O_RDWR)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    finally:
        os.close(descriptor)
    return False


class NameClaim:
    """Exclusive use of a cluster name, held as a locked file descriptor that the supervisor inherits."""

    def __init__(self, directory: RunDirectory, descriptor: int) -> None:
        self.directory = directory
        self.descriptor = descriptor
        self.marker = secrets.token_hex(8)

    def release(self) -> None:
        """Close this process's descriptor. The supervisor's copy keeps the lock."""
        os.close(self.descriptor)


def run_root() -> Path:
    """Return the directory that contains all run directories of this user."""
    return absolute_path(os.environ.get(ROOT_VARIABLE) or f"/tmp/flashblocks-{os.getuid()}")


def claim_name(name: str) -> NameClaim:
    """Claim *name* for a new cluster, first cleaning up after a crashed cluster of that name.

    Raises:
        AlreadyRunning: If a cluster with that name is running.
        PermissionError: If the run root is not private to this user, its path is too long for sockets, or it has
            another program's directory of that name.
    """
    directory = RunDirectory(name)
    _check_socket_paths(directory)
    for _ in range(CLAIM_TRIES_MAX):
        try:
            directory.create()
            descriptor = _try_lock(directory.lock)
        except FileNotFoundError:  # the last cluster's reaper is removing the root right now
            continue
        if descriptor is not None and directory.processes():  # their lock file was deleted
            os.close(descriptor)
        elif descriptor is not None:
            if directory.is_multi_host():
                os.close(descriptor)
                break
            _kill_processes(directory)
            _clear_directory(directory)
            return NameClaim(directory, descriptor)
        time.sleep(CLAIM_PAUSE_S)  # the holder may be shutting down, or only probing the lock
    raise AlreadyRunning(name)


def _try_lock(path: Path) -> int | None:
    """Return an exclusively locked descriptor of *path*, or None if it is locked or was just removed."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # The reaper removes the file while holding the lock, and a lock on a removed file protects nothing.
        if os.stat(path).st_ino == os.fstat(descriptor).st_ino:
            return descriptor
    except OSError:
        pass
    os.close(descriptor)
    return None


def clean_after_crash(directory: RunDirectory) -> int:
    """Kill the processes and remove the files of a crashed cluster. Do nothing if the cluster is running.

    Returns:
        The number of processes killed.
    """
    descriptor = _try_lock(directory.lock) if directory.is_recorded() and not directory.is_running() else None
    if descriptor is None:
        return 0
    try:
        ended = _kill_processes(directory)
        directory.remove()
        return ended
    finally:
        os.close(descriptor)


def _kill_processes(directory: RunDirectory) -> int:
    state = directory.read_state()
    return kill_marked_processes(f"{MARKER_VARIABLE}={state.marker}") if state is not None else 0


def _clear_directory(directory: RunDirectory) -> None:
    """Remove everything but the record and the lock, which the caller holds."""
    for entry in directory.path.iterdir():
        if entry not in (directory.record, directory.lock):
            remove_path(str(entry))


def all_runs() -> Iterator[RunDirectory]:
    """Yield all run directories of this user, including those of crashed clusters, sorted by name."""
    names = {each.name for each in _managing_processes()}
    with suppress(OSError):
        names.update(entry.name for entry in run_root().iterdir() if RunDirectory(entry.name).is_recorded())
    for name in sorted(names):
        yield RunDirectory(name)


def running_clusters() -> dict[str, RunDirectory]:
    """Return the run directories of this user's running clusters, by name."""
    return {run.name: run for run in all_runs() if run.is_running()}


def find_deployed_cluster(data_dir: Path) -> RunDirectory | None:
    """Return the running multi-host cluster whose hosts use *data_dir*, or None."""
    for run in all_runs():
        state = run.read_state()
        if state is not None and state.ray_address and Path(state.data_dir).resolve() == data_dir.resolve():
            return run
    return None


def ports_of_running_clusters() -> frozenset[int]:
    """Return the ports reserved by running clusters, whether or not they are bound yet."""
    states = [run.read_state() for run in running_clusters().values()]
    return frozenset(port for state in states if state is not None for port in state.ports)


def _make_private(path: Path) -> None:
    path.mkdir(mode=0o700, exist_ok=True)
    info = path.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid() or info.st_mode & 0o077:
        raise PermissionError(f"{path} must be a directory that you own, with mode 0700")


def _check_socket_paths(directory: RunDirectory) -> None:
    length = len(os.fsencode(directory.ray)) + RAY_SOCKET_SUFFIX_BYTES
    if length > RAY_SOCKET_PATH_BYTES_MAX:
        raise PermissionError(
            f"{directory.ray} is {length - RAY_SOCKET_PATH_BYTES_MAX} bytes too long for Ray's socket paths; "
            f"set {ROOT_VARIABLE} to a shorter directory or use a shorter --name"
        )
