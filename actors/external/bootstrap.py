"""The first op-conductor of a new cluster begins alone, paused: it takes the others in, and its op-node begins.

What an operator does by hand (op-conductor, RUNBOOK.md), for a cluster that `flashblocks up` starts.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from flashblocks.actors.external.readiness import wait_until_ready
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected

RETRY_S = 0.5


class BootstrapSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where the first conductor and its op-node answer, and the others' Raft addresses by name."""

    rpc_url: str
    op_node_url: str
    members: dict[str, str]


async def bootstrap_cluster(spec: BootstrapSpec, log: Any) -> None:
    """Return when the cluster runs: at once where it was founded before."""
    conductor, op_node = RpcClient(spec.rpc_url), RpcClient(spec.op_node_url)
    try:
        while True:
            try:
                if await conductor.call("conductor_paused"):
                    await _add_voters_and_start(conductor, op_node, spec.members)
                return
            except (RpcRejected, RpcNoResponse) as error:
                log.info("the conductors are not together yet", error=str(error))
                await asyncio.sleep(RETRY_S)
    finally:
        await asyncio.gather(conductor.close(), op_node.close())


async def _add_voters_and_start(conductor: RpcClient, op_node: RpcClient, members: dict[str, str]) -> None:
    for name, address in members.items():
        await conductor.call("conductor_addServerAsVoter", name, address, 0)
    if not await op_node.call("admin_sequencerActive"):
        head = (await op_node.call("optimism_syncStatus"))["unsafe_l2"]["hash"]
        await op_node.call("admin_startSequencer", head)
    await wait_until_ready(f"conductor_sequencerHealthy {conductor.url}")  # it would stop what is still catching up
    await conductor.call("conductor_resume")
