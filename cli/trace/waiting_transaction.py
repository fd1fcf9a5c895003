"""Find out where a transaction without a trace is waiting, and why."""

from typing import Any

from flashblocks.actors.cluster.client import ClusterClient
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.wire.hexadecimal import to_int


async def explain_wait(cluster: RunDirectory, tx_hash: str) -> str | None:
    """Return what a queued transaction waits for, or None if no rpc-node has it in a queue."""
    client = ClusterClient(cluster.endpoints)
    try:
        for node in client.endpoints().rpc_nodes:
            rpc = client.client(node.http)
            try:
                transaction = await rpc.call("eth_getTransactionByHash", tx_hash)
                if transaction is not None and transaction["blockNumber"] is None:
                    return await _find_obstacle(client, rpc, transaction)
            except RpcNoResponse, RpcRejected:
                continue
        return None
    finally:
        await client.close()


async def _find_obstacle(client: ClusterClient, rpc: RpcClient, transaction: dict[str, Any]) -> str:
    sender, nonce = transaction["from"], to_int(transaction["nonce"])
    missing = to_int(await rpc.call("eth_getTransactionCount", sender, "pending"))
    if missing < nonce:
        return f"is queued behind a nonce gap: it has nonce {nonce}, and {sender} has not sent nonce {missing}"
    if await client.active_leader() is None:
        return "waits at the ingress, because no group is sequencing; see: flashblocks status"
    base_fee = to_int((await rpc.call("eth_getBlockByNumber", "pending", False))["baseFeePerGas"])
    fee_cap = to_int(transaction.get("maxFeePerGas") or transaction["gasPrice"])
    if fee_cap < base_fee:
        return f"waits in the builder's pool, because its fee cap of {fee_cap} wei is below the base fee of {base_fee}"
    sealed = to_int(await rpc.call("eth_getTransactionCount", sender, "latest"))
    if sealed < nonce:
        return f"waits in the builder's pool, behind its sender's transactions from nonce {sealed} on"
    return "waits in the builder's pool for a flashblock with room for it"
