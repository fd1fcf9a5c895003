"""Queries for an account's next nonce. A peer without a valid response counts as having no information."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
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
