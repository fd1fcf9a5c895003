"""Send signals to a cluster's processes, on this machine or on the remote hosts of a multi-host cluster."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.hosts.signals import RemoteHosts, is_remote_pid
from flashblocks.actors.hosts.start import MissingRayToken
from flashblocks.chaos.target import DrillError, DrillTarget

_remote_hosts: list[RemoteHosts] = []  # connection to the target cluster's remote hosts, if it has any


def signal_process(pid: int, number: signal.Signals) -> None:
    """Signal a process listed in ``endpoints.json``. Raises `ProcessLookupError` if it does not exist."""
    if not is_remote_pid(pid):
        os.kill(pid, number)
    elif _remote_hosts:
        _remote_hosts[-1].signal(pid, number)
    else:
        raise ProcessLookupError(
            f"process {pid} runs on another host, and there is no connection to the cluster's hosts"
        )


@contextlib.contextmanager
def connect_to_hosts(directory: RunDirectory) -> Iterator[RunDirectory]:
    """Connect to a cluster's remote hosts so that their processes can be signalled. Raises `DrillError` on failure."""
    if not directory.is_multi_host():
        yield directory
        return
    try:
        remote = RemoteHosts(directory)
        remote.__enter__()
    except (ConnectionError, MissingRayToken, ValueError) as error:
        raise DrillError(str(error)) from None
    try:
        reached = RunDirectory(directory.name)
        reached.endpoints = remote.endpoints
        _remote_hosts.append(remote)
        yield reached
    finally:
        _remote_hosts.remove(remote)
        remote.__exit__(None, None, None)


def remote_hosts_skip_reason(target: DrillTarget) -> str | None:
    """Return a skip reason if the cluster has processes on other hosts, whose files and sockets are out of reach."""
    pids = [int(actor["pid"] or 0) for group in target.groups() for actor in group["actors"].values()]
    if any(is_remote_pid(pid) for pid in pids):
        return "the drill needs local access to files or sockets, but the cluster's processes run on other hosts"
    return None
