"""Queries for an account's next nonce. A peer without a valid response counts as having no information."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch, expect_object
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int
from flashblocks.wire.payload_id import is_earlier_era

POOL_QUERY_S_MAX = 1.0


class DevChainPosition(NamedTuple):
    """Where a development chain is after a rewind. A pool that is elsewhere counts transactions that were dropped."""

    era: int
    is_committed: Callable[[int, bytes], bool]
    """Returns whether the block with this number and hash is known to be committed."""


async def query_nonce(client: RpcClient, method: str, sender: bytes, *arguments: str, timeout_s: float) -> int | None:
    """Call `method(sender, *arguments)` and return the nonce, or None if the call fails."""
    try:
        return to_int(await client.call(method, data(sender), *arguments, timeout_s=timeout_s))
    except (RpcNoResponse, RpcRejected, WireError):
        return None


async def pending_nonce(client: RpcClient, sender: bytes, position: DevChainPosition | None) -> int | None:
    """Return the sender's `pending` nonce at an execution client; None if that fails, or the client is not current."""
    if position is None:
        return await query_nonce(client, "eth_getTransactionCount", sender, "pending", timeout_s=POOL_QUERY_S_MAX)
    calls = [("flashblocks_status", ()), ("eth_getTransactionCount", (data(sender), "pending"))]
    try:
        status, nonce = (each and each[0] for each in await call_batch(client, calls, POOL_QUERY_S_MAX))
        is_current = not isinstance(status, dict) or (  # a third party's client has no status
            position.is_committed(status.get("number", -1), to_bytes(status.get("hash")))
            and not is_earlier_era(status.get("era", -1), position.era)
        )
        return to_int(nonce) if is_current else None
    except (RpcNoResponse, RpcRejected, WireError):
        return None


async def next_pooled_nonce(
    clients: Sequence[RpcClient], sender: bytes, from_nonce: int, position: DevChainPosition | None
) -> int | None:
    """Return the sender's first nonce at or after `from_nonce` that none of these pools has, or None if all fail.

    A standby pool may lack the sender's preconfirmed transactions. Its `pending` nonce then stops at that gap, so the
    transactions behind the gap are counted too.
    """
    queries = (asyncio.gather(pending_nonce(each, sender, position), _pooled_nonces(each, sender)) for each in clients)
    pools = [(pending, pooled) for pending, pooled in await asyncio.gather(*queries) if pending is not None]
    if not pools:
        return None
    nonce = max(from_nonce, *(pending for pending, _ in pools))
    while any(str(nonce) in pooled for _, pooled in pools):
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
