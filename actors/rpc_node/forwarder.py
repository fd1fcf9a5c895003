"""Forwarding of an rpc-node's transactions: to the first ingress that responds, or else to the execution clients.

A transaction may reach several of them. That does no harm, because its nonce lets the chain include it only once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import RESPONSE_S_MAX, ExecutionPeers
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.transaction_link import BUSY_MESSAGE, OutgoingTransaction
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.tracing.context import forwarding_traceparent, requests_trace
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.peer_waits import PeerWaits
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret
from flashblocks.wire.transactions import CODE_ACCEPTED, MAYBE_SENT, NOT_STORED_MESSAGE

BYPASS_AFTER_S = 0.45
"""How long every ingress must have counted as silent. The pools have no admission, and ten calls replace one."""
SILENT_INGRESS_S_MAX = 8.0
"""How long a silent ingress may still accept a transaction that nothing else accepts."""
SEND_S_MAX = 20.0  # for an ingress that answers pings
NOT_STORED_S_MAX = 3.0
"""How long a send waits for its flashblock if an ingress has forwarded the transaction, but none has stored it."""
LINK_STALL_S = 3.0
"""After a cut of the network, a link stalls until TCP's next retransmission, whereas a new connection works."""
RECHECK_S = 0.05
DIRECT_FORWARDS_MAX = 32
"""Concurrent transactions per execution client. Further ones queue here, and not ahead of this node's other calls."""
OTHER_POOLS_S_MAX = 0.3
"""How long a transaction that bypasses the ingresses waits for the other pools after the first has accepted it.

An ingress asks only the active builder's pool for the next nonce, so that pool should have it before the reply.
"""
BYPASSED_TRANSACTIONS_MAX = 10_000
ALREADY_KNOWN = "already known"


class _LinkLost(RpcNoResponse):
    """An ingress was sent the transaction, and may have accepted it."""


class _NotStored(RpcNoResponse):
    """An ingress forwards the transaction, but its disk is failing."""


