"""Lookup of accepted transactions that are not yet sealed, by hash and by nonce, whichever node accepted them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.hedging import HEDGE_AFTER_S, HedgedRequest, Peer, WaitListener
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition, NonceAnswer, first_free_nonce, query_pool
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

NONCE_S_MAX = 4.0
"""For each peer. An ingress that wakes up may itself have to wait for the active builder, and then for other pools."""
OVERDUE_INGRESS_S_MAX = 0.3  # for one that has stayed silent throughout an earlier query
OVERDUE_POOL_S_MAX = 1.5
NONCE_ROUNDS_MAX = 64


class PoolLookup:
    """Searches this node's sent transactions and the ingresses, and the pools if an ingress does not respond."""

    def __init__(
        self,
        sent: SentTransactions,
        ingresses: Ingresses,
        peers: ExecutionPeers,
        position: Callable[[], DevChainPosition | None],
    ) -> None:
        self._position = position
        self._sent = sent
        self._ingresses = ingresses.clients
        self._peers = peers
        self._overdue: set[Peer] = set()

    async def find(self, tx_hash: bytes) -> Transaction | None:
        """Return the unsealed transaction with this hash, or None."""
        sent = self._sent.get(tx_hash)
        if sent is not None:
            return sent

        async def look_up(ingress: Peer) -> Transaction | None:
            raw = await self._ingresses[ingress].call("ingress_getTransaction", data(tx_hash))
            with suppress(InvalidTransaction):
                if raw is not None and (transaction := decode_for_pool(to_bytes(raw))).hash == tx_hash:
                    return transaction
            return None

        with HedgedRequest[Transaction | None]("transaction") as request:
            await request.ask_in_turn(self._ingresses, look_up, lambda: any(request.results.values()))
        return next(filter(None, request.results.values()), None)

    async def next_nonce(self, sender: bytes, nonce: int, on_wait: WaitListener) -> int:
        """Return the sender's first nonce at or after `nonce` that no accepted transaction has.

        A sender's transactions can be spread over several ingresses and this node in any order, so the ingresses are
        asked again until they agree.

        Raises:
            RpcError: If nothing responds. A nonce from this node's knowledge alone could already be in use.
        """
        nonce = self._sent.next_nonce(sender, nonce)
        answers = await self._query(self._ingresses, sender, nonce, on_wait)
        if not answers and (self._ingresses or self._peers.urls):
            text = "the pending nonce is unknown: no ingress and no execution client responds; try again"
            raise RpcError(SERVER_ERROR, text)
        for _ in range(NONCE_ROUNDS_MAX):
            nonce = self._sent.next_nonce(sender, first_free_nonce(answers.values(), nonce))
            behind = [peer for peer, each in answers.items() if peer in self._ingresses and each.next_nonce < nonce]
            if not behind:
                return nonce
            answers = {peer: each for peer, each in answers.items() if peer not in behind}
            answers |= await self._query(behind, sender, nonce, on_wait)
        raise RpcError(SERVER_ERROR, "the pending nonce is unknown: the ingresses do not agree; try again")

    async def _query(
        self, ingresses: Collection[Peer], sender: bytes, nonce: int, on_wait: WaitListener
    ) -> dict[Peer, NonceAnswer]:
        """Return the answers of all these ingresses, or else those of all pools, or else all that arrive in time.

        An ingress has forwarded its transactions to a pool, and other nodes bypass it while it is silent, so the pools
        can answer in its place. But the only copy may be in any of them, so one that is missing is waited for. So
        is an ingress that has not linked to a pool since that pool's restart, which has lost the copies.
        """
        position = self._position()
        pools = self._peers.watched()
        ask = partial(self._query_peer, sender, nonce, position, are_ingresses_down=False)

        def have_answered(peers: Collection[Peer], links_min: int = 0) -> bool:
            answers = request.results
            return bool(peers) and all(peer in answers and answers[peer].links >= links_min for peer in peers)

        def is_complete() -> bool:
            awaited = (each for each in self._ingresses if each not in request.errors)
            links_min = sum(not each.is_silent_for(NONCE_S_MAX) for each in awaited)
            return have_answered(ingresses) or have_answered(pools, links_min)

        with HedgedRequest[NonceAnswer]("nonce", on_wait) as request:
            request.ask(ingresses, ask)
            await request.wait(lambda: request.is_exhausted)
            if is_complete():
                return request.results
            ask = partial(ask, are_ingresses_down=all(peer in request.errors for peer in ingresses))
            request.ask(pools, ask)
            if any(peer.is_silent for peer in ingresses):
                await request.wait(lambda: is_complete() or request.is_exhausted, HEDGE_AFTER_S)
            if not is_complete():
                request.ask((*ingresses, *pools), ask, even_silent=True)
                await request.wait(lambda: is_complete() or not request.pending)
            return request.results

    async def _query_peer(
        self, sender: bytes, nonce: int, position: DevChainPosition | None, peer: Peer, *, are_ingresses_down: bool
    ) -> NonceAnswer:
        if not peer.is_silent:
            self._overdue.discard(peer)
        if are_ingresses_down:
            return await query_pool(self._peers.client(peer.url), sender, position)
        overdue_s_max = OVERDUE_INGRESS_S_MAX if peer in self._ingresses else OVERDUE_POOL_S_MAX
        timeout_s = overdue_s_max if peer in self._overdue else NONCE_S_MAX
        try:
            if peer not in self._ingresses:
                client = self._peers.client(peer.url)
                return await query_pool(client, sender, position, counts_links=True, timeout_s=timeout_s)
            era = () if position is None else (quantity(position.era),)
            call = self._ingresses[peer].call
            result = await call("ingress_nextNonce", data(sender), quantity(nonce), *era, timeout_s=timeout_s)
        except RpcNoResponse:
            if peer.is_silent:
                self._overdue.add(peer)
            raise
        return NonceAnswer(to_int(result))
