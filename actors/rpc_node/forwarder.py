"""Forwarding of an rpc-node's transactions to the ingresses and the standby, as `decide_send` directs.

A transaction may reach several of them. That does no harm, because its nonce lets the chain include it only once.
"""

import asyncio
from collections.abc import Iterable
from functools import partial

from flashblocks.actors.execution.rpc.view import ChainView
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer, PeerError
from flashblocks.actors.links.websocket.transaction_link import BUSY_MESSAGE
from flashblocks.actors.rpc_node.driver import PendingDriver
from flashblocks.actors.rpc_node.ingresses import Ingresses
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.rejections import ALREADY_KNOWN
from flashblocks.ingress.validation import max_cost_wei
from flashblocks.rpc_node.send_rules import Attempt, Outcome, Send, SendStep, decide_send
from flashblocks.tracing.context import forwarding_traceparent, requests_trace
from flashblocks.tracing.peer_waits import PeerWaits
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.transactions import CODE_ACCEPTED, MAYBE_SENT, NOT_STORED_MESSAGE, ForwardedTransaction

SEND_S_MAX = 20.0  # for an ingress that answers pings
LINK_STALL_S = 3.0
"""After a cut of the network, a link stalls until TCP's next retransmission, whereas a new connection works."""
RECHECK_S = 0.05


class _LinkLost(RpcNoResponse):
    """An ingress was sent the transaction, and may have accepted it."""


