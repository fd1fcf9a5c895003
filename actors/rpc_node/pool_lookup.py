"""Lookup of accepted transactions that are not yet sealed, by hash and by nonce, whichever node accepted them."""

from __future__ import annotations

from collections.abc import Sequence

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

INGRESS_QUERY_S_MAX = 0.3  # for queries that an ingress answers from memory


class PoolLookup:
    """Searches the transactions that were sent through this node, and then those queued at the ingresses."""

    def __init__(self, sent: SentTransactions, ingresses: Sequence[RpcClient]) -> None:
        self._sent = sent
        self._ingresses = ingresses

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
        """Return the sender's first nonce at or after `nonce` that no unsealed transaction has.

        Each ingress has the transactions from the time when it was the first to respond, so each query continues from
        the previous result.
        """
        nonce = self._sent.next_nonce(sender, nonce)
        for ingress in self._ingresses:
            try:
                response = await ingress.call(
                    "ingress_nextNonce", data(sender), quantity(nonce), timeout_s=INGRESS_QUERY_S_MAX
                )
                nonce = max(nonce, to_int(response))
            except (RpcNoResponse, RpcRejected, WireError):
                continue
        return nonce
