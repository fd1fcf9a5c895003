"""Admission at the rpc-node, where a transaction waits from its arrival until this node can serve its receipt.

An ingress runs the same core, but does not see the time spent in the rpc-node, and is asked only after the rpc-node has
paid for decoding the transaction and recovering its sender.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.actors.rpc_node.send_pacer import SendPacer
from flashblocks.admission.backlog import Candidate
from flashblocks.admission.core import Admission, Decision, Hold, Reject
from flashblocks.admission.waiting_list import decode_waiting
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rpc_node.chain_updates import ChainUpdate, InclusionChanged
from flashblocks.wire.hexadecimal import WireError, to_int
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, RpcError
from flashblocks.wire.jwt import bearer_header
from flashblocks.wire.keys import Secret

TIP_QUERY_INTERVAL_S = 1.0
TIP_QUERY_S_MAX = 0.25
WAITING_QUERY_INTERVAL_S = 0.1  # at least; the next flashblock starts the next query


class _Request(NamedTuple):
    transaction: Transaction
    client_ip: str
    arrived_at: float


_Ticket = tuple[_Request, asyncio.Future[Decision]]


class OverloadGuard:
    """Paces the arriving transactions, has the core decide on each, and reports what becomes of the admitted ones."""

    def __init__(
        self, driver: PendingDriver, ingresses: Ingresses, secret: Secret | None, now: Callable[[], float]
    ) -> None:
        self._secret = secret
        self._driver = driver
        self._ingresses = ingresses.clients
        self._now = now
        self._pacer = SendPacer()
        self._core = Admission[_Ticket]()
        self._ingress_tip = 0
        self._tip_queried_at = -math.inf
        self._tip_query = asyncio.Lock()
        self._waiting_cursors: dict[RpcClient, object] = dict.fromkeys(
            self._ingresses.values()
        )  # except during a query
        self._tasks = Tasks()
        driver.listeners.append(self._on_update)

    async def close(self) -> None:
        """Cancel the queries in progress."""
        await self._tasks.close()

    async def wait_to_decode(self, raw: bytes, client_ip: str) -> None:
        """Wait for the transaction's batch. Raise RpcError if it can be rejected without decoding it."""
        await self._pacer.wait(goes_first=self._core.claims_to_outbid(self._now(), raw))
        self._report_base_fee()
        if (rejected := self._core.reject_undecoded(self._now(), client_ip, raw)) is not None:
            raise RpcError(LIMIT_EXCEEDED, rejected.cause.value)

    async def forward(
        self,
        transaction: Transaction,
        client_ip: str,
        arrived_at: float,
        send: Callable[[Transaction, str], Awaitable[None]],
    ) -> None:
        """Admit a transaction and `send` it. Raise RpcError if it is rejected, here or by `send`.

        Its delay counts from `arrived_at`, because on a saturated node much of it passes before the admission.
        """
        if transaction.hash in self._core.backlog:  # the rejection of a repeat does not remove the original
            return await send(transaction, client_ip)
        decision = await self._decide(_Request(transaction, client_ip, arrived_at))
        if isinstance(decision, Reject):
            raise RpcError(LIMIT_EXCEEDED, decision.cause.value)
        try:
            await send(transaction, client_ip)
        except RpcError:
            self._core.on_removed(self._now(), transaction.hash)
            raise
        self._core.overload.on_forwarded(self._now(), self._now() - arrived_at)

    def on_dropped(self, tx_hash: bytes) -> None:
        """Stop tracking a transaction that an ingress dropped."""
        self._core.on_removed(self._now(), tx_hash)
        self._core.elsewhere.remove(self._now(), tx_hash)

    async def suggested_tip(self) -> int:
        """Return a tip in wei that outbids the backlog, or 0 if the chain is not overloaded.

        The ingresses are asked too, because the load may come through other rpc-nodes.
        """
        async with self._tip_query:
            if self._now() >= self._tip_queried_at + TIP_QUERY_INTERVAL_S:
                with HedgedRequest[int]("tip") as request:
                    request.ask(self._ingresses, self._query_tip)
                    await request.wait(lambda: request.is_exhausted, TIP_QUERY_S_MAX)
                self._ingress_tip = max(request.results.values(), default=0)
                self._tip_queried_at = self._now()
        return max(self._core.overload.suggested_tip(self._now()), self._ingress_tip)

    async def _query_tip(self, ingress: Peer) -> int:
        return to_int(await self._ingresses[ingress].call("ingress_suggestedTip"))

    async def _decide(self, request: _Request) -> Decision:
        """Return the final decision, after a hold if there is one."""
        final: asyncio.Future[Decision] = asyncio.get_running_loop().create_future()
        decision = self._offer(request, (request, final))
        self._retry_held(-math.inf)
        if not isinstance(decision, Hold):
            return decision
        try:
            await asyncio.wait((final,), timeout=decision.until - self._now())
            if not final.done():
                await self._pacer.wait()  # on a saturated node, the missing nonce may have arrived long ago
        except asyncio.CancelledError:
            final.cancel()
            raise
        finally:
            if final.cancelled() or not final.done():
                self._retry_held(decision.until)
        return final.result()

    def _retry_held(self, until: float) -> None:
        """Decide on the held transactions whose missing nonce has a decision, or whose hold ends by `until`."""
        for request, final in self._core.release(until):
            if not final.cancelled():
                final.set_result(self._offer(request, None))

    def _offer(self, request: _Request, ticket: _Ticket | None) -> Decision:
        tx = request.transaction
        state = (self._driver.pending() or self._driver.chain.head).state
        if state is None or (state.is_forked and state.stored_account(tx.sender) is None):
            nonce = tx.nonce
            can_pay = True  # the ingress finds out
        else:
            account = state.account(tx.sender)
            nonce, balance = (account.nonce, account.balance) if account else (0, 0)
            can_pay = balance >= tx.gas_limit * tx.max_fee_per_gas + tx.value
        candidate = Candidate.of(tx, request.arrived_at, request.client_ip, can_pay=can_pay and tx.nonce >= nonce)
        return self._core.offer(self._now(), candidate, lambda: nonce, ticket)

    def _report_base_fee(self) -> None:
        header = (self._driver.pending() or self._driver.chain.head).header
        self._core.on_base_fee(self._now(), header.base_fee_per_gas)

    def _on_update(self, update: ChainUpdate) -> None:
        if isinstance(update, InclusionChanged) and not update.removed:
            self._report_base_fee()
            self._core.on_included(self._now(), [(tx.sender, tx.nonce) for tx in update.transactions if tx.is_signed])
        while self._waiting_cursors and self._secret is not None and self._core.overload.is_active(self._now()):
            self._tasks.spawn(self._query_waiting(*self._waiting_cursors.popitem()), "query waiting transactions")

    async def _query_waiting(self, ingress: RpcClient, cursor: object) -> None:
        """Learn what has reached an ingress through other rpc-nodes, because its replacement may come to this one."""
        with suppress(RpcNoResponse, RpcRejected, WireError):
            headers = bearer_header(self._secret, time.time())
            response = await ingress.call("ingress_waitingTransactions", cursor, headers=headers)
            cursor, candidates = decode_waiting(response, self._now())
            state = (self._driver.pending() or self._driver.chain.head).state
            for each in candidates:
                account = None if state is None else state.stored_account(each.sender)
                if account is None or account.nonce <= each.nonce:
                    self._core.on_waiting_elsewhere(self._now(), each)
        await asyncio.sleep(WAITING_QUERY_INTERVAL_S)
        self._waiting_cursors[ingress] = cursor
