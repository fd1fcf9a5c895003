"""Admission of transactions at the ingress: rate limits, validation, enqueuing and the reply to the sender.

If the sender's account is cached or an rpc-node has checked it, the only waits are for the first pool's response and
the journal's sync. No task or timer is created per transaction on that path: it would cost more than all the checks.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from prometheus_client import CollectorRegistry, Counter

from flashblocks.actors.component.chain_files import read_live_chain
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.component.trusted_proxies import trusted_proxies
from flashblocks.actors.links.jsonrpc.arrival import request_arrival
from flashblocks.actors.links.jsonrpc.caller import Caller
from flashblocks.actors.links.jsonrpc.hedging import PeerGroup
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.outbox.chain_view import ChainView
from flashblocks.actors.outbox.settings import Settings
from flashblocks.admission.backlog import Candidate
from flashblocks.admission.core import HOLD_S, Admission
from flashblocks.admission.rules import Decision
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import validate_not_for_live_chain
from flashblocks.execution.primitives.transaction import Transaction, peek_nonce
from flashblocks.ingress import validation
from flashblocks.ingress.actions import ReportRemovalAction
from flashblocks.ingress.outbox import Outbox
from flashblocks.ingress.rate_limit import RateLimiter
from flashblocks.ingress.rejections import (
    ALREADY_KNOWN,
    IP_RATE_EXCEEDED,
    NOT_STORED,
    POOL_FULL,
    REWINDING,
    SENDER_RATE_EXCEEDED,
    Rejection,
)
from flashblocks.ingress.sync_gate import ReplyCallback, SyncGate
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.tracing.context import forwarding_traceparent
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.peer_waits import PeerWait
from flashblocks.tracing.transaction_spans import CALLER_RECORDS_ROOT, SendTrace
from flashblocks.tracing.waits import WAIT_S_MIN
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED, SERVER_ERROR, RpcError
from flashblocks.wire.payload_id import is_earlier_era
from flashblocks.wire.transactions import ForwardedTransaction

FIRST_RESPONSE_S_MAX = 2.0
EVICTION_S_MAX = 1.0  # for which a send to a full outbox waits while transactions that cannot run are looked for
BYTES_PER_RATE_TOKEN = 4_096  # a transaction costs one extra rate-limit token per this many bytes
LIMIT_CAUSES = ("sender_rate", "sender_limit", "capacity")  # of valid transactions, whose nonce stays unused


class _Request(msgspec.Struct):
    transaction: Transaction
    started_at: float  # Unix seconds
    traceparent: str
    client_ip: str
    reply: ReplyCallback
    relayed_in_era: int | None
    account: AccountState | None = None  # None if it is unknown
    deadline: float = 0.0  # monotonic time at which the sender gets a reply even if the pools have not responded
    builder: str | None = None  # the active one when the transaction was enqueued
    was_held: bool = False
    was_at_limit: bool = False


class OutboxOwner(Protocol):
    """What admission needs of the service that runs the outbox."""

    def enqueue(self, transaction: Transaction, is_bid: bool) -> None:
        """Journal and enqueue a transaction that has passed every check."""

    async def pool_nonce(self, sender: bytes, from_nonce: int) -> int | None:
        """Return the sender's first free nonce from `from_nonce` on, or None if no pool responds."""

    async def check_sender(self, sender: bytes) -> None:
        """Find the sender's transactions that cannot run, which a full outbox evicts."""


