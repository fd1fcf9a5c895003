"""Which job a temporary cluster belongs to. A job is a process, such as pytest or a drill, and all that it starts."""

import os
from collections.abc import Iterable

from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.processes import read_parent_pid

OWNER_VARIABLE = "FLASHBLOCKS_OWNER"
"""Tells `flashblocks up` whose temporary cluster it starts."""
JOBS_VARIABLE = "FLASHBLOCKS_JOBS"
"""The owners among the processes that started this one. A background process has it after its parent has exited."""
ATTACHED_VARIABLE = "FLASHBLOCKS_ATTACHED"
"""The cluster of `pytest --flashblocks-cluster`, which the job's drills and `connect()` use when they name none."""


def become_owner() -> str:
    """Return this process's identity as the owner of a cluster or a turn, and pass it on to its children."""
    owner = identify_process(os.getpid())
    os.putenv(JOBS_VARIABLE, f"{os.environ.get(JOBS_VARIABLE, '')} {owner}")  # leaves the caller's `os.environ` alone
    return owner


def read_owner(directory: RunDirectory) -> str:
    """Return the owner of a temporary cluster, or "" for any other cluster."""
    state = directory.read_state()
    return "" if state is None else state.owner


def is_of_another_job(directory: RunDirectory) -> bool:
    """Return whether this is the temporary cluster of a job that this process is no part of."""
    owner = read_owner(directory)
    return bool(owner) and owner not in read_ancestry()


def read_ancestry() -> frozenset[str]:
    """Return the identities of this process, of its ancestors, and of the owners among those that have started it."""
    found = set(os.environ.get(JOBS_VARIABLE, "").split())
    pid = os.getpid()
    while pid:
        found.add(identify_process(pid))
        pid = read_parent_pid(pid)
    return frozenset(found)


def find_own_cluster(running: Iterable[RunDirectory]) -> RunDirectory | None:
    """Return this job's temporary cluster, if all other clusters are the temporary ones of other jobs."""
    usable = [each for each in running if not is_of_another_job(each)]
    return usable[0] if len(usable) == 1 and read_owner(usable[0]) else None
