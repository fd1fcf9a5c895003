"""The checks between the steps of an operation: whether a step would cost the quorum, and whether a group is back."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Set

from flashblocks.actors.cluster.catch_up import CatchUpDeadline
from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.quorum import read_voters
from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.conductor.health import UnhealthyReason

IN_SYNC_S_MAX = 120.0
POLL_S = 0.25
PROGRESS_PERIOD_S = 5.0
WITHOUT_BUILDER = UnhealthyReason.ROLLUP_BOOST_PARTIAL.name.lower()


def quorum_risk(voters: Set[str], available: Set[str], stopping: Set[str]) -> str:
    """Return why too few *voters* would be *available* without those in *stopping*, or "" if a quorum remains."""
    quorum = len(voters) // 2 + 1
    remaining = len((voters & available) - stopping)
    if remaining >= quorum:
        return ""
    step = f"stopping {', '.join(sorted(stopping))} would cost the quorum" if stopping else "there is no quorum"
    counts = f"the chain needs {quorum} of its {len(voters)} voters, and would have {remaining}"
    if len(voters - stopping) < quorum:
        return f"{step}: {counts}; run at least {2 * len(stopping) + 1} groups"
    return f"{step}: {counts}; first bring back {', '.join(sorted(voters - available - stopping))}"


async def check_quorum(cluster: ClusterClient, stopping: Collection[str] = ()) -> None:
    """Raise `ClusterError` with the reason unless a quorum remains without the groups named in *stopping*."""
    groups = cluster.groups()
    statuses = await asyncio.gather(*map(cluster.conductor_status, groups))
    available = [group for group, status in zip(groups, statuses, strict=True) if not _raft_problem(status)]
    voters = await read_voters(cluster, available) or {group.name for group in groups}
    if reason := quorum_risk(voters, {group.name for group in available}, set(stopping)):
        raise ClusterError(reason)


async def group_problem(cluster: ClusterClient, name: str) -> str:
    """Return what keeps the group *name* from being healthy and in sync, or "" if nothing does."""
    group = next((group for group in cluster.groups() if group.name == name), None)
    if group is None:
        return "it is not running"
    status = await cluster.conductor_status(group)
    if status is None or _raft_problem(status):
        return _raft_problem(status)
    health = status.health or "healthy"
    if health != "healthy" and not (health == WITHOUT_BUILDER and await is_builder_switched_off(cluster, group)):
        return f"its conductor reports {health}"
    return "" if await cluster.is_in_sync(group) else "its execution clients are not in sync with the committed chain"


async def wait_until(
    cluster: ManagedCluster,
    what: str,
    problem: Callable[[], Awaitable[str]],
    timeout_s: float = IN_SYNC_S_MAX,
    steady_s: float = 0.0,
) -> None:
    """Wait until *problem* has returned "" for *steady_s*, reporting progress.

    Raises:
        ClusterError: If *what* has a problem after *timeout_s* in which no client's sync advanced.
    """
    now = asyncio.get_running_loop().time
    deadline = CatchUpDeadline(cluster, timeout_s)
    reported_at = failed_at = now()
    while (found := await problem()) or now() - failed_at < steady_s:
        if found:
            failed_at = now()
        if found and await deadline.has_expired():
            raise ClusterError(f"{what} is not healthy after {timeout_s:.0f} s: {found}")
        if found and now() - reported_at >= PROGRESS_PERIOD_S:
            reported_at = now()
            cluster.progress(f"{what}: waiting, because {found}")
        await asyncio.sleep(POLL_S)


async def is_builder_switched_off(cluster: ClusterClient, group: Group) -> bool:
    """Return whether an operator has switched off the builder of *group*, which then streams no flashblocks."""
    status = await cluster.status(group.actors["rollup-boost"].status_url) or NO_STATUS
    return status.execution_mode != "enabled"


def _raft_problem(status: Status | None) -> str:
    """Return why a conductor does not count towards the quorum, or "" if it does."""
    if status is None:
        return "its conductor does not respond"
    if status.raft.fault:
        return f"its Raft member has stopped: {status.raft.fault}"
    if status.raft.rejoining or status.raft.leader is None:
        return "its Raft member has not joined a leader"
    return ""
