"""The per-host agent of a multi-host cluster, which manages the host's files and reports its processes.

The agent is a Ray actor pinned to its host. The controller uses it to deliver the genesis, secrets and cluster spec,
and to learn what runs there. The spec is also stored in the data directory, so a rebooted host can recover on its own.
The agent's only decision is to recreate a controller that `ray.kill` removed.
"""

import asyncio
import contextlib
import hashlib
import os
import pkgutil
import stat
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.event_recorder import EventRecorder
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, LOG_DIRECTORY
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.preparation import read_preparations
from flashblocks.actors.cluster.process_registry import KILLS_MAX, MemoryKills
from flashblocks.actors.cluster.ray_actor import VARIABLES_FILE, identify_component, read_pid_file
from flashblocks.actors.cluster.reaper import is_running, remove_path, signal_process
from flashblocks.actors.cluster.requests import respond
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, STATE_FILE, RunDirectory
from flashblocks.actors.cluster.size import SIZE_FILE, encode_settings, encode_size
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.cluster.storage.data_directory import PRIVATE_DIRECTORY_MODE, describe_needed_restore
from flashblocks.actors.cluster.storage.failed_start import SavedOptions
from flashblocks.actors.cluster.storage.own_files import check_names_are_free
from flashblocks.actors.cluster.storage.stored_secrets import SECRET_NAMES, read_secrets, without_secrets, write_secrets
from flashblocks.actors.component import fault_points
from flashblocks.actors.component.address_updates import SETTINGS_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE
from flashblocks.actors.component.event_reports import report_event
from flashblocks.actors.external.programs import L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.actors.hosts.host_losses import ControllerHostLoss
from flashblocks.actors.hosts.known_clusters import forget_cluster, remember_cluster
from flashblocks.actors.hosts.registry import HostReport
from flashblocks.actors.hosts.spec import DATA_FILES, OPTIONAL_FILES, ClusterSpec, newest_spec
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.wire.durable import make_directory, write_file

RUN_FILES = (SPEC_FILE, STATE_FILE, ENDPOINTS_FILE)
DELIVERED_PREFIX = "delivered-"
FIND_SILENT_HOSTS = "flashblocks.actors.hosts.ray_cluster:find_silent_controller_hosts"
"""Not an argument, because Ray restarts an agent with those of the release that created it."""
PID_FILES_POLL_S = 0.1
CONTROLLER_SILENT_S_MAX = 5.0  # a running controller polls every 2 s


