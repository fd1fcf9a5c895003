"""Lookup of accepted transactions that are not yet sealed, by hash and by nonce, whichever node accepted them."""

from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer, WaitListener
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition, NonceAnswer, first_free_nonce, query_pool
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.nonce_rules import IngressReply, NonceQuery, NonceStep, PoolReply, Reply, decide_nonce
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

NONCE_S_MAX = 4.0
"""For each peer. An ingress that wakes up may itself have to wait for the active builder, and then for other pools."""
NONCE_ROUNDS_MAX = 64
NONCE_UNKNOWN = "the pending nonce is unknown"


class PoolLookup:
    """Searches this node's sent transactions, its standby and the ingresses, and the pools if an ingress is missing."""

    def __init__(
        self,
        sent: SentTransactions,
        standby: Standby,
        ingresses: Ingresses,
        peers: ExecutionPeers,
        position: Callable[[], DevChainPosition | None],
    ) -> None:
        self._position = position
        self._sent = sent
        self._standby = standby.service
        self._ingresses = ingresses.clients
        self._peers = peers

    async def find(self, tx_hash: bytes) -> Transaction | None:
        """Return the unsealed transaction with this hash, or None."""
        sent = self._sent.get(tx_hash) or self._standby.get_queued(tx_hash)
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
            RpcError: If a peer that does not respond may have a transaction with that nonce.
        """
        nonce = self._next_nonce_here(sender, nonce)
        answers = await self._query(self._ingresses, sender, nonce, on_wait)
        for _ in range(NONCE_ROUNDS_MAX):
            nonce = self._next_nonce_here(sender, first_free_nonce(answers.values(), nonce))
            behind = [peer for peer, each in answers.items() if peer in self._ingresses and each.next_nonce < nonce]
            if not behind:
                return nonce
            answers = {peer: each for peer, each in answers.items() if peer not in behind}
            answers |= await self._query(behind, sender, nonce, on_wait)
        raise RpcError(SERVER_ERROR, f"{NONCE_UNKNOWN}: the ingresses do not agree; try again")

    def _next_nonce_here(self, sender: bytes, nonce: int) -> int:
        while (free := self._standby.next_queued_nonce(sender, self._sent.next_nonce(sender, nonce))) != nonce:
            nonce = free
        return nonce

    async def _query(
        self, ingresses: Collection[Peer], sender: bytes, nonce: int, on_wait: WaitListener
    ) -> dict[Peer, NonceAnswer]:
        """Return the answers of these ingresses, and of the pools if `decide_nonce` needs them. Raise RpcError."""
        position = self._position()
        era = () if position is None else (quantity(position.era),)
        pools = self._peers.watched()

        async def ask_ingress(ingress: Peer) -> NonceAnswer:
            call = self._ingresses[ingress].call
            result = await call("ingress_nextNonce", data(sender), quantity(nonce), *era, timeout_s=NONCE_S_MAX)
            return NonceAnswer(to_int(result))

        def ask_pool(pool: Peer) -> Awaitable[NonceAnswer]:
            return query_pool(self._peers.client(pool.url), sender, position, asks_age=True, timeout_s=NONCE_S_MAX)

        def decide() -> NonceStep:
            replies = [
                IngressReply(_reply(request, each), each.is_silent, each.unheard_s, each.lost_s) for each in ingresses
            ]
            return decide_nonce(NonceQuery(replies, [_pool_reply(request, pool) for pool in pools]))

        with HedgedRequest[NonceAnswer]("nonce", on_wait) as request:
            request.ask(ingresses, ask_ingress)
            while (step := decide()) is not NonceStep.ANSWER:
                if step is NonceStep.REPORT_UNKNOWN:
                    cause = "an ingress or a pool that may have a transaction does not respond"
                    raise RpcError(SERVER_ERROR, f"{NONCE_UNKNOWN}: {cause}; try again")
                if step is NonceStep.ASK_POOLS:
                    request.ask(pools, ask_pool)
                await request.wait(lambda: decide() is not NonceStep.WAIT)
            return request.results


def _pool_reply(request: HedgedRequest[NonceAnswer], pool: Peer) -> PoolReply:
    if (answer := request.results.get(pool)) is not None:
        return PoolReply(Reply.ANSWERED, pool.is_silent, answer.up_s, answer.building_s)
    return PoolReply(_reply(request, pool), pool.is_silent)


def _reply(request: HedgedRequest[NonceAnswer], peer: Peer) -> Reply:
    if peer in request.results:
        return Reply.ANSWERED
    if peer in request.errors:
        return Reply.FAILED if isinstance(request.errors[peer], RpcNoResponse) else Reply.REJECTED
    return Reply.PENDING if peer in request.pending else Reply.UNASKED