class TransactionForwarder:
    """Forwards transactions until an ingress or the standby accepts or rejects them."""

    def __init__(
        self, ingresses: Ingresses, standby: Standby, view: ChainView, driver: PendingDriver, waits: PeerWaits
    ) -> None:
        self._ingresses = ingresses
        self._standby = standby
        self._waits = waits
        self._view = view
        self._driver = driver
        self._now = ingresses.group.now
        self._link_unanswered_since: dict[Peer, float] = {}

    async def forward(self, transaction: Transaction, client_ip: str) -> None:
        """Forward a transaction from the client at `client_ip`. Raise RpcError unless it is accepted."""
        with HedgedRequest[None]("send", partial(self._waits.add, transaction.hash), cancels=False) as request:
            try:
                async with asyncio.timeout(SEND_S_MAX):
                    await self._follow_rules(request, transaction, client_ip)
            except TimeoutError:
                raise RpcError(SERVER_ERROR, f"the ingress is too slow to respond; {MAYBE_SENT}") from None

    async def _follow_rules(self, request: HedgedRequest[None], transaction: Transaction, client_ip: str) -> None:
        peers = list(self._ingresses.clients)
        by_priority = partial(self._ingresses.group.by_priority, [peer.url for peer in peers])
        preferred = peers.index(by_priority()[0]) if peers else 0
        started_at = self._now()
        standby = Outcome.UNASKED
        standby_error: RpcRejected | None = None

        def decide() -> SendStep:
            attempts = [Attempt(_outcome_at(request, peer), peer.silent_s) for peer in peers]
            waited_s = self._now() - started_at
            is_included = not request.results and self._view.is_included(transaction)
            return decide_send(Send(attempts, standby, preferred, is_included, waited_s))

        def is_decided() -> bool:
            return bool(request.results or _rejections(request.errors.values()))

        step = SendStep.ASK_INGRESSES
        while step is not SendStep.ACCEPT:
            match step:
                case SendStep.ASK_INGRESSES:
                    await request.ask_in_turn(by_priority(), partial(self._ask, transaction, client_ip), is_decided)
                case SendStep.ASK_STANDBY:
                    standby_error = await self._ask_standby(transaction, client_ip)
                    standby = _outcome_of(standby_error)
                case SendStep.WAIT:
                    request.note_waiting(peer for peer in peers if peer.is_silent and not is_decided())
                    await request.wait(lambda: decide() is not SendStep.WAIT, RECHECK_S)
                case SendStep.REPORT_NOT_STORED:
                    raise RpcError(SERVER_ERROR, NOT_STORED_MESSAGE)
                case SendStep.REJECT:
                    errors = *request.errors.values(), standby_error
                    first = _rejections(errors)[0]
                    is_open = request.pending or any(isinstance(error, _LinkLost) for error in errors)
                    suffix = f"; {MAYBE_SENT}" if is_open and not first.message.endswith(MAYBE_SENT) else ""
                    raise RpcError(first.code, first.message + suffix, first.data)
            step = decide()

    async def _ask_standby(self, transaction: Transaction, client_ip: str) -> RpcRejected | None:
        if not self._ingresses.clients and not self._standby.service.targets:
            return RpcRejected(SERVER_ERROR, "this node cannot forward transactions: set its --ingress-urls")
        rejection = await self._standby.send(transaction, client_ip, is_trace_requested=_is_trace_requested())
        self._ingresses.hand_over_due.set()  # one may have come back meanwhile, and is handed the transaction
        return None if rejection is None else RpcRejected(rejection.code, rejection.message)

    async def _ask(self, transaction: Transaction, client_ip: str, ingress: Peer) -> None:
        """Forward to one ingress, and prefer the others if its disk is failing. Raise RpcRejected or RpcNoResponse."""
        try:
            await self._call_ingress(transaction, client_ip, ingress)
        except RpcRejected as rejected:
            if rejected.message == NOT_STORED_MESSAGE:
                ingress.deprioritize()
            raise

    async def _call_ingress(self, transaction: Transaction, client_ip: str, ingress: Peer) -> None:
        """Forward over the link, or over HTTP if that is down or stalled."""
        link = self._ingresses.links[ingress]
        now = self._now()
        if not link.connected or now > self._link_unanswered_since.get(ingress, now) + LINK_STALL_S:
            headers = {"traceparent": forwarding_traceparent(transaction.hash, is_requested=_is_trace_requested())}
            headers |= {"X-Forwarded-For": client_ip} if client_ip else {}
            call = self._ingresses.clients[ingress].call
            await call("eth_sendRawTransaction", data(transaction.raw), headers=headers, timeout_s=2 * SEND_S_MAX)
            return
        outgoing = ForwardedTransaction(
            0,
            transaction.raw,
            transaction.sender,
            client_ip,
            traced=True,
            is_executable=self._is_executable(transaction),
            era=self._driver.forwarded_era(),
            is_trace_requested=_is_trace_requested(),
        )
        try:
            response = link.forward([outgoing])
        except RpcNoResponse:  # the link is full: the ingress is overloaded, and not lost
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

    def _is_executable(self, transaction: Transaction) -> bool:
        """Return whether the sender has the transaction's nonce, and the funds for its gas and value, at `pending`."""
        state = (self._driver.pending() or self._view.chain.head).state
        account = None if state is None else state.stored_account(transaction.sender)
        cost = max_cost_wei(transaction)
        return account is not None and account.nonce == transaction.nonce and account.balance >= cost


def _outcome_at(request: HedgedRequest[None], ingress: Peer) -> Outcome:
    if ingress in request.results or ingress in request.errors:
        return _outcome_of(request.errors.get(ingress))
    return Outcome.PENDING if ingress in request.pending else Outcome.UNASKED


def _outcome_of(error: PeerError | None) -> Outcome:
    if not isinstance(error, RpcRejected):
        return Outcome.ACCEPTED if error is None else Outcome.FAILED
    if error.message == NOT_STORED_MESSAGE:
        return Outcome.NOT_STORED
    return Outcome.KNOWN if ALREADY_KNOWN.message in error.message else Outcome.REJECTED


def _rejections(errors: Iterable[PeerError | None]) -> list[RpcRejected]:
    return [error for error in errors if isinstance(error, RpcRejected) and error.message != NOT_STORED_MESSAGE]


def _is_trace_requested() -> bool:
    return requests_trace(CALLER.get().traceparent)