class AdmissionController:
    """Tracks each transaction from its arrival until its sender has a reply."""

    def __init__(
        self,
        settings: Settings,
        chain: ChainView,
        outbox: Outbox,
        pools: PeerGroup,
        owner: OutboxOwner,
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
        self.core = Admission[tuple[_Request, BlockParameters]]()
        self._watched_senders: set[bytes] = set()  # whose gaps the pools are asked about
        self._eviction_lock = asyncio.Lock()
        self.gate = SyncGate()
        self._owner = owner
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

    async def submit(self, forwarded: ForwardedTransaction, caller: Caller) -> Rejection | None:
        """Like `receive`, but wait for the outcome."""
        replies = asyncio.Queue[Rejection | None]()
        self.receive(forwarded, caller, replies.put_nowait)
        return await replies.get()

    def receive(
        self, forwarded: ForwardedTransaction, caller: Caller, reply: ReplyCallback, relayed_in_era: int | None = None
    ) -> None:
        """Start admitting a transaction.

        Args:
            forwarded: The signed transaction. Its hints are believed, so remove those of an untrusted peer.
            caller: The client that sent it, for the rate limit and the trace.
            reply: Called once with the outcome, possibly before this method returns.
            relayed_in_era: The era of the pool that relays the transaction, or None if its sender waits for the reply.
        """
        raw = forwarded.raw
        started_at = time.time()
        client_ip = caller.client_ip(self.trusted_proxies)
        rejection = self._throttle_undecoded(self._now(), client_ip, raw)
        if rejection is not None:
            return reply(self._count_rejection(rejection))
        try:
            transaction = validation.decode_with_sender(raw, forwarded.sender)
        except InvalidTransaction as error:
            self._trace.on_rejected(b"", started_at, time.time(), caller.traceparent, str(error))
            return reply(self._count_rejection(_invalid(error)))
        self.in_progress += 1
        self._size_bytes += len(raw)
        traceparent = CALLER_RECORDS_ROOT if forwarded.traced else caller.traceparent
        if forwarded.traced and forwarded.is_trace_requested:
            traceparent = forwarding_traceparent(transaction.hash, is_requested=True)
        request = _Request(transaction, started_at, traceparent, client_ip, reply, relayed_in_era)
        if traceparent != CALLER_RECORDS_ROOT:
            self._trace.on_submitted(transaction, request_arrival())
        self._report_base_fee()
        parameters = self._chain.block_parameters
        account = self._chain.cached_account(transaction.sender)
        queued_cost = self._outbox.table.queued_cost(transaction.sender, transaction.nonce)
        if account is not None and account.balance < queued_cost + validation.max_cost_wei(transaction):
            account = None  # a block without flashblocks may have funded it
        if account is not None and forwarded.is_executable:  # another ingress may have the earlier nonces
            account = AccountState(max(account.nonce, transaction.nonce), account.balance)
        if parameters is not None and (account is not None or forwarded.is_executable):
            request.account = account
            self._validate_and_enqueue(request, parameters)
            self._retry_held()
        elif self._is_busy(transaction):  # a flood of new senders must not cost an account fetch each
            self._record_and_reply(request, _overload_rejection(Decision.BUSY))
        else:
            self._tasks.spawn(self._fetch_state_and_validate(request), "validate")

    def on_restored(self, transaction: Transaction) -> None:
        """Track a transaction that was accepted earlier or elsewhere.

        Unless it is known to be executable, it counts as backlog only once a block has used the nonce before it.
        """
        account = self._chain.cached_account(transaction.sender)
        is_next = account is not None and account.nonce == transaction.nonce
        self.core.backlog.add(self._now(), Candidate.of(transaction), is_next=is_next)

    def on_sealed(self, hashes: Sequence[bytes]) -> None:
        """Take the transactions of a sealed block off the backlog."""
        self.core.backlog.complete(self._now(), self._nonces_of(hashes))

    def on_included(self, hashes: Sequence[bytes]) -> None:
        """Report the transactions of a flashblock, and its base fee."""
        self._report_base_fee()
        self.core.on_included(self._now(), self._nonces_of(hashes))
        self.gate.on_included(hashes)

    def on_removed(self, removal: ReportRemovalAction) -> None:
        """Stop tracking a transaction that has left the outbox."""
        entry = self.core.backlog.get(removal.hash)
        if entry is not None and (restored := self._outbox.table.get_by_nonce(entry.sender, entry.nonce)):
            self.on_restored(restored.transaction)  # the pools have rejected its replacement
        else:
            self.core.backlog.remove(self._now(), removal.hash)
        if removal.reason == "included":
            self.gate.on_included((removal.hash,))
        if removal.reason in ("included", "replaced"):  # either can be faster than the pool's response
            self.resolve(removal.hash, None)
        self.gate.on_removed(removal.hash)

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

    def _nonces_of(self, hashes: Iterable[bytes]) -> list[tuple[bytes, int]]:
        entries = filter(None, map(self._outbox.table.get, hashes))
        return [(entry.transaction.sender, entry.transaction.nonce) for entry in entries]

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
            rejection = REWINDING
        self._record_and_reply(request, rejection)

    async def _fetch_state_and_validate(self, request: _Request) -> None:
        sender = request.transaction.sender
        on_wait = partial(self._trace.peer_waits.add, sender)
        try:
            parameters = await self._chain.get_block_parameters(on_wait)
        except RpcError as error:
            return self._record_and_reply(request, Rejection(error.code, error.message, "unavailable"))
        request.account = await self._chain.fetch_account(sender, on_wait)
        self._validate_and_enqueue(request, parameters)
        self._retry_held()

    def _is_busy(self, tx: Transaction) -> bool:
        is_new = self._outbox.table.get_by_nonce(tx.sender, tx.nonce) is None
        return is_new and self.core.reject_if_busy(self._now(), Candidate.of(tx))

    def _validate_and_enqueue(self, request: _Request, parameters: BlockParameters, pool_nonce: int = 0) -> None:
        """Decide on a transaction. No nonce of its sender below `pool_nonce` is missing."""
        tx = request.transaction
        now = self._now()
        table = self._outbox.table
        account = request.account
        era = request.relayed_in_era
        if era is not None and self._settings.rewindable and is_earlier_era(era, self._chain.era):
            return self._record_and_reply(request, REWINDING)  # a revert has dropped it
        self._trace.peer_waits.on_sent(tx.hash, tx.sender, request.started_at)
        if account is not None and tx.nonce > account.nonce:  # a fetched nonce is that of the sealed head
            account = AccountState(
                min(tx.nonce, table.nonce_after_preconfirmed(tx.sender, account.nonce)), account.balance
            )
        try:
            validate_not_for_live_chain(tx, parameters.chain_id, self._live_chain)
            validation.validate_transaction(tx, parameters, account, table.queued_cost(tx.sender, tx.nonce))
        except InvalidTransaction as error:
            return self._record_and_reply(request, _invalid(error))
        first_gap = tx.nonce
        if account is not None and not self.core.backlog.is_executable(tx.sender, tx.nonce - 1):
            first_gap = table.next_nonce(tx.sender, max(account.nonce, pool_nonce))
        rejection = self._outbox.validate(tx, is_next=first_gap >= tx.nonce)
        if rejection is ALREADY_KNOWN and era is None and table[tx.hash].is_only_relayed:
            table[tx.hash].is_only_relayed = False  # its sender uses several ports at once
            return self._reply_once_stored(request, None)
        if not request.was_at_limit and self._may_pass_limit(tx, first_gap, rejection):
            request.was_at_limit = True
            self._tasks.spawn(self._retry_at_limit(request, parameters, first_gap), "retry at a limit")
            return None
        if rejection is None and not request.was_held and not _is_within_rate(self._per_sender, tx.sender, tx.raw, now):
            rejection = SENDER_RATE_EXCEEDED
        if rejection is not None:
            return self._reply_once_stored(request, rejection)
        candidate = Candidate.of(tx, request.client_ip)
        match self.core.offer(now, candidate, first_gap, None if request.was_held else (request, parameters)):
            case Decision.ADMIT:
                # Reply to an earlier request for it, if it left the outbox before any pool responded.
                self.resolve(tx.hash, None)
                request.deadline, self._awaiting_pool[tx.hash] = now + FIRST_RESPONSE_S_MAX, request
                request.builder = self._outbox.router.active_builder
                self._trace.on_accepted(tx.hash, request.started_at, time.time(), request.traceparent)
                self._owner.enqueue(tx, self.core.goes_first(now, candidate))
                table[tx.hash].is_only_relayed = era is not None
            case Decision.HOLD:
                request.was_held = True
                if tx.sender not in self._watched_senders:
                    self._watched_senders.add(tx.sender)
                    self._tasks.spawn(self._watch_gap(tx.sender, first_gap), "watch a nonce gap")
            case rejected:
                self._record_and_reply(request, _overload_rejection(rejected))

    async def _watch_gap(self, sender: bytes, first_gap: int) -> None:
        """Ask the pools whether the sender's gap exists, when its transactions are held and when their holds end."""
        while self.core.is_held(sender):
            asked_at = self._now()
            self.core.on_pool_nonce(asked_at, sender, await self._owner.pool_nonce(sender, first_gap))
            self._retry_held()
            if self.core.is_held(sender):
                await asyncio.sleep(HOLD_S)
        self._watched_senders.remove(sender)

    def _retry_held(self) -> None:
        for (request, parameters), pool_nonce in self.core.release():
            request.account = self._chain.cached_account(request.transaction.sender) or request.account
            self._validate_and_enqueue(request, parameters, pool_nonce)

    def _may_pass_limit(self, tx: Transaction, first_gap: int, rejection: Rejection | None) -> bool:
        """Return whether a transaction at a limit of the outbox may yet get in without displacing one that can run."""
        table = self._outbox.table
        is_full = table.is_full(len(tx.raw)) and table.get_by_nonce(tx.sender, tx.nonce) is None
        is_refused = rejection is not None and rejection.cause in LIMIT_CAUSES
        if not is_full and not is_refused:
            return False
        if table.fills_gap(tx.sender, tx.nonce):  # another ingress may have the nonces before it
            return is_refused and first_gap < tx.nonce
        return rejection in (None, POOL_FULL) and first_gap >= tx.nonce and bool(self.core.backlog.blocked_senders)

    async def _retry_at_limit(self, request: _Request, parameters: BlockParameters, first_gap: int) -> None:
        tx = request.transaction
        if first_gap < tx.nonce:
            first_gap = await self._owner.pool_nonce(tx.sender, first_gap) or first_gap
        else:
            await self._evict_for(tx)
        self._validate_and_enqueue(request, parameters, first_gap)
        self._retry_held()

    async def _evict_for(self, tx: Transaction) -> None:
        """Check one sender after the other whose transactions seem unable to run, until the outbox has room."""
        blocked = self.core.backlog.blocked_senders
        with suppress(TimeoutError):
            async with asyncio.timeout(EVICTION_S_MAX), self._eviction_lock:
                while blocked and self._outbox.table.is_full(len(tx.raw)):
                    sender = next(iter(blocked))
                    await self._owner.check_sender(sender)
                    blocked.pop(sender, None)

    def _report_base_fee(self) -> None:
        if (parameters := self._chain.block_parameters) is not None:
            self.core.overload.set_base_fee(self._now(), parameters.base_fee)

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
            return None
        if (nonce := peek_nonce(raw)) is not None:
            self.core.on_rejected(now, client_ip, nonce)
        return rejection

    def _reply_once_stored(self, request: _Request, rejection: Rejection | None) -> None:
        """Reply, or hold an acknowledgement until its transaction is on disk. Senders take "already known" for one."""
        if rejection not in (None, ALREADY_KNOWN):
            return self._record_and_reply(request, rejection)
        self.gate.call_once_stored(
            self._now(), request.transaction.hash, lambda failure: self._record_and_reply(request, failure or rejection)
        )

    def _record_and_reply(self, request: _Request, rejection: Rejection | None) -> None:
        tx = request.transaction
        if rejection is None:
            self._accepted_counter.inc()
        else:
            self._count_rejection(rejection)
            if rejection is not NOT_STORED:  # otherwise its trace goes on
                self._trace.on_rejected(
                    tx.hash, request.started_at, time.time(), request.traceparent, rejection.message
                )
            if rejection.cause in LIMIT_CAUSES:
                self.core.on_rejected(self._now(), tx.sender, tx.nonce)
        self.in_progress -= 1
        self._size_bytes -= len(tx.raw)
        request.reply(rejection)

    def _count_rejection(self, rejection: Rejection) -> Rejection:
        self._rejected_counter.labels(rejection.cause).inc()
        return rejection


def _invalid(error: InvalidTransaction) -> Rejection:
    return Rejection(SERVER_ERROR, str(error), "ingress")


def _overload_rejection(rejected: Decision) -> Rejection:
    return Rejection(LIMIT_EXCEEDED, rejected.value, "overload")


def _is_within_rate(limit: RateLimiter, key: str | bytes, raw: bytes, now: float) -> bool:
    """Return whether the rate limit allows `raw`. A large transaction costs several tokens, at most the burst."""
    return limit.try_acquire(key, now, min(1 + len(raw) // BYTES_PER_RATE_TOKEN, limit.burst))
