"""The I/O around an outbox: validates a transaction once, then forwards it to the pools until a block includes it.

The logic is in `flashblocks.ingress`. This module writes the journal, and sends one batch at a time to each builder and
execution client, over a link that also signals their restarts.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cache, partial
from pathlib import Path

import msgspec
from prometheus_client import CollectorRegistry, Counter, Gauge

from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.component.trusted_proxies import trusted_proxies
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.caller import Caller
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.hedging import HedgedRequest, Peer, PeerGroup
from flashblocks.actors.links.jsonrpc.nonce_queries import NonceAnswer, first_free_nonce, query_pool
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.transaction_link import RelayedTransaction
from flashblocks.actors.outbox.admission import AdmissionController
from flashblocks.actors.outbox.chain_view import ChainView
from flashblocks.actors.outbox.journal import OutboxJournal
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from flashblocks.actors.outbox.settings import Settings
from flashblocks.actors.outbox.targets import PoolTarget
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress import validation
from flashblocks.ingress.actions import Action, ForwardAction, LookUpReceiptAction, ReplyAction, ReportRemovalAction
from flashblocks.ingress.expiry import CHECKS_PER_LIFETIME
from flashblocks.ingress.outbox import Outbox
from flashblocks.ingress.rejections import Rejection
from flashblocks.ingress.sync_gate import ReplyCallback
from flashblocks.ingress.target_queues import BATCH_INTERVAL_S
from flashblocks.ingress.transaction_table import OutboxLimits
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.hexadecimal import WireError, data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import is_earlier_era
from flashblocks.wire.transactions import ForwardedTransaction

SYNC_INTERVAL_S = 0.5  # for records that no reply waits for, and between attempts to repair the journal
SYNC_INTERVAL_S_MIN = BATCH_INTERVAL_S  # more syncs than batches would only cost CPU time
TICK_S = 0.1
EXPIRY_CHECK_PAUSE_S = 0.02  # between two senders, so that a long queue does not add to an overload
RELINK_S_MAX = 2.0  # after a start, until the rpc-nodes have handed over what their standbys have accepted
IDLE_S_MAX = 5.0  # after which an empty standby goes back to sleep
OTHER_POOLS_S_MAX = 0.3
POOL_READ_ATTEMPTS_MAX = 3  # each time that its link comes up; a read holds up the forwarding to that pool
NOT_TAKEN_OVER = Rejection(SERVER_ERROR, "the transaction was dropped here, or another one has its nonce")
RELAYING_POOLS = Caller("0.0.0.0")  # they share the rate limit of one client


class OutboxService:
    """Is responsible for each accepted transaction until a sealed block includes it.

    A standby differs in three ways. It sleeps, without timers and links, while it is empty. It forwards to all pools at
    once. And it takes over the pools' transactions only if its journal is damaged.
    """

    def __init__(
        self,
        settings: Settings,
        chain: ChainView,
        trace: SendTrace,
        registry: CollectorRegistry,
        log: Logger,
        platform: Platform,
        *,
        is_standby: bool = False,
    ) -> None:
        self._is_standby = is_standby
        self._awake = asyncio.Event()
        self._busy_at = -math.inf
        self._pool_responded = asyncio.Event()
        self.settings = settings
        self._now = platform.monotonic
        self._started_at_s = self._now()
        self._unix_time = platform.schedule_time
        self._log = log
        self.outbox = Outbox(
            settings.target_urls,
            msgspec.convert(settings, OutboxLimits, from_attributes=True),
            resend_after_s=settings.resend_after_ms / 1000,
            lifetime_s=settings.lifetime_s,
            broadcasts=is_standby,
        )
        self._journal = OutboxJournal(Path(settings.data_dir) / "outbox") if settings.data_dir else None
        self._sealed_journal = None
        if settings.data_dir and not settings.rewindable:
            self._sealed_journal = SealedJournal(Path(settings.data_dir) / "sealed")
        self._needs_sync = asyncio.Event()
        self._unread_pools: set[str] = set()  # the targets that may have transactions which the journal lacks
        self._pool_reads_in_progress = 0
        secret = read_jwt_secret(settings.jwt_secret_path)
        self._chain = chain
        chain.listener = self
        self.pools = PeerGroup("pool", platform.rpc_client, platform.monotonic)
        self.pools.listeners.append(lambda _: self._bypass_absent_pools())
        self._trace = trace
        self._tasks = Tasks()
        self.targets = ClientList(
            settings.target_urls,
            lambda url: PoolTarget(url, self, secret, trace.is_requested, self._tasks, log, platform),
        )
        self.drop_listeners: list[Callable[[bytes, str], None]] = []
        """Called with the hash and the reason when an accepted transaction will not be included."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self.admission = AdmissionController(
            settings, chain, self.outbox, self.pools, self, trace, self._tasks, registry, log, platform
        )
        done = Counter(
            "ingress_transactions_done",
            "Transactions removed from the outbox, by reason",
            ["reason"],
            registry=registry,
        )
        self._removed_counter = cache(done.labels)
        self._forwarded_counter = Counter(
            "ingress_sends", "Transactions forwarded, by target", ["target"], registry=registry
        )
        self._journal_errors = Counter(
            "ingress_journal_errors", "Failed writes to the outbox journal, and damage in it", registry=registry
        )
        queued = Gauge(
            "ingress_transactions_held", "Transactions in the outbox that are not yet sealed", registry=registry
        )
        queued.set_function(lambda: len(self.outbox.table))
        wait = Gauge("ingress_backlog_wait_seconds", "Wait of the oldest executable transaction", registry=registry)
        wait.set_function(lambda: self.admission.core.overload.longest_wait_s(self._now()))

    def start(self) -> None:
        """Restore the journal, and start connecting to the targets, which may come up later."""
        if not self._is_standby:
            self.wake()
        self._restore_from_journal()

    @property
    def is_awake(self) -> bool:
        """Whether the timers and the links run."""
        return self._awake.is_set()

    def wake(self) -> None:
        """Start the timers and the links, unless they run."""
        self._busy_at = self._now()
        if not self.is_awake:
            self._awake.set()
            for target in self.targets:
                target.start()
            if self._is_standby:
                self._log.info("standby ingress is in use")

    async def _sleep_if_idle(self) -> None:
        if len(self.outbox.table) or self.admission.in_progress:
            self._busy_at = self._now()
        elif self._is_standby and self._now() >= self._busy_at + IDLE_S_MAX:
            self._awake.clear()
            self._log.info("standby ingress is idle")
            for target in self.targets:
                self.outbox.on_target_down(self._now(), target.url)
            await asyncio.gather(self.pools.close(), *(target.stop() for target in self.targets))

    async def run(self) -> None:
        """Run the timers and the background tasks until cancelled. An exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._tick_loop())
            tasks.create_task(self._sync_loop())
            tasks.create_task(self._expiry_loop())
            tasks.create_task(self._tasks.wait())

    async def update_addresses(self, settings: Settings) -> None:
        """Use the targets and trusted rpc-nodes of `settings` from now on."""
        self.admission.trusted_proxies = trusted_proxies(settings.trusted_proxy_addresses, self._log)
        self._execute_actions(self.outbox.set_targets(self._now(), settings.target_urls))
        for target in await self.targets.set_urls(settings.target_urls):
            if self.is_awake:
                target.start()
        await self.pools.retain(settings.target_urls)

    async def close(self) -> None:
        """Release all resources. Requests that are still waiting get no response."""
        await self._tasks.close()
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        await self.pools.close()
        await self.targets.close()
        for journal in (self._journal, self._sealed_journal):
            if journal is not None:
                journal.close()

    def enqueue(self, transaction: Transaction, is_bid: bool) -> None:
        """Journal and enqueue a transaction. Those that arrive in one event loop iteration are forwarded together."""
        self._write(self._journal, lambda journal: journal.add(self._unix_time(), transaction.raw))
        self._require_sync(transaction.hash)
        self._execute_actions(self.outbox.enqueue(self._now(), transaction, is_bid=is_bid))

    def release(self, tx_hash: bytes) -> None:
        """Stop being responsible for a transaction that another ingress has stored."""
        self._execute_actions(self.outbox.release((tx_hash,)))

    def drop(self, hashes: Iterable[bytes]) -> list[bytes]:
        """Drop transactions for an operator, who tells the pools. Return the hashes it had."""
        actions = self.outbox.drop(hashes)
        self._execute_actions(actions)
        return [action.hash for action in actions if isinstance(action, ReportRemovalAction)]

    async def wait_for_pools(self, tx_hash: bytes, is_silent: Callable[[str], bool]) -> None:
        """Wait briefly until every responsive pool has had a transaction, since a nonce query may ask only one."""

        def is_awaited(target: PoolTarget) -> bool:
            entry = self.outbox.table.get_unincluded(tx_hash)
            if entry is None or target.url in entry.pool_results or is_silent(target.url):
                return False
            return target.is_up or self.outbox.queues.is_in_flight(target.url, tx_hash)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OTHER_POOLS_S_MAX):
                while any(map(is_awaited, self.targets)):
                    self._pool_responded.clear()
                    await self._pool_responded.wait()

    def next_queued_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the account's first nonce at or after `from_nonce` that no transaction in this outbox has."""
        # A revert discards sealed transactions, so on a rewindable chain only the pools know if their nonces are used.
        next_nonce = self.outbox.table.next_nonce if self.settings.rewindable else self.outbox.next_unused_nonce
        return next_nonce(sender, from_nonce)

    async def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the account's first nonce at or after `from_nonce` that no accepted transaction has.

        The outbox alone is not enough. It lacks transactions that are sealed, that a standby has accepted, or that were
        lost with the end of the journal. The active builder has those. Without one, or while the pools are being read
        after a start, any pool may have them.
        """
        nonce = self.next_queued_nonce(sender, from_nonce)
        return self.next_queued_nonce(sender, first_free_nonce(await self._query_pools(sender), nonce))

    async def _query_pools(self, sender: bytes, *, may_restart: bool = True) -> list[NonceAnswer]:
        """Return the answer of the active builder, or else those of the other pools.

        The query starts again if another builder takes over, so that it waits no longer than one that arrives then.
        It does so only once, because builders may alternate faster than their pools answer.
        """
        # Shortly after a start, any pool may have the only copy of a transaction.
        is_restored = self._now() - self._started_at_s >= RELINK_S_MAX and not self._pool_reads_in_progress
        builder = self.outbox.router.active_builder if is_restored else None
        position = self._chain.dev_chain_position()
        clients = {self.pools[url]: target.rpc for url, target in self.targets.by_url.items()}
        builders = [pool for pool in clients if builder in (None, pool.url)]

        def ask(pool: Peer) -> Awaitable[NonceAnswer]:
            return query_pool(clients[pool], sender, position, lists_pooled=pool.url != builder)

        def has_new_builder() -> bool:
            return may_restart and is_restored and self.outbox.router.active_builder not in (None, builder)

        with HedgedRequest[NonceAnswer]("nonce", partial(self._trace.peer_waits.add, sender)) as request:
            for pools in builders, clients:
                if not request.results and not has_new_builder():
                    request.ask(pools, ask)
                    await request.wait(lambda: request.is_exhausted or has_new_builder())
            if not request.results or not is_restored:
                await request.wait(lambda: not request.pending or has_new_builder())
        later_answers = await self._query_pools(sender, may_restart=False) if has_new_builder() else []
        return [*request.results.values(), *later_answers]

    # ChainListener callbacks

    def get_queued(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction if it is in the outbox, else None."""
        entry = self.outbox.table.get(tx_hash)
        return None if entry is None else entry.transaction

    def on_streamed(self, epoch: int, payload_id: bytes) -> None:
        """Let the traces notice a failover."""
        if (parameters := self._chain.block_parameters) is not None:
            self._trace.on_flashblock(parameters.chain_id, epoch, payload_id, time.time(), parameters.base_fee)

    def on_preconfirmed(self, context: str, number: int, index: int, hashes: Sequence[bytes]) -> None:
        """Mark the transactions of a flashblock as included, and update the backlog and the traces."""
        self.admission.on_included(hashes)
        self._execute_actions(self.outbox.on_preconfirmed(self._now(), number, hashes))
        now = time.time()
        self._trace.on_included(context, number, index, hashes, now, now)

    def on_sealed_ahead(self, number: int, hashes: Sequence[bytes]) -> None:
        """Treat the transactions of a block that the chain view has yet to reach as preconfirmed until it does."""
        self.admission.on_sealed(hashes)
        self._execute_actions(self.outbox.on_included(number, hashes))

    def on_sealed(self, number: int, hashes: Sequence[bytes]) -> None:
        """Remove the transactions of a sealed block from the outbox."""
        self.admission.on_sealed(hashes)
        self._execute_actions(self.outbox.on_sealed(self._now(), number, hashes))
        self._trace.on_included("", number, None, hashes, time.time(), time.time())

    def on_rewind(self, number: int, *, clear: bool) -> None:
        """Resend the transactions of the blocks after `number`, or with `clear` drop all transactions."""
        self._execute_actions(self.outbox.on_rewind(self._now(), number, clear=clear))
        self._rewrite_journals()

    def on_reorg(self, number: int) -> None:
        """Enqueue again the transactions of the sealed blocks after `number`, unless a revert discarded them."""
        if not self.settings.rewindable:
            self._execute_actions(self.outbox.on_reorg(self._now(), number))
            self._rewrite_journals()

    # PoolListener callbacks. A removed target's link takes a moment to close.

    def on_link_change(self, url: str, up: bool) -> None:
        """Forward everything to a pool that is back, or to the others what only a lost one had."""
        if (target := self.targets.by_url.get(url)) is not None:
            report = self.outbox.on_target_up if up else self.outbox.on_target_down
            self._execute_actions(report(self._now(), url))
            if up and url in self._unread_pools:
                self._tasks.spawn(self._restore_from_pool(target), "restore from pool")

    def on_building(self, url: str) -> None:
        """Forward to this target first from now on, and ask it for nonces, also for the queries in progress."""
        if url in self.targets.by_url:
            self._execute_actions(self.outbox.on_target_building(self._now(), url))
            self.pools.wake_requests()

    def on_unincludable(self, tx_hash: bytes, message: str) -> None:
        """Drop a transaction that a pool reports it can never include."""
        self._execute_actions(self.outbox.on_unincludable(tx_hash, Rejection(SERVER_ERROR, message)))

    def on_relayed(self, relayed: RelayedTransaction) -> None:
        """Admit a transaction from a pool's own port like any other. The pool repeats it while it is not included."""
        tx_hash = keccak256(relayed.raw)
        is_dropped = relayed.is_repeat and tx_hash in self.outbox.drop_reasons  # a user may send it again
        if not (self._is_standby or is_dropped or self.get_queued(tx_hash)):
            self.admission.receive(ForwardedTransaction(0, relayed.raw), RELAYING_POOLS, lambda _: None, relayed.era)

    # Journal

    def _restore_from_journal(self) -> None:
        """Enqueue the transactions that a previous ingress process accepted and journaled."""
        if self._journal is None:
            return
        clock_offset_s = self._unix_time() - self._now()
        entries = self._journal.load()
        self._chain.restore(self._journal.lineage)
        for number, raw, sender in self._sealed_journal.load() if self._sealed_journal is not None else ():
            with contextlib.suppress(InvalidTransaction):  # accepted by another version
                self.outbox.sealed.add(number, validation.decode_with_sender(raw, sender))
        self.outbox.drop_reasons.update(self._journal.loaded_drop_reasons)
        for arrived_at, raw in entries:
            self._restore(min(arrived_at - clock_offset_s, self._now()), raw)  # the clock may have been set back
        if len(self.outbox.table):
            self._log.info("transactions restored", count=len(self.outbox.table))
        if self._journal.damage is not None:
            self._journal_errors.inc()
            self._log.error("journal is damaged; restoring the rest from the pools", error=self._journal.damage)
        # A power loss takes the newest records unnoticed. On a development chain, a pool may have missed a revert.
        if self._journal.damage is not None or not (self.settings.rewindable or self._is_standby):
            self._unread_pools = set(self.targets.by_url)
            self.wake()

    def _restore(self, arrived_at: float, raw: bytes) -> bool:
        """Enqueue a transaction whose sender has had its reply, and return whether it was new."""
        try:
            transaction = validation.decode_with_sender(raw)
        except InvalidTransaction as error:  # accepted by another version; skip it and restore the rest
            self._log.warning("skipping undecodable journal record", error=str(error))
            return False
        if self.outbox.validate(transaction, was_accepted=True) is not None:
            return False
        self.admission.on_restored(transaction)
        self._require_sync(transaction.hash)
        self._execute_actions(self.outbox.enqueue(arrived_at, transaction, replied=True))
        self._execute_actions(self.outbox.flush(arrived_at))
        return True

    async def _restore_from_pool(self, target: PoolTarget) -> None:
        """Take over a pool's transactions, so that they also reach the other pools."""
        self._pool_reads_in_progress += 1
        for raw in await self._read_pool(target):
            self._take_over(raw)
            await asyncio.sleep(0)
        self._pool_reads_in_progress -= 1

    async def _read_pool(self, target: PoolTarget) -> list[bytes]:
        """Return a pool's transactions and mark it as read, or return none if that fails."""
        for _ in range(POOL_READ_ATTEMPTS_MAX):
            try:
                export = await target.call_admin("admin_exportTxpool")
                pooled = [to_bytes(raw) for raw in export["transactions"]]
                if self.settings.rewindable and is_earlier_era(export.get("era", -1), self._chain.era):
                    pooled = []  # the pool has missed a revert, which dropped them
            except (RpcNoResponse, RpcRejected, WireError, LookupError, TypeError) as error:
                self._log.info("failed to read a pool", target=target.url, error=str(error))
                if not isinstance(error, RpcNoResponse) or not target.is_up or target.url not in self.targets.by_url:
                    break
            else:
                self._unread_pools.discard(target.url)
                return pooled
        return []

    def on_handed_over(self, raw: bytes, reply: ReplyCallback) -> None:
        """Take over a standby's transaction. Accept it only once it is stored, because the standby then forgets it."""
        tx_hash = keccak256(raw)
        self._execute_actions(self.outbox.on_reply_timeout(tx_hash))  # of a send that reached this ingress late
        self._take_over(raw)
        if self.get_queued(tx_hash) is None:
            reply(NOT_TAKEN_OVER)
        else:
            self.admission.gate.call_once_stored(self._now(), tx_hash, reply)

    def _take_over(self, raw: bytes) -> None:
        """Enqueue and journal what another component has accepted, unless it is queued or was dropped."""
        tx_hash = keccak256(raw)
        is_known = tx_hash in self.outbox.drop_reasons or self.get_queued(tx_hash) is not None
        if not is_known and self._restore(self._now(), raw):
            self._write(self._journal, lambda journal: journal.add(self._unix_time(), raw))

    async def _sync_loop(self) -> None:
        """Sync whenever a reply waits for it. Compact only between syncs, since a stalled disk would block the loop."""
        compact_at = -math.inf
        while self._journal is not None:
            await self._awake.wait()
            started_at = self._now()
            if started_at >= compact_at:
                compact_at = started_at + SYNC_INTERVAL_S
                self._compact_if_needed(self._journal)
            await self._sync_and_reply()
            await asyncio.sleep(started_at + SYNC_INTERVAL_S_MIN - self._now())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(compact_at - self._now()):
                    await self._needs_sync.wait()

    def _require_sync(self, tx_hash: bytes) -> None:
        """Acknowledge the transaction only after the next sync. A development chain does without."""
        if self._journal is not None and not self.settings.rewindable:
            self.admission.gate.on_written(tx_hash)
            self._needs_sync.set()

    async def _sync_and_reply(self) -> None:
        self._needs_sync.clear()
        self.admission.gate.on_sync_started(self._now())
        await self._sync(self._sealed_journal)  # first, because it takes over what the outbox's journal has removed
        if await self._sync(self._journal):
            self.admission.gate.on_synced()
        else:
            self.admission.gate.on_sync_failed()

    async def _sync(self, journal: OutboxJournal | SealedJournal | None) -> bool:
        try:
            return journal is not None and await journal.sync()
        except OSError as error:
            self._journal_errors.inc()
            self._log.error("journal sync failed", error=str(error))
            return False

    def _compact_if_needed(self, journal: OutboxJournal) -> None:
        stored, lineage = journal.lineage, self._chain.lineage
        is_behind = lineage is not None and (stored is None or stored.rewind_epoch != lineage.rewind_epoch)
        if is_behind or (self._sealed_journal is not None and self._sealed_journal.has_holes):
            self._rewrite_journals()
        elif journal.needs_compaction():
            self.compact_journal()

    def _write[JournalT: (OutboxJournal, SealedJournal)](
        self, journal: JournalT | None, write: Callable[[JournalT], None]
    ) -> None:
        """Write to a journal. After a failure, its syncs fail until it has been rewritten."""
        if journal is None:
            return
        try:
            write(journal)
        except OSError as error:
            self._journal_errors.inc()
            self._log.error("journal write failed", error=str(error))

    def compact_journal(self) -> bool:
        """Rewrite the journal from the outbox's current contents, and return whether that succeeded."""
        clock_offset_s = self._unix_time() - self._now()
        try:
            if self._journal is not None:
                entries = (
                    (entry.arrived_at + clock_offset_s, transaction.raw)
                    for entry in self.outbox.table
                    for transaction in (entry.replaces, entry.transaction)  # the pools may yet reject a replacement
                    if transaction is not None
                )
                self._journal.compact(entries, self.outbox.drop_reasons, self._chain.lineage)
        except OSError as error:
            self._log.error("journal compaction failed", error=str(error))
            return False
        return True

    def _rewrite_journals(self) -> None:
        """Store what a rewind has changed. Its transactions leave the sealed journal once the outbox's has them."""
        if self.is_awake and self.compact_journal():
            self._write(self._sealed_journal, lambda journal: journal.replace(self.outbox.sealed))

    # Executing actions

    async def _look_up_receipt(self, tx_hash: bytes) -> None:
        transaction = self.get_queued(tx_hash)
        if transaction is None:
            return
        # The transaction is resent, which triggers another lookup.
        with contextlib.suppress(RpcNoResponse, RpcRejected, WireError):
            number = await self._chain.find_block_number(transaction)
            self._execute_actions(self.outbox.on_receipt_lookup(tx_hash, number))

    def _execute_actions(self, actions: list[Action]) -> None:
        if not self.is_awake and len(self.outbox.table):
            self.wake()
        self._schedule_flush()
        removed: dict[bytes, str] = {}
        sealed_count = 0
        for action in actions:
            match action:
                case ForwardAction():
                    self._tasks.spawn(self._forward_batch(action), "forward")
                case ReplyAction(tx_hash, rejection):
                    self.admission.resolve(tx_hash, rejection)
                case LookUpReceiptAction(tx_hash):
                    self._tasks.spawn(self._look_up_receipt(tx_hash), "look up receipt")
                case ReportRemovalAction(tx_hash, reason, detail):
                    is_journal_intact = self._journal is None or not self._journal.has_holes
                    if reason != "replaced" or is_journal_intact:  # otherwise it may lack the replacement
                        removed[tx_hash] = detail
                    if reason == "refused":  # a power loss would bring it back
                        self._needs_sync.set()
                    self.admission.on_removed(action)
                    if reason == "included":
                        sealed_count += 1
                    self._removed_counter(reason).inc()
                    if detail:
                        self._report_drop(action)
        if sealed_count:
            self._write(self._sealed_journal, lambda journal: journal.add(self.outbox.sealed.newest(sealed_count)))
        if removed:
            self._write(self._journal, lambda journal: journal.add_removals(removed))

    def _report_drop(self, removal: ReportRemovalAction) -> None:
        """Tell the rpc-nodes and the pools that an accepted transaction will not be included."""
        self._log.info("transaction dropped", tx=data(removal.hash), reason=removal.reason, why=removal.detail)
        self._trace.on_dropped(removal.hash, time.time(), removal.detail)
        for listener in self.drop_listeners:
            listener(removal.hash, removal.detail)
        if removal.reason not in ("replaced", "dropped"):  # otherwise the pools already know
            for target in self.targets:
                target.drop_later(removal.hash)

    def _schedule_flush(self) -> None:
        """Schedule a flush for the earliest due target, so that one waiting for a retry delays no other."""
        loop = asyncio.get_running_loop()
        planned = math.inf if self._flush_timer is None else self._flush_timer.when()
        due = None if planned <= loop.time() else self.outbox.queues.next_flush_at()
        if due is not None and due < planned:
            if self._flush_timer is not None:
                self._flush_timer.cancel()
            self._flush_timer = loop.call_at(max(due, loop.time()), self._flush_now)

    def _flush_now(self) -> None:
        self._flush_timer = None
        self._execute_actions(self.outbox.flush(self._now()))

    async def _forward_batch(self, action: ForwardAction) -> None:
        """Forward one batch to one target, in order, and report the outcome to the outbox."""
        url = action.target
        if (target := self.targets.by_url.get(url)) is None:
            return
        if not (transactions := list(filter(None, map(self.get_queued, action.hashes)))):
            return self._execute_actions(self.outbox.on_response(self._now(), url, {}))
        try:
            outcomes = await self.pools[url].watch(target.forward(transactions, self._chain.era))
        except RpcNoResponse, RpcRejected:
            outcomes = None
        self._pool_responded.set()
        if self.targets.by_url.get(url) is not target:  # it was removed meanwhile
            return
        if outcomes is None:
            return self._execute_actions(self.outbox.on_no_response(self._now(), url))
        number = self.outbox.queues.targets.index(url)  # /metrics must not reveal the URL
        self._forwarded_counter.labels(f"target-{number}").inc(len(transactions))
        self._execute_actions(self.outbox.on_response(self._now(), url, outcomes))

    async def _tick_loop(self) -> None:
        while True:
            await self._awake.wait()
            await asyncio.sleep(TICK_S)
            for tx_hash in self.admission.overdue_hashes(self._now()):
                self._execute_actions(self.outbox.on_reply_timeout(tx_hash))
                self.admission.resolve(tx_hash, None)
            self._bypass_absent_pools()
            self._execute_actions(self.outbox.tick(self._now()))
            self.admission.gate.tick(self._now())
            await self._sleep_if_idle()

    def _bypass_absent_pools(self) -> None:
        absent = {each.url for each in self.targets if self.pools[each.url].is_silent or not each.is_up}
        self._execute_actions(self.outbox.bypass_targets(self._now(), absent, self.admission.awaiting_hashes()))

    async def _expiry_loop(self) -> None:
        interval_s = max(self.settings.lifetime_s / CHECKS_PER_LIFETIME, TICK_S)
        while True:
            await self._awake.wait()
            started_at = self._now()
            for sender in self.outbox.waiting_senders(started_at - interval_s):
                await self.check_sender(sender)
                await asyncio.sleep(EXPIRY_CHECK_PAUSE_S)
            await asyncio.sleep(started_at + interval_s - self._now())

    async def pool_nonce(self, sender: bytes, from_nonce: int) -> int | None:
        """Return the sender's first nonce from `from_nonce` on that no pool or entry has; None if no pool responds."""
        answers = await self._query_pools(sender)
        return first_free_nonce(answers, self.outbox.next_unused_nonce(sender, from_nonce)) if answers else None

    async def check_sender(self, sender: bytes) -> None:
        """Tell the outbox the sender's state. While that is unknown, none of its transactions expires or is evicted."""
        account = await self._chain.fetch_account(sender)
        parameters = self._chain.block_parameters
        if account is None or parameters is None:
            return
        if (pool_nonce := await self.pool_nonce(sender, account.nonce)) is not None:
            now = self._now()
            self.admission.core.backlog.complete(now, [(sender, account.nonce - 1)])
            self.admission.core.backlog.close_gaps(now, sender, pool_nonce)
            self._execute_actions(self.outbox.on_sender_checked(now, sender, account, pool_nonce, parameters))