class HostAgent:
    """The agent of one host. `flashblocks.actors.hosts.ray_cluster` makes this class a Ray actor.

    Ray pickles the methods by name, so the previous release can neither call nor restart an agent that has a new one.
    Add a function of this module instead, and call it with ``__ray_call__``. Ray also pickles the annotations.
    """

    def __init__(
        self, run_dir: str, data_dir: str, marker: str, recreate_controller: Callable[[ClusterSpec], None] | None = None
    ) -> None:
        self._run_dir = Path(run_dir)
        self._run = RunDirectory(self._run_dir.name, self._run_dir.parent)
        self._data_dir = Path(data_dir)
        self._marker = marker
        self._has_found_chain = (self._data_dir / CHAIN_FILE).exists()
        self._spec: ClusterSpec | None = self._read_spec()
        # An agent that restarts after a delivery cannot know the earlier options.
        self._saved = SavedOptions(self._data_dir) if self._read_spec(self._data_dir) is None else None
        self._memory_kills = MemoryKills()
        self._live_pids: set[int] = set()
        self._killed_for_memory: deque[int] = deque(maxlen=KILLS_MAX)
        self._events = EventRecorder(HostPaths(self._data_dir, self._run_dir))
        self._restore()
        self._polled_at = time.monotonic()
        self._stopping = threading.Event()
        if recreate_controller is not None:
            threading.Thread(target=self._watch_controller, args=(recreate_controller,), daemon=True).start()
            threading.Thread(target=_record_events, args=(self,), daemon=True).start()

    def prepare(self, names: Collection[str] = ()) -> str:
        """Create the run and data directories. Return an error message, or "" on success.

        The run directory of an earlier cluster with the same name is removed. Persistent data directories are kept.

        Args:
            names: The files that are about to be delivered. For another L1, the operator provides two of them.
        """
        try:
            if reason := describe_needed_restore(self._data_dir):
                return reason
            state = self._run.read_state()
            if self._spec is None:
                check_names_are_free(self._data_dir, spared={ROLLUP_FILE, L1_CHAIN_FILE}.difference(names))
            elif self._run.pid_dir.is_dir():  # this run made it, and a cleaner of /tmp may have deleted the record
                self._run.record.touch()
            if state is not None and not state.ray_address and state.marker != self._marker:
                return (
                    f"a single-machine cluster named {state.name!r} runs on this host; stop it there: flashblocks down"
                )
            if state is not None and state.marker != self._marker:
                self._run.remove()
            self._run.create()
            for path in (self._run.pid_dir, self._data_dir):
                with contextlib.suppress(FileExistsError):
                    make_directory(path)
                if not _is_own_directory(path):
                    return f"{path} must be a directory owned by uid {os.getuid()}"
                # A logger may have created the directory first, with wider permissions.
                path.chmod(PRIVATE_DIRECTORY_MODE)
            (self._data_dir / LOG_DIRECTORY).mkdir(exist_ok=True)
        except OSError as error:
            return str(error)
        return ""

    def fetch(self) -> dict[str, bytes]:
        """Return the genesis, secrets, optional files and spec that this host has, by file name."""
        found = {}
        for name in (*DATA_FILES, *OPTIONAL_FILES):
            try:
                found[name] = (self._data_dir / name).read_bytes()
            except OSError:
                continue
        if _is_own_directory(self._data_dir):  # `prepare` refuses any other; an error here would only be retried
            found |= read_secrets(self._data_dir)
        if self._spec is not None:
            found[SPEC_FILE] = msgspec.json.encode(self._spec)
        return found

    def deliver(self, files: Mapping[str, bytes]) -> None:
        """Write *files* with owner-only permissions and mark the host as delivered.

        Raises:
            RuntimeError: If the directories are unusable, or the host already stores a different chain.
        """
        reason = self.prepare(files) or self._chain_conflict(files)
        if reason:
            raise RuntimeError(reason)
        (self._data_dir / RECORD_FILE).touch()
        if JWT_FILE in files:  # an edge host may share its data directory with a host that needs the Raft password
            write_secrets(self._data_dir, files, keep=set(SECRET_NAMES) - files.keys())
        for name, content in without_secrets(files).items():
            if name != SPEC_FILE:
                write_file((self._run_dir if name in RUN_FILES else self._data_dir) / name, content, private=True)
        if SPEC_FILE in files:
            self._store_spec(files[SPEC_FILE])
        self._delivered_path.touch()

    def _store_spec(self, content: bytes) -> None:
        """Write the spec after the files derived from it, so that the controller repeats a delivery that failed."""
        spec = msgspec.json.decode(content, type=ClusterSpec)
        write_file(self._data_dir / SIZE_FILE, encode_size(spec.options, spec.placement, spec.command_at), private=True)
        if spec.options.allow_faults:
            (self._run_dir / fault_points.HOST_DIRECTORY).mkdir(exist_ok=True)
        if spec.otel_variables:
            write_file(self._run_dir / VARIABLES_FILE, msgspec.json.encode(spec.otel_variables), private=True)
        if spec.options.size_revision or spec.version > 1:
            write_file(self._run_dir / SETTINGS_FILE, encode_settings(spec.plan()), private=True)
        # A reboot clears /tmp. With the second copy, the host can recover even if no other host comes back.
        for directory in (self._run_dir, self._data_dir):
            write_file(directory / SPEC_FILE, content, private=True)
        self._spec = self._read_spec()
        remember_cluster(spec.run_state())

    def write_secrets(self, files: Mapping[str, bytes]) -> None:
        """Replace this host's secrets with those in *files*.

        An edge host gets no Raft password. It keeps the stored one only if it shares its data directory with a group;
        a copy left by a removed group would conflict with the rotated password.
        """
        has_group = any(self._data_dir.glob("sequencer-*"))
        write_secrets(self._data_dir, files, keep=set(SECRET_NAMES) - files.keys() if has_group else ())

    def write_endpoints(self, content: bytes) -> None:
        """Write the latest ``endpoints.json``, so that CLI commands work on every host of the cluster."""
        write_file(self._run_dir / ENDPOINTS_FILE, content, private=True, durable=False)

    def busy_addresses(self, addresses: Sequence[tuple[str, int]]) -> list[str]:
        """Return those of *addresses* that cannot be bound, as ``host:port``."""
        return [f"{host}:{port}" for host, port in addresses if not can_listen(host, port)]

    async def poll_report(self, known: str, timeout_s: float) -> tuple[str, bytes]:
        """Long-poll for the host's report: wait until its digest differs from *known*, or for *timeout_s*.

        Returns:
            The digest and the JSON-encoded `HostReport`.
        """
        self._polled_at = time.monotonic()
        deadline = self._polled_at + timeout_s
        while True:
            report = self._report()
            digest = report_digest(report)
            if digest != known or time.monotonic() >= deadline:
                return digest, msgspec.json.encode(report)
            await asyncio.sleep(PID_FILES_POLL_S)

    async def request(self, name: str, arguments: dict[str, Any]) -> tuple[Any, str]:
        """Run an operation's request on this host, and return (result, error)."""
        return await respond(handle_host_request(HostPaths(self._data_dir, self._run_dir), name, arguments))

    def send_signal(self, pid: int, number: int) -> bool:
        """Send signal *number* to *pid*. Return False, sending nothing, if *pid* is not a live actor's process."""
        return signal_process(identify_component(self._run.pid_dir, pid), number)

    def stop_watching_controller(self) -> None:
        """Stop recreating the controller, because the cluster is being torn down."""
        self._stopping.set()
        self._events.stop()

    def _watch_controller(self, recreate_controller: Callable[[ClusterSpec], None]) -> None:
        while not self._stopping.wait(CONTROLLER_SILENT_S_MAX):
            if self._spec is not None and time.monotonic() - self._polled_at > CONTROLLER_SILENT_S_MAX:
                try:
                    recreate_controller(self._spec)
                except Exception:  # the Ray head is down, or another agent was faster
                    with contextlib.suppress(OSError):  # the disk is full
                        traceback.print_exc()

    def remove(self, keeps_chain: bool = False) -> None:
        """Remove this run's files. A persistent data directory and its logs are kept."""
        self._events.stop()
        state = self._run.read_state()
        if state is not None and state.marker == self._marker:
            if state.temporary_data and not keeps_chain:
                remove_path(str(self._data_dir))
            if self._read_spec(self._data_dir) is not None:
                (self._data_dir / SPEC_FILE).unlink(missing_ok=True)
            self._run.remove()
            forget_cluster(state.name)
            self._spec = None

    @property
    def _delivered_path(self) -> Path:
        return self._run_dir / delivered_file_name(self._marker)

    def _report(self) -> HostReport:
        actors = {}
        for path in sorted(self._run.pid_dir.glob("[!.]*")):
            entry = read_pid_file(path)
            if entry is not None:
                pid, serving = entry
                alive = is_running(identify_component(path.parent, pid))
                actors[path.name] = (pid if alive else 0, serving and alive)
        self._memory_kills.poll()
        live = {pid for pid, _ in actors.values() if pid}
        self._killed_for_memory.extend(pid for pid in self._live_pids - live if self._memory_kills.explains_exit())
        self._live_pids = live
        return HostReport(
            agent_pid=os.getpid(),
            delivered=self._delivered_path.exists(),
            order_version=self._spec.version if self._spec is not None else 0,
            actors=actors,
            preparing=read_preparations(self._data_dir),
            killed_for_memory=list(self._killed_for_memory),
        )

    def _chain_conflict(self, files: Mapping[str, bytes]) -> str:
        path = self._data_dir / CHAIN_FILE
        if CHAIN_FILE in files and path.exists() and path.read_bytes() != files[CHAIN_FILE]:
            return f"{path} belongs to another chain"
        return ""

    def _restore(self) -> None:
        """After a reboot, rebuild the run directory from the data directory, if that is complete.

        This lets the host's groups resume with its agent, even while the controller's host is still down.
        """
        spec = self._spec
        with contextlib.suppress(OSError, RuntimeError):  # the controller then delivers the files and reports any error
            is_complete = all((self._data_dir / name).exists() for name in (GENESIS_FILE, CHAIN_FILE, JWT_FILE))
            if spec is not None and is_complete and not self._delivered_path.exists():
                self.deliver({SPEC_FILE: msgspec.json.encode(spec), STATE_FILE: msgspec.json.encode(spec.run_state())})

    def _read_spec(self, *directories: Path) -> ClusterSpec | None:
        """Return the newest spec of this run in *directories*, or else on this host, if there is one."""
        found = []
        for directory in directories or (self._run_dir, self._data_dir):
            try:
                found.append(msgspec.json.decode((directory / SPEC_FILE).read_bytes(), type=ClusterSpec))
            except OSError, msgspec.DecodeError:
                continue
        return newest_spec(found, self._marker)


