"""Sending on: to an ingress, or straight to the execution clients when no ingress answers; and waiting."""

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
from flashblocks.tracing.sending import SendTrace
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.transactions import CODE_ACCEPTED

INGRESS_ANSWER_S_MAX = 3.0
LINK_ANSWER_S_MAX = 6.0  # with a link it is alive: asking ten clients instead would make a slow machine slower
INSTEAD_OF_INGRESS_MAX = 32
"""Transactions at once of which a client is told because no ingress answers: where all are slow this makes them slower,
and an ingress that is slow has them."""
UNHELD_MAX = 10_000
NOTE_S = 0.1  # how often is looked at how long taking them in took
ASK_S_MAX = 0.3  # for what an ingress has in its memory
SYNC_TIMEOUT_MS_DEFAULT = 6_000
SYNC_TIMEOUT_MS_MAX = 6_000
WAITING_MAX = 10_000  # calls that wait for a receipt
NONCES_ASKED_MAX = 10_000
WAITING_PER_CLIENT_MAX = 1_000  # of one address
ETHERS_REMEMBERS_S = 0.25
"""ethers repeats a nonce that it asked for so long (its issue 5165): with a receipt before that, it signs the next
transaction with the nonce of this one. In Node.js it is the client that names no User-Agent."""
GAP_GRACE_S = 0.25  # for transactions sent side by side
GAP_POLL_S = 0.05
SYNC_TIMED_OUT, SYNC_NOT_READY, SYNC_NONCE_GAP = 4, 5, 6
"""EIP-7966: it waits in the pool; it is not in the pool, for whatever reason; nor is it, and this nonce comes first."""


