"""Send signals to a cluster's processes, on this machine or on the remote hosts of a multi-host cluster."""

import contextlib
import os
import signal
from collections.abc import Iterable, Iterator

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.cluster.ray_actor import read_pid_file
from flashblocks.actors.cluster.run_directory import RunDirectory, all_runs
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component.fault_times import record_fault
from flashblocks.actors.component.processes import identify_process, is_killed
from flashblocks.actors.hosts.remote_signals import RemoteHosts, is_remote_pid
from flashblocks.actors.hosts.start import MissingRayToken

_remote_hosts: list[RemoteHosts] = []  # connection to the target cluster's remote hosts, if it has any


def signal_process(pid: int, number: signal.Signals) -> None:
    """Signal a process listed in ``endpoints.json``. Raises `ProcessLookupError` if it does not exist."""
    if pid <= 0:  # a restarting process has pid 0, with which os.kill would signal the caller's process group
        raise ProcessLookupError("the process is not running")
    if not is_remote_pid(pid):
        if number != signal.SIGCONT:
            record_process_fault(pid)
        os.kill(pid, number)
    elif _remote_hosts:
        _remote_hosts[-1].signal(pid, number)
    else:
        raise ProcessLookupError(
            f"process {pid} runs on another host, and there is no connection to the cluster's hosts"
        )


def has_ended(pid: int) -> bool:
    """Return whether a process listed in ``endpoints.json`` has exited, or is exiting after SIGKILL."""
    if is_remote_pid(pid):
        return bool(_remote_hosts) and pid in _remote_hosts[-1].ended_pids
    return is_killed(pid)


def note_ended(pids: Iterable[int]) -> None:
    """Tell `has_ended` of processes that their own hosts have killed, which ``endpoints.json`` shows only later."""
    if _remote_hosts:
        _remote_hosts[-1].ended_pids.update(pids)


def record_process_fault(pid: int) -> None:
    """Record a fault in the group that the local process *pid* belongs to, if any."""
    for run in all_runs():
        with contextlib.suppress(OSError):  # that cluster is being removed
            for path in run.pid_dir.glob("sequencer-*"):
                if (entry := read_pid_file(path)) is not None and entry[0] == pid:
                    record_fault(run.path, path.stem)
                    return


def record_remote_fault(group: str) -> None:
    """Record a fault in *group* on all connected hosts, because any of them may trace the failover."""
    if _remote_hosts:
        _remote_hosts[-1].record_fault(group)


def send_signal(pid: int, number: signal.Signals) -> None:
    """Signal a process. Raises `ClusterError` if the process does not exist."""
    try:
        signal_process(pid, number)
    except ProcessLookupError:
        raise ClusterError(f"process {pid} does not exist, so endpoints.json is stale; try again in a second") from None


def arm_signal(undo: Undo, pids: Iterable[int], number: signal.Signals) -> None:
    """Make *undo* signal those of these processes that still exist by then."""
    undo.arm(signal_survivors, {identify_process(pid): pid for pid in pids}, number, connected_cluster())


def connected_cluster() -> str:
    """Return the name of the cluster whose hosts this process is connected to, or an empty string."""
    return _remote_hosts[-1].name if _remote_hosts else ""


def signal_survivors(pids: dict[str, int], number: int, cluster: str) -> None:
    """Signal those of *pids* that still have the identity in their key. *cluster* is the `connected_cluster`."""
    with contextlib.ExitStack() as stack:
        if not _remote_hosts and any(map(is_remote_pid, pids.values())):
            stack.enter_context(connect_to_hosts(RunDirectory(cluster)))
        for identity, pid in pids.items():
            if identify_process(pid) == identity:  # on another host, the agent signals only the cluster's processes
                with contextlib.suppress(ProcessLookupError):
                    signal_process(pid, signal.Signals(number))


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
