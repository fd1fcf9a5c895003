"""Send signals to a cluster's processes, on this machine or on the remote hosts of a multi-host cluster."""

import contextlib
import signal
from collections.abc import Iterable, Iterator
from pathlib import Path

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.ray_actor import find_pid_file, identify_component
from flashblocks.actors.cluster.reaper import is_running, pid_of, signal_process
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component.fault_times import record_fault
from flashblocks.actors.component.processes import is_killed
from flashblocks.actors.hosts.remote_signals import RemoteHosts, is_remote_pid
from flashblocks.actors.hosts.start import MissingRayToken

_remote_hosts: list[RemoteHosts] = []  # connection to the target cluster's remote hosts, if it has any


def signal_component(identity: str, number: signal.Signals) -> bool:
    """Signal a local process, or one on another host, whose agent checks its identity. Return whether it was sent."""
    pid = pid_of(identity)
    if is_remote_pid(pid):
        return bool(_remote_hosts) and _remote_hosts[-1].signal(pid, number)
    return signal_process(identity, number)


def has_ended(pid_dir: Path, pid: int) -> bool:
    """Return whether a process listed in ``endpoints.json`` has exited, or is exiting after SIGKILL."""
    if is_remote_pid(pid):
        return bool(_remote_hosts) and pid in _remote_hosts[-1].ended_pids
    return is_killed(pid) or not is_running(identify_component(pid_dir, pid))


def note_ended(pids: Iterable[int]) -> None:
    """Tell `has_ended` of processes that their own hosts have killed, which ``endpoints.json`` shows only later."""
    if _remote_hosts:
        _remote_hosts[-1].ended_pids.update(pids)


def record_remote_fault(group: str) -> None:
    """Record a fault in *group* on all connected hosts, because any of them may trace the failover."""
    if _remote_hosts:
        _remote_hosts[-1].record_fault(group)


def send_signal(pid_dir: Path, pid: int, number: signal.Signals) -> None:
    """Signal a process listed in ``endpoints.json``. Raises `ClusterError` if the process does not exist."""
    identity = identify_component(pid_dir, pid)
    if number != signal.SIGCONT and is_running(identity):
        record_fault(pid_dir.parent, find_pid_file(pid_dir, identity).stem)
    if not signal_component(identity, number):
        raise ClusterError(f"process {pid} does not exist, so endpoints.json is stale; try again in a second")


def arm_signal(undo: Undo, identities: Iterable[str], number: signal.Signals) -> None:
    """Make *undo* signal those of these processes that still exist by then."""
    undo.arm(signal_survivors, list(identities), number, connected_cluster())


def connected_cluster() -> str:
    """Return the name of the cluster whose hosts this process is connected to, or an empty string."""
    return _remote_hosts[-1].name if _remote_hosts else ""


def signal_survivors(identities: list[str], number: int, cluster: str) -> None:
    """Signal those of these processes that still exist. *cluster* is the `connected_cluster`."""
    with contextlib.ExitStack() as stack:
        if not _remote_hosts and any(is_remote_pid(pid_of(each)) for each in identities):
            stack.enter_context(connect_to_hosts(RunDirectory(cluster)))
        for identity in identities:
            signal_component(identity, signal.Signals(number))


@contextlib.contextmanager
def connect_to_hosts(directory: RunDirectory) -> Iterator[RunDirectory]:
    """Connect to a cluster's remote hosts to be able to signal their processes. Raises `ClusterError` on failure."""
    if not directory.is_multi_host():
        yield directory
        return
    try:
        remote = RemoteHosts(directory)
        remote.__enter__()
    except (ConnectionError, MissingRayToken, ValueError) as error:
        raise ClusterError(str(error)) from None
    try:
        reached = RunDirectory(directory.name)
        reached.endpoints = remote.endpoints
        _remote_hosts.append(remote)
        yield reached
    finally:
        _remote_hosts.remove(remote)
        remote.__exit__(None, None, None)
