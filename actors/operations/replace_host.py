"""Moves the components of one host of a multi-host cluster to another host.

The other components learn the new addresses while they run; `Rollout` restarts those that cannot. Every step compares
the cluster with the target, so another run finishes an interrupted one.
"""

from collections.abc import Sequence
from typing import Any

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.health import quorum_risk, wait_until
from flashblocks.actors.operations.rollout import RESTART_S_MAX, Rollout

STEP_S_MAX = 300.0
SYNC_S_MAX = 600.0


async def replace_host(cluster: ManagedCluster, old: str, new: str) -> dict[str, Any]:
    """Replace the host *old*, which may be lost or running, with *new*, and describe the result.

    Raises:
        ClusterError: If *new* is unsuitable, a step would cost the quorum, or a component is not in sync in time.
    """
    name = cluster.endpoints().name
    if not cluster.is_multi_host:
        raise ClusterError(f"the cluster {name!r} runs on a single machine; it has no hosts to replace")
    rollout = Rollout(cluster, timeout_s=SYNC_S_MAX)
    await rollout.check_size()
    await cluster.ask_manager("check-replacement", STEP_S_MAX, old=old, new=new)
    leaving = [group for group in cluster.groups() if group.conductor.host == old]
    if any([await cluster.conductor_status(group) for group in leaving]):
        await rollout.prepare_to_stop([group.name for group in leaving])
    cluster.progress(f"moving the components of {old} to {new}")
    await cluster.ask_manager("deliver-replacement", STEP_S_MAX, old=old, new=new)
    try:
        moved = await _start_moved_components(cluster, rollout, new)
        restarted = await _finish(cluster, rollout, moved, old, new)
    except ClusterError as error:
        raise ClusterError(f"{error}\n{new} has taken the place of {old}. Run the command again to finish") from None
    return {"name": name, "old": old, "new": new, "moved": moved, "restarted": restarted}


async def _start_moved_components(cluster: ManagedCluster, rollout: Rollout, new: str) -> list[str]:
    """Recreate the actors that Ray still reserves for the old host, and return the instances on the host *new*."""

    async def problem() -> str:
        is_up = any(each.address == new and each.alive for each in cluster.endpoints().hosts)
        return "" if is_up else f"it has no report from {new}"

    await wait_until(cluster, "the controller", problem, STEP_S_MAX)
    moved = [each for each in (await rollout.inventory()).components if each.host == new]
    if missing := [each.name for each in moved if not each.pid]:
        await cluster.ask_manager("restart", RESTART_S_MAX, names=missing, python="")
    return sorted({each.instance for each in moved})


async def _finish(cluster: ManagedCluster, rollout: Rollout, moved: Sequence[str], old: str, new: str) -> list[str]:
    """Wait until the *moved* instances are in sync, then restart and return those that still use the old address."""
    down = [each.address for each in cluster.endpoints().hosts if not each.alive]
    for address in down:
        cluster.progress(f"{address}: not responding; replace it too, or run this command again when it is back")
    groups = cluster.groups()
    available = [group for group in groups if group.conductor.host not in down]
    if risk := quorum_risk({group.name for group in groups}, {group.name for group in available}, set()):
        cluster.progress(f"{new} cannot sync yet, because {risk}")
        return []
    for instance in moved:
        await rollout.wait_until_healthy(instance)
    cluster.progress(f"{new}: serving")
    outdated = set(await cluster.ask_manager("outdated-instances", STEP_S_MAX, old=old, new=new))
    names = {group.name for group in groups}
    return await rollout.restart(sorted(outdated & names), sorted(outdated - names))
