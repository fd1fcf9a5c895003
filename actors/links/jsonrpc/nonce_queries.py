"""Queries for an account's next nonce. Each raises a `PeerError` unless the peer has a valid, current answer."""

import asyncio
import math
from collections.abc import Callable, Collection, Container
from functools import partial
from typing import Any, NamedTuple

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import call_batch
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int
from flashblocks.wire.payload_id import is_earlier_era
from flashblocks.wire.urls import redact_secrets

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
    up_s: float = math.inf
    """The time since a pool's restart, if it was asked and says so."""
    building_s: float | None = None
    """Likewise, for how long it has been the active builder's."""


async def query_pool(
    client: RpcClient,
    sender: bytes,
    position: DevChainPosition | None,
    *,
    lists_pooled: bool = True,
    asks_age: bool = False,
    timeout_s: float = POOL_QUERY_S_MAX,
) -> NonceAnswer:
    """Ask an execution client for the sender's `pending` nonce, and optionally for those in its pool.

    The list and the pool's age have requests of their own, so that the nonce counts even if they fail or are late,
    or if the client refuses batches.
    """
    ask = partial(_query_object, client, timeout_s)
    listing = asyncio.create_task(ask("txpool_contentFrom", data(sender))) if lists_pooled else None
    reporting = asyncio.create_task(ask("flashblocks_status")) if asks_age else None
    try:
        nonce = await _query_nonce(client, sender, position, timeout_s)
        content, status = [{} if each is None else await each for each in (listing, reporting)]
    finally:
        for task in filter(None, (listing, reporting)):
            task.cancel()
    pooled = {each for listed in content.values() if isinstance(listed, dict) for each in listed}
    age = status.get("pool_age", {})
    return NonceAnswer(nonce, pooled, age.get("up_s", math.inf), age.get("building_s"))


async def _query_nonce(client: RpcClient, sender: bytes, position: DevChainPosition | None, timeout_s: float) -> int:
    calls: dict[str, tuple[str, ...]] = {} if position is None else {"flashblocks_status": ()}
    calls["eth_getTransactionCount"] = data(sender), "pending"
    responses = await call_batch(client, list(calls.items()), timeout_s)
    results = {method: each and each[0] for method, each in zip(calls, responses, strict=True)}
    status = results.get("flashblocks_status")
    if position is not None and isinstance(status, dict):  # a third party's client has no status
        is_committed = position.is_committed(status.get("number", -1), to_bytes(status.get("hash")))
        if not is_committed or is_earlier_era(status.get("era", -1), position.era):
            raise WireError(f"{redact_secrets(client.url)} is not known to have followed the last rewind")
    return to_int(results["eth_getTransactionCount"])


async def _query_object(client: RpcClient, timeout_s: float, method: str, *params: str) -> dict[str, Any]:
    """Return the result of a call, or an empty object if that fails."""
    try:
        result = await client.call(method, *params, timeout_s=timeout_s)
    except RpcNoResponse, RpcRejected:
        return {}
    return result if isinstance(result, dict) else {}


def first_free_nonce(answers: Collection[NonceAnswer], from_nonce: int) -> int:
    """Return the first nonce at or after `from_nonce` that is free according to every answer.

    A standby pool may lack the sender's preconfirmed transactions. Its `pending` nonce then stops at that gap, so the
    transactions behind the gap are counted too.
    """
    nonce = max([from_nonce, *(each.next_nonce for each in answers)])
    while any(str(nonce) in each.pooled for each in answers):
        nonce += 1
    return nonce
