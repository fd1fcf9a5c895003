"""Forwarding of transactions to an ingress, or to the execution clients if none responds; and waiting for receipts."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.execution.view import ChainView
from flashblocks.actors.links.deadlines import Deadlines
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.actors.rpc_node.follower import PreconfFollower
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.load_shedding import BUSY_MESSAGE, LoadShedder
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.serialization import receipt_json
from flashblocks.rpc_node.chain_updates import ChainUpdate, FlashblockAppended, HeadChanged, TransactionAccepted
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.tracing.context import transaction_root
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.transactions import CODE_ACCEPTED

INGRESS_RESPONSE_S_MAX = 3.0
# longer, since a linked ingress is alive and falling back to ten clients would slow a loaded machine further
LINK_RESPONSE_S_MAX = 6.0
DIRECT_FORWARDS_MAX = 32
"""Concurrent transactions per execution client that bypass an unresponsive ingress.

More would add load when everything is slow, and a merely slow ingress has the transactions anyway.
"""
BYPASSED_TRANSACTIONS_MAX = 10_000
LATENCY_SAMPLE_S = 0.1  # how often forwarding latencies are passed to the load shedder
INGRESS_QUERY_S_MAX = 0.3  # for queries that an ingress answers from memory
SYNC_TIMEOUT_MS_DEFAULT = 6_000
SYNC_TIMEOUT_MS_MAX = 6_000
RECEIPT_WAITERS_MAX = 10_000  # calls that wait for a receipt
NONCE_QUERIES_MAX = 10_000
RECEIPT_WAITERS_PER_CLIENT_MAX = 1_000  # per IP address
ETHERS_NONCE_CACHE_S = 0.25
"""How long ethers caches a nonce query (ethers issue 5165).

