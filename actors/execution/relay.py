"""The relay of users' transactions from an execution client's own port to the ingresses that are linked to it.

Only the leader's builder can include a transaction, and only an ingress knows where that is. A client without an
ingress relays nothing.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.websocket.transaction_link import ForwardingEndpoint, RelayedTransaction
from flashblocks.execution.errors import StateNotFetched
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.tracing.context import is_forwarding_traceparent
from flashblocks.wire.bounded_dict import BoundedDict

REPEATS_PER_BLOCK_MAX = 256
REPEAT_BYTES_PER_BLOCK_MAX = 256 << 10


class Relay:
    """Remembers which pooled transactions came from users, for an ingress that has refused them or links later."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live
        self._hashes = BoundedDict[bytes, None](live.pool.limits.transactions_max)

    def on_direct_send(self, links: ForwardingEndpoint, tx: Transaction) -> None:
        """Relay a transaction that `eth_sendRawTransaction` has pooled, unless an ingress sent it."""
        if not is_forwarding_traceparent(CALLER.get().traceparent):
            self._hashes[tx.hash] = None
            links.relay(RelayedTransaction(tx.raw, self._live.era))

    def repeat(self, links: ForwardingEndpoint) -> None:
        """Relay again the users' transactions whose turn it is, and forget those that have left the pool."""
        due: list[Transaction] = []
        size_bytes = 0
        while self._hashes and len(due) < REPEATS_PER_BLOCK_MAX and size_bytes < REPEAT_BYTES_PER_BLOCK_MAX:
            if (tx := self._live.pool.get(self._hashes.popitem(last=False)[0])) is not None:
                due.append(tx)
                size_bytes += len(tx.raw)
        for tx in due:
            self._hashes[tx.hash] = None
        for relayed in self._repeats(due):
            links.relay(relayed)

    def pooled(self) -> Iterator[RelayedTransaction]:
        """Yield the users' transactions that are still in the pool, and can run."""
        return self._repeats(filter(None, map(self._live.pool.get, self._hashes)))

    def _repeats(self, transactions: Iterable[Transaction]) -> Iterator[RelayedTransaction]:
        """Yield those that can run. The others may stay for hours, and would cost every ingress a check each time."""
        pool = self._live.pool
        first_gap = cache(pool.next_nonce)
        for tx in transactions:
            with suppress(StateNotFetched):  # a fork's cache has evicted the sender
                if tx.max_fee_per_gas >= pool.head.base_fee and tx.nonce < first_gap(tx.sender):
                    yield RelayedTransaction(tx.raw, self._live.era, is_repeat=True)
