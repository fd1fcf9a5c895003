"""A leadership transfer that is refused if it cannot work, and whose outcome is checked.

The conductor's RPC, like op-conductor's, also transfers to a paused member, which does not sequence.
"""

import asyncio
import time
from contextlib import suppress
from typing import Any

from flashblocks.actors.cluster.client import POLL_S, ClusterClient, ClusterError
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected

TRANSFER_S_MAX = 15.0
STOP_S_MAX = 5.0
PAUSED = "is paused or stopped"


async def transfer(cluster: ClusterClient, wanted: str | None) -> dict[str, Any]:
    """Make the group *wanted*, or else any other group, the only one that sequences, and describe the new leader.

    Raises:
        ClusterError: If the transfer is refused, in which case nothing has changed, or has another outcome.
    """
    groups = cluster.groups()
    names = [group.name for group in groups]
    if wanted is not None and wanted not in names:
        raise ClusterError(f"--to {wanted}: no such group; groups: {', '.join(names)}")
    if (found := await cluster.find_leader(groups)) is None:
        raise ClusterError("there is no leader at the moment")
    leader, status = found
    if leader.name == wanted and status.active:
        return {"group": wanted, "epoch": status.epoch, "active": True, "took_ms": 0.0}
    obstacles = dict(zip(names, await asyncio.gather(*(_obstacle(cluster, group) for group in groups)), strict=True))
    targets = [wanted] if wanted else [name for name in names if name != leader.name]
    if all(obstacles[name] for name in targets):
        reasons = ", ".join(f"the conductor of {name} {obstacles[name]}" for name in targets)
        raise ClusterError(f"{leader.name} remains the leader: {reasons or 'there is no other group'}")
    started = time.monotonic()
    if leader.name == wanted:
        group, status = await cluster.wait_for_leader(TRANSFER_S_MAX)
        result = {"group": group.name, "epoch": status.epoch, "active": True}
        result["took_ms"] = (time.monotonic() - started) * 1000
    else:
        await cluster.transfer_leadership(leader, wanted)
        result = await cluster.wait_for_successor(leader, status, started, TRANSFER_S_MAX)
    if result["group"] != leader.name:
        await _wait_until_stopped(cluster, leader, is_paused=obstacles[leader.name] == PAUSED)
    if result["group"] not in targets:
        successor = wanted or "the successor"
        raise ClusterError(
            f"{successor} did not keep leadership, and {result['group']} leads; see `flashblocks status`"
        )
    return result


async def _obstacle(cluster: ClusterClient, group: Group) -> str:
    """Return why the conductor of *group* would not start its sequencer, or "" if it would."""
    try:
        return "" if await cluster.client(group.conductor.rpc).call("conductor_active") else PAUSED
    except RpcRejected, RpcNoResponse:
        return "does not respond"


async def _wait_until_stopped(cluster: ClusterClient, group: Group, *, is_paused: bool) -> None:
    """Wait until the op-node of *group* does not sequence. A paused op-conductor does not stop it."""
    op_node = cluster.client(group.actors["op-node"].rpc)
    deadline = time.monotonic() + STOP_S_MAX
    with suppress(RpcNoResponse, RpcRejected):  # an op-node that is down or starting builds nothing
        while await op_node.call("admin_sequencerActive"):
            if time.monotonic() > deadline:
                raise ClusterError(f"leadership has moved, but the op-node of {group.name} is still sequencing")
            if is_paused:
                with suppress(RpcRejected):
                    await op_node.call("admin_stopSequencer")
            await asyncio.sleep(POLL_S)
