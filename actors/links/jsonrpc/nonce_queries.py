"""Queries for an account's next nonce. A peer without a valid response counts as having no information."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import expect_object
from flashblocks.wire.hexadecimal import WireError, data, to_int

POOL_QUERY_S_MAX = 1.0


async def query_nonce(client: RpcClient, method: str, sender: bytes, argument: str, timeout_s: float) -> int | None:
    """Call `method(sender, argument)` and return the nonce, or None if the call fails."""
    try:
        return to_int(await client.call(method, data(sender), argument, timeout_s=timeout_s))
    except (RpcNoResponse, RpcRejected, WireError):
        return None


async def highest_pending_nonce(clients: Iterable[RpcClient], sender: bytes) -> int | None:
    """Ask these execution clients at once for the sender's `pending` nonce; return the highest, or None if all fail."""
    queries = (query_nonce(each, "eth_getTransactionCount", sender, "pending", POOL_QUERY_S_MAX) for each in clients)
    return max((nonce for nonce in await asyncio.gather(*queries) if nonce is not None), default=None)


async def next_pooled_nonce(clients: Sequence[RpcClient], sender: bytes, from_nonce: int) -> int | None:
    """Return the sender's first nonce at or after `from_nonce` that none of these pools has, or None if all fail.

    A standby pool may lack the sender's preconfirmed transactions. Its `pending` nonce then stops at that gap, so the
    transactions behind the gap are counted too.
    """
    contents = asyncio.gather(*(_pooled_nonces(each, sender) for each in clients))
    pending, pooled = await asyncio.gather(highest_pending_nonce(clients, sender), contents)
    if pending is None:
        return None
    nonce = max(from_nonce, pending)
    while any(str(nonce) in nonces for nonces in pooled):
        nonce += 1
    return nonce


async def _pooled_nonces(client: RpcClient, sender: bytes) -> set[str]:
    """Return the decimal nonces of the sender's transactions in one pool; none if the call fails."""
    try:
        content = expect_object(
            await client.call("txpool_contentFrom", data(sender), timeout_s=POOL_QUERY_S_MAX), "pool"
        )
        return {nonce for kind, listed in content.items() for nonce in expect_object(listed, kind)}
    except (RpcNoResponse, RpcRejected, WireError):
        return set()
