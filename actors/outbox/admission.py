"""Admission of transactions at the ingress: rate limits, validation, enqueuing and the reply to the sender.

If the sender's account is cached or an rpc-node has checked it, the only waits are for the first pool's response and
the journal's sync. No task or timer is created per transaction on that path: it would cost more than all the checks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
from prometheus_client import CollectorRegistry, Counter

from flashblocks.actors.component.chain_files import read_live_chain
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.component.trusted_proxies import trusted_proxies
from flashblocks.actors.links.jsonrpc.caller import Caller
from flashblocks.actors.links.jsonrpc.hedging import PeerGroup
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.outbox.chain_view import ChainView
from flashblocks.actors.outbox.settings import Settings
from flashblocks.admission.backlog import Candidate
from flashblocks.admission.core import Admission, Admit, Hold, Reject
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import validate_not_for_live_chain
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress import validation
from flashblocks.ingress.actions import ReportRemovalAction
from flashblocks.ingress.outbox import Outbox
from flashblocks.ingress.rate_limit import RateLimiter
from flashblocks.ingress.rejections import ALREADY_KNOWN, IP_RATE_EXCEEDED, NOT_STORED, SENDER_RATE_EXCEEDED, Rejection
from flashblocks.ingress.sync_gate import SyncGate
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.tracing.context import forwarding_traceparent
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.peer_waits import WAIT_S_MIN, PeerWait
from flashblocks.tracing.transaction_spans import CALLER_RECORDS_ROOT, SendTrace
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.transactions import EARLIER_ERA_MESSAGE

FIRST_RESPONSE_S_MAX = 2.0
BYTES_PER_RATE_TOKEN = 4_096  # a transaction costs one extra rate-limit token per this many bytes
LIMIT_CAUSES = ("sender_rate", "sender_limit", "capacity")  # of valid transactions, whose nonce stays unused

ReplyCallback = Callable[[Rejection | None], None]
"""Called once per transaction with its rejection, or with None if it is accepted."""


class _Request(msgspec.Struct):
    transaction: Transaction
    started_at: float  # Unix seconds
    traceparent: str
    client_ip: str
    reply: ReplyCallback
    deadline: float = 0.0  # monotonic time at which the sender gets a reply even if the pools have not responded
    builder: str | None = None  # the active one when the transaction was enqueued


class _Held(NamedTuple):
    request: _Request
    parameters: BlockParameters
    account: AccountState | None


class AdmissionController:
    """Tracks each transaction from its arrival until its sender has a reply.

    `enqueue(transaction, is_bid)` adds a transaction that passed every check to the outbox.
    """

    def __init__(
        self,
        settings: Settings,
        chain: ChainView,
        outbox: Outbox,
        pools: PeerGroup,
        enqueue: Callable[[Transaction, bool], None],
        trace: SendTrace,
        tasks: Tasks,
        registry: CollectorRegistry,
        log: Logger,
        platform: Platform,
    ) -> None:
        self._now = platform.monotonic
        self._settings = settings
        self._chain = chain
        self._live_chain = read_live_chain(settings.genesis_path, settings.data_dir)
        self._outbox = outbox
        self._pools = pools
        self.core = Admission[_Held]()
        self.gate = SyncGate[tuple[_Request, Rejection | None]]()
        self._enqueue = enqueue
        self._trace = trace
        self._tasks = tasks
        self.trusted_proxies = trusted_proxies(settings.trusted_proxy_addresses, log)
        self._per_ip = RateLimiter(settings.per_ip_rate, settings.per_ip_burst)
        self._per_sender = RateLimiter(settings.per_sender_rate, settings.per_sender_burst)
        self.in_progress = self._size_bytes = 0
        self._awaiting_pool: dict[bytes, _Request] = {}  # requests waiting for a pool's response
        self._accepted_counter = Counter("ingress_transactions_accepted", "Transactions accepted", registry=registry)
        self._rejected_counter = Counter(
            "ingress_transactions_refused", "Transactions rejected, by cause", ["by"], registry=registry
        )

    def receive(
        self,
        raw: bytes,
        caller: Caller,
        reply: ReplyCallback,
        *,
        traced: bool = False,
        is_trace_requested: bool = False,
        sender: bytes = b"",
        is_executable: bool = False,
    ) -> None:
        """Start admitting a raw transaction.

        Args:
            raw: The signed transaction.
            caller: The client that sent it, for the rate limit and the trace.
            reply: Called once with the outcome, possibly before this method returns.
            traced: Whether an rpc-node records the root span of the transaction's trace.
            is_trace_requested: Whether that rpc-node's client asked for the trace.
            sender: The sender's address from a trusted peer; empty to recover it from the signature.
            is_executable: Whether a trusted peer has checked the nonce and the balance. The account of a new sender
                is then not fetched; the pool checks it again before it responds.
        """
        started_at = time.time()
        client_ip = caller.client_ip(self.trusted_proxies)
        rejection = self._throttle_undecoded(self._now(), client_ip, raw)
        if rejection is not None:
            return reply(self._count_rejection(rejection))
        try:
            transaction = validation.decode_with_sender(raw, sender)
        except InvalidTransaction as error:
            return reply(self._reject_invalid(b"", started_at, caller.traceparent, error))
        self.in_progress += 1
        self._size_bytes += len(raw)
        traceparent = CALLER_RECORDS_ROOT if traced else caller.traceparent
        if traced and is_trace_requested:
            traceparent = forwarding_traceparent(transaction.hash, is_requested=True)
        request = _Request(transaction, started_at, traceparent, client_ip, reply)
        parameters = self._chain.block_parameters
        account = self._chain.cached_account(transaction.sender)
        queued_cost = self._outbox.table.queued_cost(transaction.sender, transaction.nonce)
        if account is not None and account.balance < queued_cost + validation.max_cost_wei(transaction):
            account = None  # a block without flashblocks may have funded it
        if parameters is None or (account is None and not is_executable):
            self._tasks.spawn(self._fetch_state_and_validate(request), "validate")
        else:
            self._validate_and_enqueue(request, parameters, account)
            self.retry_held()

    def retry_held(self) -> None:
        """Decide on the held transactions whose missing nonce has a decision, or whose time is up."""
        for request, parameters, account in self.core.release(self._now()):
            newest = self._chain.cached_account(request.transaction.sender) or account
            self._validate_and_enqueue(request, parameters, newest, is_retry=True)

    def on_restored(self, transaction: Transaction) -> None:
        """Track a transaction that was accepted earlier or elsewhere.

        Unless it is known to be executable, it counts as backlog only once a block has used the nonce before it.
        """
        account = self._chain.cached_account(transaction.sender)
        is_next = account is not None and account.nonce == transaction.nonce
        self.core.backlog.add(self._now(), Candidate.of(transaction, self._now()), is_next=is_next)

    def on_included(self, hashes: Sequence[bytes]) -> None:
        """Report the transactions of a flashblock, and its base fee."""
        self._report_base_fee()
        self.core.on_included(self._now(), self.nonces_of(hashes))
        self._release(self.gate.on_included(hashes))

    def on_removed(self, removal: ReportRemovalAction) -> None:
        """Stop tracking a transaction that has left the outbox."""
        self.core.on_removed(self._now(), removal.hash)
        if removal.reason == "included":
            self._release(self.gate.on_included((removal.hash,)))
        if removal.reason in ("included", "replaced"):  # either can be faster than the pool's response
            self.resolve(removal.hash, None)
        self.gate.on_removed(removal.hash)

    def on_synced(self) -> None:
        """Send the replies that have waited for the journal's sync."""
        self._release(self.gate.on_synced())

    def fail_unsynced(self) -> None:
        """If the journal is failing, tell the senders who wait for it that the outcome is open."""
        self._release((request, NOT_STORED) for request, _ in self.gate.pop_failed(self._now()))

    def nonces_of(self, hashes: Iterable[bytes]) -> list[tuple[bytes, int]]:
        """Return the sender and the nonce of each of these transactions that is in the outbox."""
        entries = filter(None, map(self._outbox.table.get, hashes))
        return [(entry.transaction.sender, entry.transaction.nonce) for entry in entries]

    def resolve(self, tx_hash: bytes, rejection: Rejection | None) -> None:
        """Reply to the transaction's sender, if it is still waiting: the pools responded or the deadline passed."""
        request = self._awaiting_pool.pop(tx_hash, None)
        if request is None:
            return
        self._trace.on_responded(tx_hash, time.time())
        self._trace_pool_wait(request, rejection)
        if rejection is not None and rejection.is_nonce_used and self._chain.rewind_epoch:
            self._tasks.spawn(self._verify_nonce_and_reply(request, rejection), "verify nonce")
        else:
            self._reply_once_stored(request, rejection)

    def awaiting_hashes(self) -> list[bytes]:
        """Return the transactions whose senders wait for a pool's response."""
        return list(self._awaiting_pool)

    def overdue_hashes(self, now: float) -> list[bytes]:
        """Return the transactions whose reply deadline has passed."""
        return [tx_hash for tx_hash, request in self._awaiting_pool.items() if request.deadline <= now]

    def _trace_pool_wait(self, request: _Request, rejection: Rejection | None) -> None:
        """If the pools were slow, name the one that had to accept, or the silent one that had yet to reject."""
        waited_s = self._now() - (request.deadline - FIRST_RESPONSE_S_MAX)
        if waited_s >= WAIT_S_MIN:
            targets = self._outbox.queues.targets
            silent = [url for url in targets if self._pools[url].is_silent]
            entry = self._outbox.table.get(request.transaction.hash)
            accepting = [] if entry is None else [url for url, result in entry.pool_results.items() if result is None]
            causes = [request.builder, *accepting, *silent] if rejection is None else [*silent, request.builder]
            url = next(filter(None, causes), None)
            name = "any pool" if url is None else self._pools.name_of(url)
            now = time.time()
            wait = PeerWait(name, "send", now - waited_s, now, "ok" if rejection is None else "error")
            self._trace.peer_waits.add(request.transaction.hash, wait)

    async def _verify_nonce_and_reply(self, request: _Request, rejection: Rejection) -> None:
        """Pass on "nonce too low" only if the committed chain agrees: every pool may be on a discarded block."""
        on_wait = partial(self._trace.peer_waits.add, request.transaction.hash)
        account = await self._chain.fetch_account(request.transaction.sender, on_wait)
        if account is None or account.nonce <= request.transaction.nonce:
            rejection = Rejection(LIMIT_EXCEEDED, EARLIER_ERA_MESSAGE, "busy")
        self._record_and_reply(request, rejection)

    async def _fetch_state_and_validate(self, request: _Request) -> None:
        sender = request.transaction.sender
        on_wait = partial(self._trace.peer_waits.add, sender)
        try:
            parameters = await self._chain.get_block_parameters(on_wait)
        except RpcError as error:
            return self._record_and_reply(request, Rejection(error.code, error.message, "unavailable"))
        self._validate_and_enqueue(request, parameters, await self._chain.fetch_account(sender, on_wait))
        self.retry_held()

    def _validate_and_enqueue(
        self, request: _Request, parameters: BlockParameters, account: AccountState | None, *, is_retry: bool = False
    ) -> None:
        tx = request.transaction
        now = self._now()
        table = self._outbox.table
        self._trace.peer_waits.on_sent(tx.hash, tx.sender, request.started_at)
        if account is not None and tx.nonce > account.nonce:  # a fetched nonce is that of the sealed head
            account = AccountState(
                min(tx.nonce, table.nonce_after_preconfirmed(tx.sender, account.nonce)), account.balance
            )
        try:
            validate_not_for_live_chain(tx, parameters.chain_id, self._live_chain)
            validation.validate_transaction(tx, parameters, account, table.queued_cost(tx.sender, tx.nonce))
        except InvalidTransaction as error:
            return self._reply(request, self._reject_invalid(tx.hash, request.started_at, request.traceparent, error))
        rejection = self._outbox.validate(tx)
        if rejection is None and not is_retry and not _is_within_rate(self._per_sender, tx.sender, tx.raw, now):
            rejection = SENDER_RATE_EXCEEDED
        if rejection is not None:
            return self._reply_once_stored(request, rejection)
        candidate = Candidate.of(tx, now, request.client_ip)
        ticket = None if is_retry else _Held(request, parameters, account)
        match self.core.offer(now, candidate, lambda: table.next_nonce(tx.sender, (account or tx).nonce), ticket):
            case Admit(is_bid):
                # Reply to an earlier request for it, if it left the outbox before any pool responded.
                self.resolve(tx.hash, None)
                request.deadline, self._awaiting_pool[tx.hash] = now + FIRST_RESPONSE_S_MAX, request
                request.builder = self._outbox.router.active_builder
                self._trace.on_accepted(tx.hash, request.started_at, time.time(), request.traceparent)
                self._enqueue(tx, is_bid)
            case Hold():
                pass  # the ingress's tick calls `retry_held`
            case Reject() as rejected:
                self._record_and_reply(request, _overload_rejection(rejected))

    def _report_base_fee(self) -> None:
        if (parameters := self._chain.block_parameters) is not None:
            self.core.on_base_fee(self._now(), parameters.base_fee)

    def _throttle_undecoded(self, now: float, client_ip: str, raw: bytes) -> Rejection | None:
        settings = self._settings
        if (
            self._size_bytes + len(raw) > settings.admissions_size_bytes_max
            or self.in_progress >= settings.admissions_max
        ):
            text = f"the ingress is busy: {self.in_progress} transactions are being admitted; try again"
            rejection = Rejection(LIMIT_EXCEEDED, text, "busy")
        elif not _is_within_rate(self._per_ip, client_ip, raw, now):
            rejection = IP_RATE_EXCEEDED
        else:
            self._report_base_fee()
            rejected = self.core.reject_undecoded(now, client_ip, raw)
            return None if rejected is None else _overload_rejection(rejected)
        self.core.on_rejected_undecoded(now, client_ip, raw)
        return rejection

    def _reply_once_stored(self, request: _Request, rejection: Rejection | None) -> None:
        """Reply, or hold an acknowledgement until its transaction is on disk. Senders take "already known" for one."""
        tx_hash = request.transaction.hash
        if rejection in (None, ALREADY_KNOWN) and self.gate.is_unsynced(tx_hash):
            self.gate.hold(tx_hash, (request, rejection))
            self.fail_unsynced()
        else:
            self._record_and_reply(request, rejection)

    def _release(self, replies: Iterable[tuple[_Request, Rejection | None]]) -> None:
        for request, rejection in replies:
            self._record_and_reply(request, rejection)

    def _record_and_reply(self, request: _Request, rejection: Rejection | None) -> None:
        if rejection is None:
            self._accepted_counter.inc()
        elif rejection is NOT_STORED:  # its trace goes on
            self._count_rejection(rejection)
        else:
            self._trace.on_rejected(
                request.transaction.hash, request.started_at, time.time(), request.traceparent, rejection.message
            )
            self._count_rejection(rejection)
            if rejection.cause in LIMIT_CAUSES:
                tx = request.transaction
                self.core.on_rejected(self._now(), request.client_ip, tx.sender, tx.nonce)
        self._reply(request, rejection)

    def _reply(self, request: _Request, rejection: Rejection | None) -> None:
        self.in_progress -= 1
        self._size_bytes -= len(request.transaction.raw)
        request.reply(rejection)

    def _reject_invalid(
        self, tx_hash: bytes, started_at: float, traceparent: str, error: InvalidTransaction
    ) -> Rejection:
        self._trace.on_rejected(tx_hash, started_at, time.time(), traceparent, str(error))
        return self._count_rejection(Rejection(SERVER_ERROR, str(error), "ingress"))

    def _count_rejection(self, rejection: Rejection) -> Rejection:
        self._rejected_counter.labels(rejection.cause).inc()
        return rejection


def _overload_rejection(rejected: Reject) -> Rejection:
    return Rejection(LIMIT_EXCEEDED, rejected.cause.value, "overload")


def _is_within_rate(limit: RateLimiter, key: str | bytes, raw: bytes, now: float) -> bool:
    """Return whether the rate limit allows `raw`. A large transaction costs several tokens, at most the burst."""
    return limit.try_acquire(key, now, min(1 + len(raw) // BYTES_PER_RATE_TOKEN, limit.burst))