class RpcSender:
    """The sending methods of one rpc-node. With the JWT's `secret` an ingress believes the senders recovered here."""

    def __init__(
        self,
        view: ChainView,
        follower: PreconfFollower,
        sent: SentTransactions,
        ingress_urls: Sequence[str],
        peers: ExecutionPeers,
        publish: Callable[[ChainUpdate], None],
        trace: SendTrace,
        log: Any,
        *,
        receipt_s_max: float,
        trusted_proxies: Container[str] = (),
        secret: bytes | None = None,
    ) -> None:
        self._receipt_s_max, self._trusted_proxies = receipt_s_max, trusted_proxies
        self._view, self._sent, self._peers, self._publish, self._log = view, sent, peers, publish, log
        self._trace = trace
        self._ingresses = [RpcClient(url, timeout_s=INGRESS_ANSWER_S_MAX) for url in ingress_urls]
        self._links = {
            url: ForwardingClient(url, partial(self._linked, url), secret=secret, on_dropped=self._gone, is_paced=True)
            for url in ingress_urls
        }
        self._unheld = OrderedDict[bytes, Transaction]()  # which no ingress has, as none answered
        self._tasks, self._deadlines = Tasks(), Deadlines()
        self._asked = Counter[str]()  # client → transactions that it has not answered
        self._waiting: dict[bytes, list[asyncio.Future[None]]] = {}
        self._waiting_count = 0
        self._waiting_of = Counter[str]()  # address → calls
        self._nonce_asked = OrderedDict[bytes, float]()  # account → when, last
        self._overload = LoadShedder()
        self._on_their_way, self._noted_at = 0, 0.0
        self._took_s: list[float] = []  # of those that were taken or refused since then
        follower.listeners.append(self._on_event)

    def methods(self) -> dict[str, Method]:
        """Name → coroutine, as `RpcServer` takes them."""
        return {
            "eth_sendRawTransaction": self.send,
            "eth_sendRawTransactionSync": self.send_and_wait,
            "eth_getTransactionReceipt": self.receipt,
            "base_transactionStatus": self.transaction_status,
        }

    def start(self) -> None:
        """Begin to connect."""
        for link in self._links.values():
            link.start()

    async def close(self) -> None:
        """Close the connections."""
        await self._tasks.close()
        await asyncio.gather(*(link.close() for link in self._links.values()))
        await asyncio.gather(*(client.close() for client in self._ingresses))

    # Methods

    async def send(self, raw: str) -> str:
        """eth_sendRawTransaction."""
        return data((await self._send(_read(raw), raw)).hash)

    async def send_and_wait(self, raw: str, timeout_ms: Any = None) -> dict[str, Any]:
        """eth_sendRawTransactionSync (EIP-7966): the receipt, as soon as a flashblock or a block has one."""
        timeout_s = _timeout_s(timeout_ms)
        transaction = _read(raw)
        client = CALLER.get().client_ip(self._trusted_proxies)
        if not self._may_wait(client):
            text = "The transaction was not added to the mempool: the node is busy, too many are waited for."
            raise RpcError(SYNC_NOT_READY, text, data(transaction.hash))
        await self._refuse_gap(transaction)
        # Listening begins before the transaction leaves: its flashblock may be back before the ingress has answered.
        with self._counted(client), self._inclusion(transaction.hash) as included:
            await self._send(transaction, raw)
            place = self._view.find_transaction_for_caller(transaction.hash)
            if place is None:
                await asyncio.wait((included,), timeout=timeout_s)
                place = self._view.find_transaction_for_caller(transaction.hash)
        if place is None and (why := self._sent.drop_reason(transaction.hash)) is not None:
            raise RpcError(SYNC_NOT_READY, f"The transaction was given up: {why}", data(transaction.hash))
        if place is None:
            text = f"The transaction was added to the mempool but wasn't processed in {timeout_s:g}s."
            raise RpcError(SYNC_TIMED_OUT, text, data(transaction.hash))
        return receipt_json(*place)

    async def receipt(self, tx_hash: str) -> dict[str, Any] | None:
        """eth_getTransactionReceipt; of what was sent through this node a moment ago, when its flashblock has come.

        Most clients ask once, and again only at the next block number: a null that is 200 ms early costs them seconds.
        """
        wanted = to_bytes(tx_hash, 32)
        sent_at = self._sent.sent_at(wanted)
        if sent_at is not None:
            await self._hold_receipt(wanted, sent_at)
        place = self._view.find_transaction_for_caller(wanted)
        return None if place is None else receipt_json(*place)

    async def transaction_status(self, tx_hash: str) -> dict[str, str]:
        """base_transactionStatus: whether the pool, a flashblock or the chain knows it."""
        wanted = to_bytes(tx_hash, 32)
        known = self._view.find_transaction(wanted) is not None or await self.waiting_transaction(wanted) is not None
        return {"status": "Known" if known else "Unknown"}

    async def waiting_transaction(self, tx_hash: bytes) -> Transaction | None:
        """A transaction that waits: sent through this node, or through another one to the same ingresses."""
        sent = self._sent.get(tx_hash)
        if sent is not None:
            return sent
        for ingress in self._ingresses:
            try:
                raw = await ingress.call("ingress_getTransaction", data(tx_hash), timeout_s=ASK_S_MAX)
                if raw is not None and (transaction := _read(raw)).hash == tx_hash:
                    return transaction
            except (RpcNoResponse, RpcRejected, RpcError, WireError):
                continue
        return None

    async def pool_nonce(self, sender: bytes, nonce: int) -> int:
        """The first nonce at or after `nonce` that no transaction sent here or waiting at an ingress has.

        Each ingress holds what came while it was the first that answered, so each goes on where the one before ended.
        """
        self._nonce_asked.pop(sender, None)
        self._nonce_asked[sender] = time.monotonic()
        if len(self._nonce_asked) > NONCES_ASKED_MAX:
            self._nonce_asked.popitem(last=False)
        nonce = self._sent.next_nonce(sender, nonce)
        for ingress in self._ingresses:
            try:
                answer = await ingress.call("ingress_nextNonce", data(sender), quantity(nonce), timeout_s=ASK_S_MAX)
                nonce = max(nonce, to_int(answer))
            except (RpcNoResponse, RpcRejected, WireError):
                continue
        return nonce

    async def until_shown(self, tx_hash: bytes, seconds: float) -> bool:
        """Whether a transaction that was not sent as others are is shown within that time; its caller then knows it."""
        with self._inclusion(tx_hash) as included:
            if self._view.find_transaction(tx_hash) is None:
                await asyncio.wait((included,), timeout=seconds)
        return self._view.find_transaction_for_caller(tx_hash) is not None

    # Sending

    async def _send(self, transaction: Transaction, raw: str) -> Transaction:
        self._sent.clear_drop_reason(transaction.hash)
        if not self._view.is_included(transaction):
            began, caller = time.time(), CALLER.get().traceparent
            # Its flashblock may be shown before the ingress has answered: the trace begins first.
            self._trace.took(transaction.hash, began, began, caller)
            try:
                await self._hand_on_in_time(transaction, raw)
            except RpcError as error:
                self._trace.refused(transaction.hash, began, time.time(), caller, error.message)
                raise
        if self._sent.drop_reason(transaction.hash) is None:
            self._sent.add(transaction, time.monotonic())
        self._publish(TransactionAccepted(transaction))
        return transaction

    async def _hand_on_in_time(self, transaction: Transaction, raw: str) -> None:
        """Raises RpcError where more is sent than is taken in time; an ingress sees only its own part of the way."""
        now, sender = time.monotonic(), transaction.sender
        if self._overload.is_shedding(now):
            highest = self._sent.highest_nonce(sender)
            if not self._overload.try_admit(now, sender, transaction.nonce, highest):
                raise RpcError(LIMIT_EXCEEDED, BUSY_MESSAGE)
        self._on_their_way += 1
        try:
            await self._hand_on(transaction, raw)
        finally:
            self._on_their_way -= 1
            self._took_s.append(time.monotonic() - now)
            if now >= self._noted_at + NOTE_S:
                self._noted_at = now
                self._overload.record_completed(time.monotonic(), self._took_s, self._on_their_way)
                self._took_s = []

    async def _hand_on(self, transaction: Transaction, raw: str) -> None:
        """One ingress after another; then every execution client at once. A refusal is final, no answer is not."""
        maybe_sent = False
        for ingress in self._ingresses:
            try:
                await self._hand_to_ingress(ingress, transaction, raw)
                return
            except RpcRejected as refused:
                if maybe_sent and "already known" in refused.message:
                    return
                raise RpcError(refused.code, refused.message, refused.data) from None
            except RpcNoResponse as unknown:
                maybe_sent = True
                self._log.warning("ingress does not answer", error=str(unknown))
        await self._hand_to_clients(raw, maybe_sent, transaction_root(transaction.hash).traceparent)
        if self._links:
            self._unheld[transaction.hash] = transaction
            if len(self._unheld) > UNHELD_MAX:
                self._unheld.popitem(last=False)

    def _linked(self, url: str, up: bool) -> None:
        """An ingress is there again: it gets what only the clients' pools have, and sees to it from now on."""
        if up and self._unheld:
            unheld, self._unheld = self._unheld, OrderedDict()
            waiting = [tx for tx_hash, tx in unheld.items() if self._sent.get(tx_hash) is not None]
            self._tasks.spawn(self._hand_again(self._links[url], waiting), "hand again")

    async def _hand_again(self, link: ForwardingClient, transactions: Sequence[Transaction]) -> None:
        for transaction in transactions:
            try:
                await link.forward([(transaction.raw, transaction.sender, "", True)])
            except RpcNoResponse:
                self._unheld[transaction.hash] = transaction

    async def _hand_to_ingress(self, ingress: RpcClient, transaction: Transaction, raw: str) -> None:
        """Over the link, else with a request; raises RpcRefused or RpcUnknown."""
        caller, link = CALLER.get(), self._links[ingress.url]
        origin = caller.client_ip(self._trusted_proxies)
        if not link.connected:
            traceparent = transaction_root(transaction.hash).traceparent
            headers = {"traceparent": traceparent} | ({"X-Forwarded-For": origin} if origin else {})
            await ingress.call("eth_sendRawTransaction", raw, headers=headers)
            return
        try:
            asked = link.forward([(transaction.raw, transaction.sender, origin, True)])
            (outcome,) = await self._deadlines.wait(asked, time.monotonic() + LINK_ANSWER_S_MAX)
        except TimeoutError:
            raise RpcNoResponse(f"{ingress.url}: no answer") from None
        if outcome.code != CODE_ACCEPTED:
            raise RpcRejected(outcome.code, outcome.message)

    async def _hand_to_clients(self, raw: str, maybe_sent: bool, traceparent: str) -> None:
        # All of them get it – any of them may lead next –, and the first that takes it decides the answer.
        urls = [url for url in self._peers.urls if not maybe_sent or self._asked[url] < INSTEAD_OF_INGRESS_MAX]
        tasks = [asyncio.create_task(self._hand_to_client(url, raw, traceparent)) for url in urls]
        refusal: RpcRejected | None = None
        for done in asyncio.as_completed(tasks):
            outcome = await done
            if outcome is None:
                return
            if isinstance(outcome, RpcRejected):
                refusal = refusal or outcome
        if refusal is not None:
            raise RpcError(refusal.code, refusal.message, refusal.data)
        text = "no ingress and no execution client answers"
        raise RpcError(SERVER_ERROR, f"{text}; the transaction may have been sent" if maybe_sent else text)

    async def _hand_to_client(self, url: str, raw: str, traceparent: str) -> RpcRejected | RpcNoResponse | None:
        """What one client says; None is yes."""
        self._asked[url] += 1
        try:
            headers = {"traceparent": traceparent}
            await self._peers.client(url).call("eth_sendRawTransaction", raw, headers=headers)
        except RpcRejected as refused:
            return None if "already known" in refused.message else refused
        except RpcNoResponse as unknown:
            return unknown
        finally:
            self._asked[url] -= 1
        return None

    # Waiting

    async def _hold_receipt(self, tx_hash: bytes, sent_at: float) -> None:
        """Until the transaction is shown, or ought to have been."""
        caller, transaction = CALLER.get(), self._sent.get(tx_hash)
        client = caller.client_ip(self._trusted_proxies)
        asked_at = sent_at if transaction is None else self._nonce_asked.get(transaction.sender, sent_at)
        if not self._may_wait(client):
            return
        with self._counted(client):
            if self._view.find_transaction(tx_hash) is None:
                with self._inclusion(tx_hash) as included:
                    await asyncio.wait((included,), timeout=max(0.0, sent_at + self._receipt_s_max - time.monotonic()))
            if not caller.user_agent:
                await asyncio.sleep(min(asked_at, sent_at) + ETHERS_REMEMBERS_S - time.monotonic())

    def _may_wait(self, client: str) -> bool:
        return self._waiting_count < WAITING_MAX and self._waiting_of[client] < WAITING_PER_CLIENT_MAX

    @contextmanager
    def _counted(self, client: str) -> Iterator[None]:
        """One more call of this client waits."""
        self._waiting_of[client] += 1
        try:
            yield
        finally:
            self._waiting_of[client] -= 1
            if not self._waiting_of[client]:
                del self._waiting_of[client]

    @contextmanager
    def _inclusion(self, tx_hash: bytes) -> Iterator[asyncio.Future[None]]:
        """A future that is done when a flashblock or a block with this transaction is shown, or it is given up."""
        included: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(tx_hash, []).append(included)
        self._waiting_count += 1
        try:
            yield included
        finally:
            self._waiting_count -= 1
            waiting = self._waiting[tx_hash]
            waiting.remove(included)
            if not waiting:
                del self._waiting[tx_hash]

    def _on_event(self, event: ChainUpdate) -> None:
        if isinstance(event, HeadChanged):
            for block in event.added:
                self._sent.on_sealed(block.transactions)
                self._wake(tx.hash for tx in block.transactions)
        elif isinstance(event, FlashblockAppended):
            self._wake(tx.hash for tx in event.snapshot.transactions[event.snapshot.first_new_position :])

    def _gone(self, tx_hash: bytes, why: str) -> None:
        """An ingress has given it up: who waits for it is answered, and its nonce is free."""
        if self._sent.on_dropped(tx_hash, why):
            self._trace.gone(tx_hash, time.time(), why)
        self._wake([tx_hash])

    def _wake(self, hashes: Iterable[bytes]) -> None:
        if not self._waiting:
            return
        for tx_hash in hashes:
            for included in self._waiting.get(tx_hash, ()):
                if not included.done():
                    included.set_result(None)

    async def _refuse_gap(self, transaction: Transaction) -> None:
        """Raise RpcError for one that would wait for another; of those sent side by side each may be a little late."""
        sender, deadline = transaction.sender, time.monotonic() + GAP_GRACE_S
        while True:
            _, state = await self._view.state("pending")
            if transaction.nonce <= state.nonce(sender):
                return
            expected = await self.pool_nonce(sender, state.nonce(sender))
            if transaction.nonce <= expected:
                return
            if time.monotonic() > deadline:
                text = f"The transaction was rejected due to a nonce gap: the next nonce is {expected}."
                raise RpcError(SYNC_NONCE_GAP, text, quantity(expected))
            await asyncio.sleep(GAP_POLL_S)


def _read(raw: str) -> Transaction:
    try:
        transaction = decode_for_pool(to_bytes(raw))
        _ = transaction.sender
    except InvalidTransaction as refused:
        raise RpcError(SERVER_ERROR, str(refused)) from None
    return transaction


def _timeout_s(value: Any) -> float:
    """The time-out in seconds: cut to the maximum, and the default for what is none."""
    try:
        wanted = value if isinstance(value, int) and not isinstance(value, bool) else to_int(value)
    except WireError:
        wanted = 0
    return (min(wanted, SYNC_TIMEOUT_MS_MAX) if wanted > 0 else SYNC_TIMEOUT_MS_DEFAULT) / 1000
