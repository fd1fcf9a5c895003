"""Lookup of accepted transactions that are not yet sealed, by hash and by nonce, whichever node accepted them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.nonce_queries import (
    POOL_QUERY_S_MAX,
    DevChainPosition,
    next_pooled_nonce,
    query_nonce,
)
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

INGRESS_QUERY_S_MAX = 0.3  # for queries that an ingress answers from memory
INGRESS_NONCE_S_MAX = (
    2 * POOL_QUERY_S_MAX + 0.5
)  # an ingress asks the active builder, and if that fails the other pools
NONCE_ROUNDS_MAX = 64


class PoolLookup:
    """Searches this node's sent transactions and the ingresses, and the pools if an ingress does not respond."""

    def __init__(
        self,
        sent: SentTransactions,
        ingresses: Sequence[RpcClient],
        peers: ExecutionPeers,
        position: Callable[[], DevChainPosition | None],
    ) -> None:
        self._position = position
        self._sent = sent
        self._ingresses = ingresses
        self._peers = peers
        self._unresponsive: set[str] = set()  # URLs of the ingresses whose last nonce query failed

    async def find(self, tx_hash: bytes) -> Transaction | None:
        """Return the unsealed transaction with this hash, or None."""
        sent = self._sent.get(tx_hash)
        if sent is not None:
            return sent
        for ingress in self._ingresses:
            try:
                raw = await ingress.call("ingress_getTransaction", data(tx_hash), timeout_s=INGRESS_QUERY_S_MAX)
                if raw is not None and (transaction := decode_for_pool(to_bytes(raw))).hash == tx_hash:
                    return transaction
            except (RpcNoResponse, RpcRejected, InvalidTransaction, WireError):
                continue
        return None

    async def next_nonce(self, sender: bytes, nonce: int) -> int:
        """Return the sender's first nonce at or after `nonce` that no accepted transaction has.

        A sender's transactions can be spread over several ingresses and this node in any order, so the ingresses are
        asked again until they agree. An ingress that does not respond has forwarded its transactions to the pools, and
        other nodes bypass it, so the pools are asked in its place.

        Raises:
            RpcError: If nothing responds. A nonce from this node's knowledge alone could already be in use.
        """
        nonce = self._sent.next_nonce(sender, nonce)
        responses = await self._query_ingresses(self._ingresses, sender, nonce)
        if not responses or len(responses) < len(self._ingresses):
            pools = [self._peers.client(url) for url in self._peers.urls]
            pooled = await next_pooled_nonce(pools, sender, nonce, self._position())
            if pooled is None and not responses and (self._ingresses or self._peers.urls):
                text = "the pending nonce is unknown: no ingress and no execution client responds; try again"
                raise RpcError(SERVER_ERROR, text)
            nonce = max(nonce, pooled or 0)
        for _ in range(NONCE_ROUNDS_MAX):
            nonce = self._sent.next_nonce(sender, max([nonce, *responses.values()]))
            behind = [ingress for ingress, response in responses.items() if response < nonce]
            if not behind:
                return nonce
            responses = {ingress: response for ingress, response in responses.items() if response == nonce}
            responses |= await self._query_ingresses(behind, sender, nonce)
        raise RpcError(SERVER_ERROR, "the pending nonce is unknown: the ingresses do not agree; try again")

    async def _query_ingresses(self, ingresses: Sequence[RpcClient], sender: bytes, nonce: int) -> dict[RpcClient, int]:
        """Return the first free nonce at or after `nonce` according to each of these ingresses that responds."""
        results = await asyncio.gather(*(self._query_ingress(ingress, sender, nonce) for ingress in ingresses))
        return {ingress: result for ingress, result in zip(ingresses, results, strict=True) if result is not None}

    async def _query_ingress(self, ingress: RpcClient, sender: bytes, nonce: int) -> int | None:
        # A hung ingress costs only the first query the full timeout.
        timeout_s = INGRESS_QUERY_S_MAX if ingress.url in self._unresponsive else INGRESS_NONCE_S_MAX
        era = () if (position := self._position()) is None else (quantity(position.era),)
        result = await query_nonce(ingress, "ingress_nextNonce", sender, quantity(nonce), *era, timeout_s=timeout_s)
        if result is None:
            self._unresponsive.add(ingress.url)
        else:
            self._unresponsive.discard(ingress.url)
        return result