def _is_own_directory(path: Path) -> bool:
    try:
        status = path.lstat()
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()


def check_undo(agent: HostAgent) -> tuple[bool, bool]:
    """After a failed start, return whether this host had a chain, and whether it must keep the new genesis."""
    if agent._saved is None:
        return False, True
    return agent._saved.has_chain, agent._spec is not None and agent._saved.needs_new_rules(agent._spec.options)


def undo_options(agent: HostAgent, keep_rules: bool) -> None:
    """Restore the options that the data directory had before this run. The components must have stopped."""
    if agent._saved is not None:
        agent._saved.restore(keep_rules=keep_rules)


def undo_start(agent: HostAgent) -> None:
    """Remove the files of a run that has failed to start, but not the chain that it was to continue."""
    agent.remove(keeps_chain=agent._has_found_chain)


def _record_events(agent: HostAgent) -> None:
    """Record this host's events. The agent that reports the controller's host as lost also watches the quorum."""
    while not agent._delivered_path.exists():  # the recorder needs the cluster's run id and variables
        time.sleep(PID_FILES_POLL_S)
    agent._events.start()
    controller_host = ControllerHostLoss(pkgutil.resolve_name(FIND_SILENT_HOSTS))
    while not agent._stopping.wait(CONTROLLER_SILENT_S_MAX):
        silent_s = time.monotonic() - agent._polled_at
        silent_since = time.time() - silent_s if silent_s > CONTROLLER_SILENT_S_MAX else None
        if agent._spec is not None and (endpoints := read_endpoints(agent._run_dir / ENDPOINTS_FILE)):
            alive = {host.address for host in endpoints.hosts if host.alive}
            with contextlib.suppress(Exception):  # the Ray head is down
                for event in controller_host.poll(agent._spec, silent_since, alive):
                    report_event(agent._run_dir, event)
        agent._events.watches_quorum = silent_since is not None and controller_host.is_lost


def report_digest(report: HostReport) -> str:
    """Return a hash that changes whenever the report does."""
    return hashlib.sha256(msgspec.json.encode(report, order="sorted")).hexdigest()


def delivered_file_name(marker: str) -> str:
    """Return the name of the file that marks delivery as complete. A host's actors wait for it."""
    return DELIVERED_PREFIX + marker