If it gets a receipt sooner, it reuses the nonce for the next transaction. In Node.js, ethers is the client that sends
no User-Agent.
"""
GAP_GRACE_S = 0.25  # for transactions sent concurrently, which may arrive out of order
GAP_POLL_S = 0.05
SYNC_TIMED_OUT = 4
SYNC_NOT_READY = 5
SYNC_NONCE_GAP = 6
"""EIP-7966 error codes: timed out while in the pool; not in the pool for any reason; not in the pool because of a nonce
gap.
"""


class RpcSender:
    """The rpc-node's methods for sending transactions and getting receipts.

    With the JWT `secret`, an ingress trusts the sender addresses that this node has recovered.
    """

    def __init__(
        self,
        view: ChainView,
        follower: PreconfFollower,
        sent: SentTransactions,
        ingress_urls: Sequence[str],
        peers: ExecutionPeers,
        publish: Callable[[ChainUpdate], None],
        trace: SendTrace,
        log: Logger,
        *,
        receipt_s_max: float,
        trusted_proxies: Container[str] = (),
        secret: bytes | None = None,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._now = platform.monotonic
        self._receipt_s_max = receipt_s_max
        self._trusted_proxies = trusted_proxies
        self._view = view
        self._sent = sent
        self._peers = peers
        self._publish = publish
        self._log = log
        self._trace = trace
        self._ingresses = [platform.rpc_client(url, timeout_s=INGRESS_RESPONSE_S_MAX) for url in ingress_urls]
        self._links = {
            url: platform.forwarding_client(
                url, partial(self._on_link_change, url), secret=secret, on_dropped=self._on_dropped, is_paced=True
            )
            for url in ingress_urls
        }
        # Sent directly to the clients because no ingress responded.
        self._bypassed_ingress = OrderedDict[bytes, Transaction]()
        self._tasks = Tasks()
        self._deadlines = Deadlines()
        self._in_flight_by_url = Counter[str]()  # execution client URL → transactions without a response
        self._waiters: dict[bytes, list[asyncio.Future[None]]] = {}
        self._waiter_count = 0
        self._waiters_by_client = Counter[str]()  # IP address → waiting calls
        self._nonce_queried_at = OrderedDict[bytes, float]()  # account → time of its last nonce query
        self._overload = LoadShedder()
        self._in_flight = 0
        self._sampled_at = 0.0
        self._latencies_s: list[float] = []  # forwarding latencies since `_sampled_at`
        follower.listeners.append(self._on_update)

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "eth_sendRawTransaction": self.send,
            "eth_sendRawTransactionSync": self.send_and_wait,
            "eth_getTransactionReceipt": self.receipt,
            "base_transactionStatus": self.transaction_status,
        }

    def start(self) -> None:
        """Start connecting to the ingresses."""
        for link in self._links.values():
            link.start()

    async def close(self) -> None:
        """Close the connections."""
        await self._tasks.close()
        await asyncio.gather(*(link.close() for link in self._links.values()))
        await asyncio.gather(*(client.close() for client in self._ingresses))

    # RPC methods

    async def send(self, raw: str) -> str:
        """eth_sendRawTransaction."""
        return data((await self._forward_and_record(_decode_transaction(raw), raw)).hash)

    async def send_and_wait(self, raw: str, timeout_ms: Any = None) -> dict[str, Any]:
        """eth_sendRawTransactionSync (EIP-7966): return the receipt as soon as a flashblock or block includes it."""
        timeout_s = _parse_timeout_s(timeout_ms)
        transaction = _decode_transaction(raw)
        client = CALLER.get().client_ip(self._trusted_proxies)
        if not self._has_waiter_capacity(client):
            text = "The transaction was not added to the mempool: the node is busy, too many calls await a receipt."
            raise RpcError(SYNC_NOT_READY, text, data(transaction.hash))
        await self._reject_nonce_gap(transaction)
        # Register the waiter before forwarding: the flashblock may arrive before the ingress responds.
        with self._count_waiter(client), self._watch_inclusion(transaction.hash) as included:
            await self._forward_and_record(transaction, raw)
            location = self._view.find_transaction_for_caller(transaction.hash)
            if location is None:
                await asyncio.wait((included,), timeout=timeout_s)
                location = self._view.find_transaction_for_caller(transaction.hash)
        if location is None and (reason := self._sent.drop_reason(transaction.hash)) is not None:
            raise RpcError(SYNC_NOT_READY, f"The transaction was dropped: {reason}", data(transaction.hash))
        if location is None:
            text = f"The transaction was added to the mempool but wasn't processed in {timeout_s:g}s."
            raise RpcError(SYNC_TIMED_OUT, text, data(transaction.hash))
        return receipt_json(*location)

    async def receipt(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionReceipt. For a transaction just sent through this node, wait for its flashblock.

        Most clients ask once and then not until the next block number, so a null that is 200 ms early costs them
        seconds.
        """
        wanted = to_bytes(tx_hash, 32)
        sent_at = self._sent.sent_at(wanted)
        if sent_at is not None:
            await self._wait_for_receipt(wanted, sent_at)
        location = self._view.find_transaction_for_caller(wanted)
        return None if location is None else receipt_json(*location)

    async def transaction_status(self, tx_hash: str) -> dict[str, str]:
        """base_transactionStatus: return whether the transaction is queued, preconfirmed or sealed."""
        wanted = to_bytes(tx_hash, 32)
        known = (
            self._view.find_transaction(wanted) is not None or await self.find_queued_transaction(wanted) is not None
        )
        return {"status": "Known" if known else "Unknown"}

    async def find_queued_transaction(self, tx_hash: bytes) -> Transaction | None:
        """Return an unsealed transaction that was sent through this node or is queued at an ingress, or None."""
        sent = self._sent.get(tx_hash)
        if sent is not None:
            return sent
        for ingress in self._ingresses:
            try:
                raw = await ingress.call("ingress_getTransaction", data(tx_hash), timeout_s=INGRESS_QUERY_S_MAX)
                if raw is not None and (transaction := _decode_transaction(raw)).hash == tx_hash:
                    return transaction
            except (RpcNoResponse, RpcRejected, RpcError, WireError):
                continue
        return None

    async def pool_nonce(self, sender: bytes, nonce: int) -> int:
        """Return the first nonce at or after `nonce` that no transaction sent here or queued at an ingress has.

        Each ingress holds the transactions from the time when it was the first to respond, so each query continues from
        the previous result.
        """
        self._nonce_queried_at.pop(sender, None)
        self._nonce_queried_at[sender] = self._now()
        if len(self._nonce_queried_at) > NONCE_QUERIES_MAX:
            self._nonce_queried_at.popitem(last=False)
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

    async def wait_for_inclusion(self, tx_hash: bytes, seconds: float) -> bool:
        """Wait up to `seconds` for an injected transaction, and return whether it was included.

        If it was, the caller's later reads include it, as after a receipt.
        """
        with self._watch_inclusion(tx_hash) as included:
            if self._view.find_transaction(tx_hash) is None:
                await asyncio.wait((included,), timeout=seconds)
        return self._view.find_transaction_for_caller(tx_hash) is not None

    # Forwarding

    async def _forward_and_record(self, transaction: Transaction, raw: str) -> Transaction:
        self._sent.clear_drop_reason(transaction.hash)
        if not self._view.is_included(transaction):
            started_at = time.time()
            caller = CALLER.get().traceparent
            # Start the trace first: the flashblock may arrive before the ingress responds.
            self._trace.on_accepted(transaction.hash, started_at, started_at, caller)
            try:
                await self._forward_unless_overloaded(transaction, raw)
            except RpcError as error:
                self._trace.on_rejected(transaction.hash, started_at, time.time(), caller, error.message)
                raise
        if self._sent.drop_reason(transaction.hash) is None:
            self._sent.add(transaction, self._now())
        self._publish(TransactionAccepted(transaction))
        return transaction

    async def _forward_unless_overloaded(self, transaction: Transaction, raw: str) -> None:
        """Forward a transaction, or raise RpcError if transactions arrive faster than they are accepted.

        The rpc-node sheds load too, because an ingress sees only its own part of the latency.
        """
        now = self._now()
        sender = transaction.sender
        if self._overload.is_shedding(now):
            highest = self._sent.highest_nonce(sender)
            if not self._overload.try_admit(now, sender, transaction.nonce, highest):
                raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)
        self._in_flight += 1
        try:
            await self._forward(transaction, raw)
        finally:
            self._in_flight -= 1
            self._latencies_s.append(self._now() - now)
            if now >= self._sampled_at + LATENCY_SAMPLE_S:
                self._sampled_at = now
                self._overload.record_completed(self._now(), self._latencies_s, self._in_flight)
                self._latencies_s = []

    async def _forward(self, transaction: Transaction, raw: str) -> None:
        """Try each ingress in turn, then all execution clients at once.

        A rejection is final; a missing response is not.
        """
        maybe_sent = False
        for ingress in self._ingresses:
            try:
                await self._forward_to_ingress(ingress, transaction, raw)
                return
            except RpcRejected as rejected:
                if maybe_sent and "already known" in rejected.message:
                    return
                raise RpcError(rejected.code, rejected.message, rejected.data) from None
            except RpcNoResponse as unknown:
                maybe_sent = True
                self._log.warning("ingress did not respond", error=str(unknown))
        await self._forward_to_clients(raw, maybe_sent, transaction_root(transaction.hash).traceparent)
        if self._links:
            self._bypassed_ingress[transaction.hash] = transaction
            if len(self._bypassed_ingress) > BYPASSED_TRANSACTIONS_MAX:
                self._bypassed_ingress.popitem(last=False)

    def _on_link_change(self, url: str, up: bool) -> None:
        """When an ingress reconnects, forward the transactions that bypassed it, so that it tracks them from now on."""
        if up and self._bypassed_ingress:
            bypassed = self._bypassed_ingress
            self._bypassed_ingress = OrderedDict()
            waiting = [tx for tx_hash, tx in bypassed.items() if self._sent.get(tx_hash) is not None]
            self._tasks.spawn(self._forward_bypassed(self._links[url], waiting), "forward bypassed transactions")

    async def _forward_bypassed(self, link: ForwardingClient, transactions: Sequence[Transaction]) -> None:
        for transaction in transactions:
            try:
                await link.forward([(transaction.raw, transaction.sender, "", True)])
            except RpcNoResponse:
                self._bypassed_ingress[transaction.hash] = transaction

    async def _forward_to_ingress(self, ingress: RpcClient, transaction: Transaction, raw: str) -> None:
        """Forward over the link, or over HTTP if the link is down. Raise RpcRejected or RpcNoResponse on failure."""
        caller = CALLER.get()
        link = self._links[ingress.url]
        origin = caller.client_ip(self._trusted_proxies)
        if not link.connected:
            traceparent = transaction_root(transaction.hash).traceparent
            headers = {"traceparent": traceparent} | ({"X-Forwarded-For": origin} if origin else {})
            await ingress.call("eth_sendRawTransaction", raw, headers=headers)
            return
        try:
            response = link.forward([(transaction.raw, transaction.sender, origin, True)])
            (outcome,) = await self._deadlines.wait(response, self._now() + LINK_RESPONSE_S_MAX)
        except TimeoutError:
            raise RpcNoResponse(f"{ingress.url}: no response") from None
        if outcome.code != CODE_ACCEPTED:
            raise RpcRejected(outcome.code, outcome.message)

    async def _forward_to_clients(self, raw: str, maybe_sent: bool, traceparent: str) -> None:
        # Every client gets the transaction, because any of them may lead next. The first acceptance is the result.
        urls = [url for url in self._peers.urls if not maybe_sent or self._in_flight_by_url[url] < DIRECT_FORWARDS_MAX]
        tasks = [asyncio.create_task(self._forward_to_client(url, raw, traceparent)) for url in urls]
        rejection: RpcRejected | None = None
        for done in asyncio.as_completed(tasks):
            outcome = await done
            if outcome is None:
                return
            if isinstance(outcome, RpcRejected):
                rejection = rejection or outcome
        if rejection is not None:
            raise RpcError(rejection.code, rejection.message, rejection.data)
        text = "no ingress and no execution client responds"
        raise RpcError(SERVER_ERROR, f"{text}; the transaction may have been sent" if maybe_sent else text)

    async def _forward_to_client(self, url: str, raw: str, traceparent: str) -> RpcRejected | RpcNoResponse | None:
        """Forward to one execution client, and return its error, or None if it accepted the transaction."""
        self._in_flight_by_url[url] += 1
        try:
            headers = {"traceparent": traceparent}
            await self._peers.client(url).call("eth_sendRawTransaction", raw, headers=headers)
        except RpcRejected as rejected:
            return None if "already known" in rejected.message else rejected
        except RpcNoResponse as unknown:
            return unknown
        finally:
            self._in_flight_by_url[url] -= 1
        return None

    # Waiting for receipts

    async def _wait_for_receipt(self, tx_hash: bytes, sent_at: float) -> None:
        """Wait until the transaction is preconfirmed, or until it should have been."""
        caller = CALLER.get()
        transaction = self._sent.get(tx_hash)
        client = caller.client_ip(self._trusted_proxies)
        queried_at = sent_at if transaction is None else self._nonce_queried_at.get(transaction.sender, sent_at)
        if not self._has_waiter_capacity(client):
            return
        with self._count_waiter(client):
            if self._view.find_transaction(tx_hash) is None:
                with self._watch_inclusion(tx_hash) as included:
                    await asyncio.wait((included,), timeout=max(0.0, sent_at + self._receipt_s_max - self._now()))
            if not caller.user_agent:
                await asyncio.sleep(min(queried_at, sent_at) + ETHERS_NONCE_CACHE_S - self._now())

    def _has_waiter_capacity(self, client: str) -> bool:
        return (
            self._waiter_count < RECEIPT_WAITERS_MAX
            and self._waiters_by_client[client] < RECEIPT_WAITERS_PER_CLIENT_MAX
        )

    @contextmanager
    def _count_waiter(self, client: str) -> Iterator[None]:
        """Count a waiting call against this client's limit for the duration of the context."""
        self._waiters_by_client[client] += 1
        try:
            yield
        finally:
            self._waiters_by_client[client] -= 1
            if not self._waiters_by_client[client]:
                del self._waiters_by_client[client]

    @contextmanager
    def _watch_inclusion(self, tx_hash: bytes) -> Iterator[asyncio.Future[None]]:
        """Yield a future that completes when a flashblock or block includes the transaction, or when it is dropped."""
        included: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(tx_hash, []).append(included)
        self._waiter_count += 1
        try:
            yield included
        finally:
            self._waiter_count -= 1
            waiting = self._waiters[tx_hash]
            waiting.remove(included)
            if not waiting:
                del self._waiters[tx_hash]

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, HeadChanged):
            for block in update.added:
                self._sent.on_sealed(block.transactions)
                self._wake_waiters(tx.hash for tx in block.transactions)
        elif isinstance(update, FlashblockAppended):
            self._wake_waiters(tx.hash for tx in update.snapshot.transactions[update.snapshot.first_new_position :])

    def _on_dropped(self, tx_hash: bytes, reason: str) -> None:
        """Free the nonce of a transaction that an ingress dropped, and wake the calls that wait for it."""
        if self._sent.on_dropped(tx_hash, reason):
            self._trace.on_dropped(tx_hash, time.time(), reason)
        self._wake_waiters([tx_hash])

    def _wake_waiters(self, hashes: Iterable[bytes]) -> None:
        if not self._waiters:
            return
        for tx_hash in hashes:
            for included in self._waiters.get(tx_hash, ()):
                if not included.done():
                    included.set_result(None)

    async def _reject_nonce_gap(self, transaction: Transaction) -> None:
        """Raise RpcError if the transaction's nonce leaves a gap, after a grace period for concurrent sends."""
        sender = transaction.sender
        deadline = self._now() + GAP_GRACE_S
        while True:
            _, state = await self._view.state("pending")
            if transaction.nonce <= state.nonce(sender):
                return
            expected = await self.pool_nonce(sender, state.nonce(sender))
            if transaction.nonce <= expected:
                return
            if self._now() > deadline:
                text = f"The transaction was rejected due to a nonce gap: the next nonce is {expected}."
                raise RpcError(SYNC_NONCE_GAP, text, quantity(expected))
            await asyncio.sleep(GAP_POLL_S)


def _decode_transaction(raw: str) -> Transaction:
    try:
        transaction = decode_for_pool(to_bytes(raw))
        _ = transaction.sender
    except InvalidTransaction as rejected:
        raise RpcError(SERVER_ERROR, str(rejected)) from None
    return transaction


def _parse_timeout_s(value: Any) -> float:
    """Convert a timeout in ms to seconds, capped at the maximum. Use the default if it is missing or invalid."""
    try:
        wanted = value if isinstance(value, int) and not isinstance(value, bool) else to_int(value)
    except WireError:
        wanted = 0
    return (min(wanted, SYNC_TIMEOUT_MS_MAX) if wanted > 0 else SYNC_TIMEOUT_MS_DEFAULT) / 1000
