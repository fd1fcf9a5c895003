"""Bootstrap of a cluster of upstream op-conductors: the first one adds the others as voters and starts sequencing.

The first op-conductor starts alone and paused. This automates the steps in op-conductor's RUNBOOK.md for `flashblocks
up`.
"""

import asyncio

import msgspec

from flashblocks.actors.external.readiness import wait_until_ready
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.tracing.logs import Logger

RETRY_S = 0.5


class BootstrapSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """RPC URLs of the first conductor and its op-node, and the other conductors' Raft addresses by name."""

    rpc_url: str
    op_node_url: str
    members: dict[str, str]


async def bootstrap_cluster(spec: BootstrapSpec, log: Logger, platform: Platform) -> None:
    """Bootstrap the conductor cluster, retrying until it succeeds. Do nothing if the conductor is not paused."""
    conductor = platform.rpc_client(spec.rpc_url)
    op_node = platform.rpc_client(spec.op_node_url)
    try:
        while True:
            try:
                if await conductor.call("conductor_paused"):
                    await _add_voters_and_start(conductor, op_node, spec.members, platform)
                return
            except (RpcRejected, RpcNoResponse) as error:
                log.info("conductor bootstrap failed; retrying", error=str(error))
                await asyncio.sleep(RETRY_S)
    finally:
        await asyncio.gather(conductor.close(), op_node.close())


async def _add_voters_and_start(
    conductor: RpcClient, op_node: RpcClient, members: dict[str, str], platform: Platform
) -> None:
    for name, address in members.items():
        await conductor.call("conductor_addServerAsVoter", name, address, 0)
    if not await op_node.call("admin_sequencerActive"):
        head = (await op_node.call("optimism_syncStatus"))["unsafe_l2"]["hash"]
        await op_node.call("admin_startSequencer", head)
    # Resuming earlier would stop a sequencer that is still syncing.
    await wait_until_ready(f"conductor_sequencerHealthy {conductor.url}", platform)
    await conductor.call("conductor_resume")