class TransactionForwarder:
    """Forwards transactions until an ingress or a pool accepts or rejects them.

    Args:
        is_executable: Returns whether a transaction has its sender's next nonce, and the sender can pay for it.
        is_included: Returns whether a flashblock or a block has a transaction.
        era: Returns the era with which a transaction is forwarded.
        on_dropped: Called with the hash and the reason when an ingress drops a transaction that it had accepted.
        secret: The JWT secret, with which an ingress trusts the sender addresses that this node has recovered.
    """

    def __init__(
        self,
        ingresses: Ingresses,
        peers: ExecutionPeers,
        sent: SentTransactions,
        is_executable: Callable[[Transaction], bool],
        is_included: Callable[[Transaction], bool],
        era: Callable[[], int],
        on_dropped: Callable[[bytes, str], None],
        secret: Secret | None,
        waits: PeerWaits,
        log: Logger,
        platform: Platform,
    ) -> None:
        self._ingresses = ingresses
        self._pools = _DirectForwarder(peers, waits)
        self._waits = waits
        self._is_included = is_included
        self._sent = sent
        self._is_executable = is_executable
        self._era = era
        self._log = log
        self._now = platform.monotonic
        self._links = {
            url: platform.forwarding_client(
                url, partial(self._on_link_change, url), secret=secret, on_dropped=on_dropped
            )
            for url in (ingress.url for ingress in ingresses.clients)
        }
        # Hashes of what went to the pools because no ingress responded
        self._bypassed = BoundedDict[bytes, None](BYPASSED_TRANSACTIONS_MAX)
        self._tasks = Tasks()
        self._link_unanswered_since: dict[Peer, float] = {}
        ingresses.group.listeners.append(lambda peer: self._on_link_change(peer.url, not peer.is_silent))

    def start(self) -> None:
        """Start connecting to the ingresses."""
        for link in self._links.values():
            link.start()

    async def close(self) -> None:
        """Close the links."""
        await self._tasks.close()
        await asyncio.gather(*(link.close() for link in self._links.values()))

    async def forward(self, transaction: Transaction, client_ip: str) -> None:
        """Forward a transaction from the client at `client_ip`, and return once it is accepted.

        Asks the ingresses in turn, and all pools at once if every ingress is down or silent. A rejection is the answer
        only once no other ingress may still accept the transaction, but that of the first waits for no silent one.

        Raises:
            RpcError: If it is rejected or nothing responds.
        """
        if not self._links:
            try:
                return await self._pools.forward(transaction, bypasses_ingress=False)
            except (RpcRejected, RpcNoResponse) as error:
                raise _to_rpc_error(error, maybe_sent=False) from None
        with HedgedRequest[None]("send", partial(self._waits.add, transaction.hash), cancels=False) as request:
            try:
                async with asyncio.timeout(SEND_S_MAX):
                    await self._forward_until_decided(request, transaction, client_ip)
            except TimeoutError:
                raise RpcError(SERVER_ERROR, f"the ingress is too slow to respond; {MAYBE_SENT}") from None

    async def _forward_until_decided(
        self, request: HedgedRequest[None], transaction: Transaction, client_ip: str
    ) -> None:
        ingresses = self._ingresses.clients
        first = self._ingresses.group.by_priority(self._links)[0]
        bypass_at = self._now()
        give_up_at = bypass_at + SILENT_INGRESS_S_MAX
        preconfirmed_by = bypass_at + NOT_STORED_S_MAX
        send = partial(self._forward_to_ingress, transaction, client_ip)
        pools_error: RpcRejected | RpcNoResponse | None = None
        may_be_pooled = False

        def rejections() -> list[RpcRejected]:
            return [each for each in (*request.errors.values(), pools_error) if isinstance(each, RpcRejected)]

        def is_accepted() -> bool:
            if request.results:
                return True
            if rejections() and not request.pending and list(request.errors) == list(ingresses)[:1] and not pools_error:
                return False  # the usual ingress has decided alone
            return any(ALREADY_KNOWN in each.message for each in rejections()) or self._is_included(transaction)

        while True:
            if not rejections():
                in_order = self._ingresses.group.by_priority(self._links)
                await request.ask_in_turn(in_order, send, lambda: request.results or rejections())
            if is_accepted():
                return
            if any(isinstance(error, _NotStored) for error in request.errors.values()):  # the pools have it already
                if self._now() >= preconfirmed_by and request.is_exhausted:
                    raise RpcError(SERVER_ERROR, NOT_STORED_MESSAGE)
                await request.wait(is_accepted, RECHECK_S)
                continue
            is_lost = all(each in request.errors or each.is_silent_for(BYPASS_AFTER_S) for each in ingresses)
            if is_lost and self._now() >= bypass_at and not rejections():
                if (pools_error := await self._bypass(transaction)) is None:
                    return
                may_be_pooled |= isinstance(pools_error, RpcNoResponse)
                bypass_at = self._now() + BYPASS_AFTER_S
                continue
            undecided = [each for each in ingresses if each.is_silent or each not in request.errors]
            may_accept = request.pending if rejections() else undecided
            has_waited = self._now() >= give_up_at or isinstance(request.errors.get(first), RpcRejected)
            if not may_accept or (has_waited and all(each.is_silent for each in may_accept)):
                if rejections():
                    is_unknown = any(isinstance(each, _LinkLost) for each in request.errors.values())
                    raise _to_rpc_error(
                        rejections()[0], maybe_sent=is_unknown or may_be_pooled or bool(request.pending)
                    )
                if pools_error is not None:
                    raise _to_rpc_error(pools_error, maybe_sent=True)
            request.note_waiting(may_accept)
            await request.wait(is_accepted, RECHECK_S)

    async def _forward_to_ingress(self, transaction: Transaction, client_ip: str, ingress: Peer) -> None:
        """Forward to one ingress, and prefer the others if its disk is failing. Raise RpcRejected or RpcNoResponse."""
        try:
            await self._call_ingress(transaction, client_ip, ingress)
        except RpcRejected as rejected:
            if rejected.message != NOT_STORED_MESSAGE:
                raise
            ingress.deprioritize()
            raise _NotStored(rejected.message) from None

    async def _call_ingress(self, transaction: Transaction, client_ip: str, ingress: Peer) -> None:
        """Forward over the link, or over HTTP if that is down or stalled."""
        link = self._links[ingress.url]
        now = self._now()
        if not link.connected or now > self._link_unanswered_since.get(ingress, now) + LINK_STALL_S:
            headers = _trace_header(transaction) | ({"X-Forwarded-For": client_ip} if client_ip else {})
            call = self._ingresses.clients[ingress].call
            await call("eth_sendRawTransaction", data(transaction.raw), headers=headers, timeout_s=2 * SEND_S_MAX)
            return
        outgoing = OutgoingTransaction(
            transaction.raw,
            transaction.sender,
            client_ip,
            traced=True,
            is_executable=self._is_executable(transaction),
            era=self._era(),
            is_trace_requested=requests_trace(CALLER.get().traceparent),
        )
        try:
            response = link.forward([outgoing])
        except RpcNoResponse:  # the link is full, which is no reason to bypass admission
            raise RpcRejected(LIMIT_EXCEEDED, f"the ingress is {BUSY_MESSAGE}; try again") from None
        self._link_unanswered_since.setdefault(ingress, now)
        try:
            (outcome,) = await response
        except RpcNoResponse as lost:
            raise _LinkLost(str(lost)) from None
        finally:
            self._link_unanswered_since.pop(ingress, None)
        if outcome.code != CODE_ACCEPTED:
            raise RpcRejected(outcome.code, outcome.message)

    async def _bypass(self, transaction: Transaction) -> RpcRejected | RpcNoResponse | None:
        """Forward to the pools, and return their error, or None if they accepted the transaction."""
        self._log.warning("ingress did not respond", tx=data(transaction.hash))
        try:
            await self._pools.forward(transaction, bypasses_ingress=True)
        except (RpcRejected, RpcNoResponse) as error:
            return error
        self._bypassed[transaction.hash] = None
        if url := self._responsive_link():  # it has recovered meanwhile
            self._hand_over(url, [transaction])
        return None

    def _responsive_link(self) -> str | None:
        peers = self._ingresses.clients
        return next((each.url for each in peers if self._links[each.url].connected and not each.is_silent), None)

    def on_discarded(self, transactions: Iterable[Transaction]) -> None:
        """Hand an ingress the transactions of discarded blocks that have bypassed it. It resends the others itself."""
        bypassed = [each for each in transactions if each.hash in self._bypassed]
        for transaction in bypassed:
            self._sent.add(transaction, self._now())
        if url := self._responsive_link():
            self._hand_over(url, bypassed)

    def _on_link_change(self, url: str, up: bool) -> None:
        """When an ingress is back, forward the transactions that bypassed it, so that it tracks them from now on."""
        if up:
            self._hand_over(url, list(filter(None, map(self._sent.get, self._bypassed))))

    def _hand_over(self, url: str, transactions: Sequence[Transaction]) -> None:
        era = self._era()

        async def forward_each() -> None:
            with suppress(RpcNoResponse):  # the rest follows when the link is up again
                for each in transactions:
                    outgoing = OutgoingTransaction(each.raw, each.sender, traced=True, era=era, is_accepted=True)
                    await self._links[url].forward([outgoing])

        if transactions:
            self._tasks.spawn(forward_each(), "forward bypassed transactions")


