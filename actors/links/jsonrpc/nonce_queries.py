"""Queries for an account's next nonce. Each raises a `PeerError` unless the peer has a valid, current answer."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Container
from typing import NamedTuple

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int
from flashblocks.wire.payload_id import is_earlier_era

POOL_QUERY_S_MAX = 1.0


class DevChainPosition(NamedTuple):
    """Where a development chain is after a rewind. A pool that is elsewhere counts transactions that were dropped."""

    era: int
    is_committed: Callable[[int, bytes], bool]
    """Returns whether the block with this number and hash is known to be committed."""


class NonceAnswer(NamedTuple):
    """What one peer knows about an account's nonces."""

    next_nonce: int
    pooled: Container[str] = ()
    """The decimal nonces of a pool's transactions, including those behind a gap."""
    links: float = math.inf
    """How many links a pool has accepted since its start, if it was asked and says so."""


async def query_pool(
    client: RpcClient,
    sender: bytes,
    position: DevChainPosition | None,
    *,
    lists_pooled: bool = True,
    counts_links: bool = False,
    timeout_s: float = POOL_QUERY_S_MAX,
) -> NonceAnswer:
    """Ask an execution client for the sender's `pending` nonce, and optionally for those in its pool.

    The list has a request of its own, so that the nonce counts even if the list fails or is late.
    """
    if not lists_pooled:
        return await _query_nonce(client, sender, position, counts_links, timeout_s)
    listing = asyncio.create_task(_list_pooled(client, sender, timeout_s))
    try:
        return (await _query_nonce(client, sender, position, counts_links, timeout_s))._replace(pooled=await listing)
    finally:
        listing.cancel()


async def _query_nonce(
    client: RpcClient, sender: bytes, position: DevChainPosition | None, counts_links: bool, timeout_s: float
) -> NonceAnswer:
    calls: dict[str, tuple[str, ...]] = {"flashblocks_status": ()} if counts_links or position is not None else {}
    calls["eth_getTransactionCount"] = data(sender), "pending"
    responses = await call_batch(client, list(calls.items()), timeout_s)
    results = {method: each and each[0] for method, each in zip(calls, responses, strict=True)}
    status = results.get("flashblocks_status")
    if position is not None and isinstance(status, dict):  # a third party's client has no status
        is_committed = position.is_committed(status.get("number", -1), to_bytes(status.get("hash")))
        if not is_committed or is_earlier_era(status.get("era", -1), position.era):
            raise WireError(f"{client.url} is not known to have followed the last rewind")
    links = status.get("links_accepted", math.inf) if isinstance(status, dict) else math.inf
    return NonceAnswer(to_int(results["eth_getTransactionCount"]), links=links)


async def _list_pooled(client: RpcClient, sender: bytes, timeout_s: float) -> set[str]:
    try:
        content = await client.call("txpool_contentFrom", data(sender), timeout_s=timeout_s)
    except (RpcNoResponse, RpcRejected):
        return set()
    lists = content.values() if isinstance(content, dict) else ()
    return {nonce for listed in lists if isinstance(listed, dict) for nonce in listed}


def first_free_nonce(answers: Collection[NonceAnswer], from_nonce: int) -> int:
    """Return the first nonce at or after `from_nonce` that is free according to every answer.

    A standby pool may lack the sender's preconfirmed transactions. Its `pending` nonce then stops at that gap, so the
    transactions behind the gap are counted too.
    """
    nonce = max([from_nonce, *(each.next_nonce for each in answers)])
    while any(str(nonce) in each.pooled for each in answers):
        nonce += 1
    return nonce
