"""Forwarding of an rpc-node's transactions: to the first ingress that responds, or else to the execution clients."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.deadlines import Deadlines
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.transaction_link import OutgoingTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.sent_transactions import SentTransactions
from flashblocks.tracing.context import forwarding_traceparent, requests_trace
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keys import Secret
from flashblocks.wire.transactions import CODE_ACCEPTED

LINK_RESPONSE_S_MAX = 6.0
"""Longer than over HTTP: a linked ingress is alive, and falling back to ten clients would slow a loaded machine."""
DIRECT_FORWARDS_MAX = 32
"""Concurrent transactions per execution client that bypass an unresponsive ingress.

More would add load when everything is slow, and a merely slow ingress has the transactions anyway.
"""
OTHER_POOLS_S_MAX = 0.3
"""How long a transaction that bypasses the ingresses waits for the other pools after the first has accepted it.

An ingress asks only the active builder's pool for the next nonce, so that pool should have it before the reply.
"""
BYPASSED_TRANSACTIONS_MAX = 10_000


class TransactionForwarder:
    """Forwards transactions until an ingress or a pool accepts or rejects them.

    Args:
        ingresses: HTTP clients of the ingresses, in order of preference. Each is used while its link is down.
        is_executable: Returns whether a transaction has its sender's next nonce, and the sender can pay for it.
        era: Returns the era with which a transaction is forwarded.
        on_dropped: Called with the hash and the reason when an ingress drops a transaction that it had accepted.
        secret: The JWT secret, with which an ingress trusts the sender addresses that this node has recovered.
    """

    def __init__(
        self,
        ingresses: Sequence[RpcClient],
        peers: ExecutionPeers,
        sent: SentTransactions,
        is_executable: Callable[[Transaction], bool],
        era: Callable[[], int],
        on_dropped: Callable[[bytes, str], None],
        secret: Secret | None,
        log: Logger,
        platform: Platform,
    ) -> None:
        self._ingresses = ingresses
        self._pools = _DirectForwarder(peers)
        self._sent = sent
        self._is_executable = is_executable
        self._era = era
        self._log = log
        self._now = platform.monotonic
        self._links = {
            url: platform.forwarding_client(
                url, partial(self._on_link_change, url), secret=secret, on_dropped=on_dropped
            )
            for url in (ingress.url for ingress in ingresses)
        }
        self._bypassed = OrderedDict[bytes, None]()  # hashes of what went to the pools because no ingress responded
        self._tasks = Tasks()
        self._deadlines = Deadlines()

    @property
    def is_linked(self) -> bool:
        """Whether the links to all ingresses are connected."""
        return all(link.connected for link in self._links.values())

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

        Tries each ingress in turn, then all pools at once. A rejection is final; a missing response is not.

        Raises:
            RpcError: If it is rejected or nothing responds.
        """
        maybe_sent = False
        for ingress in self._ingresses:
            try:
                await self._forward_to_ingress(ingress, transaction, client_ip)
                return
            except RpcRejected as rejected:
                if maybe_sent and "already known" in rejected.message:
                    return
                raise RpcError(rejected.code, rejected.message, rejected.data) from None
            except RpcNoResponse as unknown:
                maybe_sent = True
                self._log.warning("ingress did not respond", error=str(unknown))
        await self._pools.forward(transaction, bypasses_ingress=maybe_sent)
        if self._links:
            self._bypassed[transaction.hash] = None
            if len(self._bypassed) > BYPASSED_TRANSACTIONS_MAX:
                self._bypassed.popitem(last=False)

    async def _forward_to_ingress(self, ingress: RpcClient, transaction: Transaction, client_ip: str) -> None:
        """Forward over the link, or over HTTP if the link is down. Raise RpcRejected or RpcNoResponse on failure."""
        link = self._links[ingress.url]
        if not link.connected:
            headers = _trace_header(transaction) | ({"X-Forwarded-For": client_ip} if client_ip else {})
            await ingress.call("eth_sendRawTransaction", data(transaction.raw), headers=headers)
            return
        try:
            outgoing = OutgoingTransaction(
                transaction.raw,
                transaction.sender,
                client_ip,
                traced=True,
                is_executable=self._is_executable(transaction),
                era=self._era(),
                is_trace_requested=requests_trace(CALLER.get().traceparent),
            )
            response = link.forward([outgoing])
            (outcome,) = await self._deadlines.wait(response, self._now() + LINK_RESPONSE_S_MAX)
        except TimeoutError:
            raise RpcNoResponse(f"{ingress.url}: no response") from None
        if outcome.code != CODE_ACCEPTED:
            raise RpcRejected(outcome.code, outcome.message)

    def on_discarded(self, transactions: Iterable[Transaction]) -> None:
        """Hand an ingress the transactions of discarded blocks that have bypassed it. It resends the others itself."""
        bypassed = [each for each in transactions if each.hash in self._bypassed]
        for transaction in bypassed:
            self._sent.add(transaction, self._now())
        if url := next((url for url, link in self._links.items() if link.connected), None):
            self._hand_over(url, bypassed)

    def _on_link_change(self, url: str, up: bool) -> None:
        """When an ingress reconnects, forward the transactions that bypassed it, so that it tracks them from now on."""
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

    def __init__(self, peers: ExecutionPeers) -> None:
        self._peers = peers
        self._in_flight = Counter[str]()  # execution client URL → transactions without a response

    async def forward(self, transaction: Transaction, *, bypasses_ingress: bool) -> None:
        """Return once a pool has accepted it. Otherwise raise RpcError with the first rejection, if there is any."""
        urls = [url for url in self._peers.urls if not bypasses_ingress or self._in_flight[url] < DIRECT_FORWARDS_MAX]
        raw = data(transaction.raw)
        headers = _trace_header(transaction)
        tasks = [asyncio.create_task(self._forward_to(url, raw, headers)) for url in urls]
        rejection: RpcRejected | None = None
        for done in asyncio.as_completed(tasks):
            error = await done
            if error is None:
                if bypasses_ingress:
                    await asyncio.wait(tasks, timeout=OTHER_POOLS_S_MAX)
                return
            if isinstance(error, RpcRejected):
                rejection = rejection or error
        if rejection is not None:
            raise RpcError(rejection.code, rejection.message, rejection.data)
        text = "no ingress and no execution client responds"
        raise RpcError(SERVER_ERROR, f"{text}; the transaction may have been sent" if bypasses_ingress else text)

    async def _forward_to(self, url: str, raw: str, headers: dict[str, str]) -> RpcRejected | RpcNoResponse | None:
        """Forward to one execution client, and return its error, or None if it accepted the transaction."""
        self._in_flight[url] += 1
        try:
            await self._peers.client(url).call("eth_sendRawTransaction", raw, headers=headers)
        except RpcRejected as rejected:
            return None if "already known" in rejected.message else rejected
        except RpcNoResponse as unknown:
            return unknown
        finally:
            self._in_flight[url] -= 1
        return None


def _trace_header(transaction: Transaction) -> dict[str, str]:
    is_requested = requests_trace(CALLER.get().traceparent)
    return {"traceparent": forwarding_traceparent(transaction.hash, is_requested=is_requested)}