class _DirectForwarder:
    """Forwards a transaction to the pool of every execution client, because any of them may build the next block."""

    def __init__(self, peers: ExecutionPeers, waits: PeerWaits) -> None:
        self._waits = waits
        self._peers = peers
        self._turns = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, DIRECT_FORWARDS_MAX))  # by URL

    async def forward(self, transaction: Transaction, *, bypasses_ingress: bool) -> None:
        """Return once a pool has accepted it. Otherwise raise the first RpcRejected, or else RpcNoResponse."""
        pools = self._peers.watched()
        send = partial(self._forward_to, data(transaction.raw), _trace_header(transaction))

        def rejection() -> RpcRejected | None:
            return next((each for each in request.errors.values() if isinstance(each, RpcRejected)), None)

        with HedgedRequest[None]("send", partial(self._waits.add, transaction.hash), cancels=False) as request:
            request.ask(pools, send)
            await request.wait(lambda: request.results or request.is_exhausted)
            # A silent pool may wake and build the next block, and it may know of funds that the others do not.
            if request.results or rejection() is None or bypasses_ingress:
                request.ask(pools, send, even_silent=True)
            await request.wait(lambda: request.results or not request.pending)
            if not request.results:
                raise rejection() or RpcNoResponse("no ingress and no execution client responds")
            if bypasses_ingress:
                await request.wait(lambda: request.is_exhausted, OTHER_POOLS_S_MAX)

    async def _forward_to(self, raw: str, headers: dict[str, str], pool: Peer) -> None:
        try:
            async with asyncio.timeout(RESPONSE_S_MAX), self._turns[pool.url]:
                await self._peers.client(pool.url).call("eth_sendRawTransaction", raw, headers=headers)
        except TimeoutError:
            raise RpcNoResponse(f"{pool.url}: timed out") from None
        except RpcRejected as rejected:
            if ALREADY_KNOWN not in rejected.message:
                raise


def _to_rpc_error(error: RpcRejected | RpcNoResponse, *, maybe_sent: bool) -> RpcError:
    note = f"; {MAYBE_SENT}" if maybe_sent else ""
    if isinstance(error, RpcRejected):
        return RpcError(error.code, error.message + note, error.data)
    return RpcError(SERVER_ERROR, f"{error}{note}")


def _trace_header(transaction: Transaction) -> dict[str, str]:
    is_requested = requests_trace(CALLER.get().traceparent)
    return {"traceparent": forwarding_traceparent(transaction.hash, is_requested=is_requested)}
