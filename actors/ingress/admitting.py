"""The door of an ingress: a transaction from its arrival until its sender is answered.

Where its sender's account is known, nothing is waited for but the first pool's answer: no task and no timer is made for
it, which would cost more than all its checks.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry, Counter

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.component.trusted_proxies import trusted_proxies
from flashblocks.actors.ingress.chain import IngressChain
from flashblocks.actors.ingress.settings import Settings
from flashblocks.actors.links.caller import Caller
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.load_shedding import LoadShedder
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress import validation
from flashblocks.ingress.outbox import Outbox
from flashblocks.ingress.rate_limit import RateLimiter
from flashblocks.ingress.rejections import OVERLOADED, Rejection
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.tracing.sending import OURS, SendTrace
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError

FIRST_ANSWER_S_MAX = 2.0
RATED_BYTES = 4_096  # for the rates a large transaction counts once more for each of these

Tell = Callable[[Rejection | None], None]
"""Hears once why a transaction is refused, or None: it is accepted."""


class _Call(msgspec.Struct):
    transaction: Transaction
    began: float  # Unix seconds
    traceparent: str
    tell: Tell
    due: float = 0.0  # of the monotonic clock: it is answered then, whatever the pools have said


class Admitting:
    """All that are being taken in. `accept(arrived, transaction)` puts one that passed every check into the outbox."""

    def __init__(
        self,
        settings: Settings,
        chain: IngressChain,
        outbox: Outbox,
        overload: LoadShedder,
        accept: Callable[[float, Transaction], None],
        trace: SendTrace,
        tasks: Tasks,
        registry: CollectorRegistry,
        log: Any,
    ) -> None:
        self._settings, self._chain, self._outbox, self._overload = settings, chain, outbox, overload
        self._accept, self._trace, self._tasks = accept, trace, tasks
        self._trusted_proxies = trusted_proxies(settings.trusted_proxy_addresses, log)
        self._per_ip = RateLimiter(settings.per_ip_rate, settings.per_ip_burst)
        self._per_sender = RateLimiter(settings.per_sender_rate, settings.per_sender_burst)
        self.count = self._size_bytes = 0
        self._waiting: dict[bytes, _Call] = {}  # for a pool's answer
        self._accepted = Counter("ingress_transactions_accepted", "Transactions taken in", registry=registry)
        self._refused = Counter(
            "ingress_transactions_refused", "Transactions refused, by whom", ["by"], registry=registry
        )

    def take(self, raw: bytes, caller: Caller, tell: Tell, *, traced: bool = False, sender: bytes = b"") -> None:
        """Begin with one. `traced`: an rpc-node records the root of its trace; `sender` is believed."""
        began, settings = time.time(), self._settings
        if self._size_bytes + len(raw) > settings.admissions_size_bytes_max or self.count >= settings.admissions_max:
            text = f"the ingress is busy: {self.count} transactions are being taken in; try again"
            return tell(self._counted("busy", Rejection(LIMIT_EXCEEDED, text)))
        if not _within(self._per_ip, caller.origin(self._trusted_proxies), raw):
            text = "rate limit exceeded: too many transactions from this address"
            return tell(self._counted("rate", Rejection(LIMIT_EXCEEDED, text)))
        try:
            transaction = validation.decode_with_sender(raw, sender)
        except InvalidTransaction as error:
            return tell(self._invalid(began, caller.traceparent, error))
        self.count += 1
        self._size_bytes += len(raw)
        call = _Call(transaction, began, OURS if traced else caller.traceparent, tell)
        terms, account = self._chain.terms, self._chain.known_account(transaction.sender)
        if terms is None or account is None:
            self._tasks.spawn(self._ask_first(call), "take")
        else:
            self._judge(call, terms, account)

    def settled(self, tx_hash: bytes, refusal: Rejection | None) -> None:
        """The pools have spoken, or were waited for long enough."""
        call = self._waiting.pop(tx_hash, None)
        if call is not None:
            self._trace.answered(tx_hash, time.time())
            self._end(call, refusal)

    def overdue(self, now: float) -> list[bytes]:
        """Those for which no pool is waited for any longer."""
        return [tx_hash for tx_hash, call in self._waiting.items() if call.due <= now]

    async def _ask_first(self, call: _Call) -> None:
        try:
            terms = await self._chain.learn_terms()
        except RpcError as error:
            return self._tell(call, Rejection(error.code, error.message))
        self._judge(call, terms, await self._chain.account(call.transaction.sender))

    def _judge(self, call: _Call, terms: BlockParameters, account: AccountState | None) -> None:
        tx, now = call.transaction, time.monotonic()
        try:
            validation.validate_transaction(tx, terms, account, self._outbox.queued_cost(tx.sender, tx.nonce))
        except InvalidTransaction as error:
            return self._tell(call, self._invalid(call.began, call.traceparent, error))
        refusal = self._outbox.enqueue_rejection(tx) or self._too_many(now, tx)
        if refusal is not None:
            return self._end(call, refusal)
        self.settled(tx.hash, None)  # an earlier call with it, if the outbox was done with it before a pool answered
        call.due, self._waiting[tx.hash] = now + FIRST_ANSWER_S_MAX, call
        self._trace.took(tx.hash, call.began, time.time(), call.traceparent)
        self._accept(call.began, tx)

    def _too_many(self, now: float, tx: Transaction) -> Rejection | None:
        sender, overload = tx.sender, self._overload
        if not _within(self._per_sender, sender, tx.raw):
            return Rejection(LIMIT_EXCEEDED, "rate limit exceeded: too many transactions of this sender")
        if overload.is_shedding(now) and not overload.try_admit(
            now, sender, tx.nonce, self._outbox.highest_nonce(sender)
        ):
            return OVERLOADED
        return None

    def _end(self, call: _Call, refusal: Rejection | None) -> None:
        if refusal is None:
            self._accepted.inc()
        else:
            self._trace.refused(call.transaction.hash, call.began, time.time(), call.traceparent, refusal.message)
            self._counted("target", refusal)
        self._tell(call, refusal)

    def _tell(self, call: _Call, refusal: Rejection | None) -> None:
        self.count -= 1
        self._size_bytes -= len(call.transaction.raw)
        call.tell(refusal)

    def _invalid(self, began: float, traceparent: str, error: InvalidTransaction) -> Rejection:
        self._trace.refused(b"", began, time.time(), traceparent, str(error))
        return self._counted("ingress", Rejection(SERVER_ERROR, str(error)))

    def _counted(self, by: str, refusal: Rejection) -> Rejection:
        self._refused.labels(by).inc()
        return refusal


def _within(limit: RateLimiter, key: str | bytes, raw: bytes) -> bool:
    """Whether the rate allows one more; a large one counts as several, but never as more than can come at once."""
    return limit.try_acquire(key, time.monotonic(), min(1 + len(raw) // RATED_BYTES, limit.burst))
