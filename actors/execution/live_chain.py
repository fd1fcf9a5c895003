"""The I/O layer around an execution client's chain: accepts transactions and blocks, moves the head, runs maintenance.

The core logic is in `flashblocks.execution`. This module adds the clock, threads, and yielding to the event loop. The
client's ports, payload source and backfill depend on this module, not the other way round.

State with a life cycle of its own is in `Eras` (from rewind to rewind), `OpenBlocks` (from head to head) and
`StoreMaintenance` (from a failed write to the next stored block).
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.execution.eras import DevChainEras, Eras
from flashblocks.actors.execution.evm.cross_check import CrossChecker
from flashblocks.actors.execution.fork.prefetch import ForkStatePrefetcher
from flashblocks.actors.execution.miner import Miner, MinerSwitches
from flashblocks.actors.execution.open_blocks import OpenBlocks
from flashblocks.actors.execution.store.maintenance import StoreMaintenance
from flashblocks.actors.execution.time_slicing import Steps, run_in_slices
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.crash_guard import CrashGuard
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain, HeadChange, ImportResult
from flashblocks.execution.chain.execution_result import EMPTY_RESULT, ExecutionResult
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, FollowedBlock, ValidationResult
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.stagger import ExecutionStagger
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN, PoolLimits, TransactionPool, authorities_of
from flashblocks.execution.pool.validation import PoolHead, decode_for_pool
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, recover_sender
from flashblocks.execution.state.world import WorldState
from flashblocks.fork.dry_run import BLOCK_TIME_S_DEFAULT, DryRunBlock
from flashblocks.tracing.builder_spans import BuildTrace
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.stages import StageRecorder
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.payload_id import payload_era

BAD_BLOCKS_KEPT = 10
MAINTENANCE_INTERVAL_S = 1.0
EXECUTION_BUCKETS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5)


class ChainCallbacks(NamedTuple):
    """Callbacks through which a `LiveChain` notifies the component that owns it."""

    on_applied: Callable[[Flashblock, bool], None] = lambda flashblock, committed: None
    """Called after a received flashblock was applied."""
    on_validated: Callable[[ValidationResult, float], None] = lambda result, took_s: None
    on_head_changed: Callable[[HeadChange], None] = lambda change: None
    """Called after forkchoice moved the head."""
    on_submitted: Callable[[bytes], None] = lambda tx_hash: None
    """Called after the pool accepted a transaction."""


class _Metrics:
    """The metrics of a `LiveChain`."""

    def __init__(self, registry: CollectorRegistry, chain: Chain, pool: TransactionPool) -> None:
        Gauge("chain_head_block", "Number of the head block", registry=registry).set_function(lambda: chain.head.number)
        Gauge("txpool_transactions", "Transactions in the pool", registry=registry).set_function(lambda: len(pool))
        self.validation_results = Counter(
            "flashblocks_judged", "Flashblocks validated, by validation result", ["status"], registry=registry
        )
        self.apply_seconds = Histogram(
            "flashblocks_apply_seconds",
            "Time to execute one flashblock, in seconds",
            buckets=EXECUTION_BUCKETS_S,
            registry=registry,
        )
        self.import_seconds = Histogram(
            "chain_import_seconds",
            "Time to import one block, in seconds",
            buckets=EXECUTION_BUCKETS_S,
            registry=registry,
        )


class LiveChain:
    """The chain, flashblock executor, transaction pool and persistence of one execution client.

    If `persistence` is None, the chain is kept in memory only. `request_block(block_hash)` is called when a flashblock
    arrives whose parent is unknown.
    """

    def __init__(
        self,
        chain: Chain,
        persistence: ChainPersistence | None,
        pool: PoolLimits,
        switches: SwitchStore[MinerSwitches],
        stages: StageRecorder,
        registry: CollectorRegistry,
        log: Logger,
        callbacks: ChainCallbacks,
        request_block: Callable[[bytes], None],
        *,
        sync_every_block: bool,
        is_dev_chain: bool = False,
        cross_check: bool = False,
        group: int = 0,
        reader: ForkReader | None = None,
        crash_guard: CrashGuard | None = None,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self.platform = platform
        self.stages = stages
        self.log = log
        self.build_trace = BuildTrace(stages, chain.spec.chain_id)
        self._callbacks = callbacks
        self.on_direct_send: Callable[[Transaction], None] = lambda tx: None
        """Called with a transaction from `submit`, which an ingress may lack."""
        self.on_pool_head: Callable[[], None] = lambda: None
        """Called when the pool has followed a change of the head."""
        self._request_block = request_block

        # Sealed blocks
        self.chain = chain
        self.spec = chain.spec
        self.is_dev_chain = is_dev_chain
        self.persistence = persistence
        self.bad_blocks: deque[ChainBlock] = deque(maxlen=BAD_BLOCKS_KEPT)  # for debug_getBadBlocks
        self._store = StoreMaintenance(chain, persistence, log, sync_every_block=sync_every_block)
        self._import_lock = asyncio.Lock()  # blocks are imported one at a time

        # Open blocks
        self.executor = FlashblockExecutor(chain, on_bad_shared_result=self._on_bad_shared_result)
        self.apply_lock = asyncio.Lock()  # flashblocks are executed or built one at a time
        self.has_received_flashblocks = False
        self.building_number: int | None = None  # of the last block that op-node asked for
        self._eras = DevChainEras(self._drop_all_except) if is_dev_chain else Eras()
        self._open_blocks = OpenBlocks(chain, self.executor, self._eras)
        self._stagger = ExecutionStagger(group, LONG_RUNNING_GAS_MIN)

        # Transactions
        self.arrival = asyncio.Event()
        """Wakes the builder when a transaction, a bundle or fork state arrives. The builder clears it."""
        self.crash_guard = crash_guard or CrashGuard()
        self.reader = reader
        self.prefetcher = (
            None if reader is None else ForkStatePrefetcher(reader, self.on_prefetch_done, log, self.crash_guard)
        )
        self.pool = TransactionPool(self.spec, self._pool_head(), pool, self._pending_state, self._pending_transactions)
        self._reject_crashing_transactions()
        self.bundles = BundlePool()  # stays empty on a fallback EL
        self.miner = Miner(switches, self.pool)

        self._metrics = _Metrics(registry, chain, self.pool)
        self._cross_checker = CrossChecker(chain, registry, log, enabled=cross_check and not platform.simulated)

    def close(self) -> None:
        """Stop the threads and close the store. Idempotent."""
        self._cross_checker.close()
        if self.persistence is not None:
            self.persistence.close()

    # Transactions

    def _reject_crashing_transactions(self) -> None:
        for tx_hash, record in self.crash_guard.records.items():
            if reason := record.drop_reason:  # the ingress learns of it when it connects
                self.log.error("dropped a transaction that crashes this client", tx="0x" + tx_hash.hex(), reason=reason)
                self.pool.reject_permanently(tx_hash, reason)

    async def submit(self, raw: bytes) -> bytes:
        """Validate a transaction, add it to the pool and return its hash. Raises InvalidTransaction."""
        tx = decode_for_pool(raw, self.pool.limits.transaction_size_bytes_max)
        if tx.hash not in self.pool:
            await self.recover_senders([tx])
        await self.fetch_accounts([tx])
        self.pool.add(tx, self.platform.schedule_time())
        self.on_submitted(tx.hash)
        self.on_direct_send(tx)
        return tx.hash

    def pending_transactions(self) -> list[Transaction]:
        """Return the transactions of the pool and of the bundles."""
        return [*self.pool.transactions(), *self.bundles.transactions()]

    def drop_by_operator(self, hashes: Sequence[bytes]) -> list[Transaction]:
        """Drop transactions from the pool, the bundles and the flashblock being built. Return those that were found."""
        dropped = {tx.hash: tx for tx in self.pool.drop_by_operator(hashes)}
        for tx_hash in hashes:
            if (bundled := self.bundles.drop(tx_hash)) is not None:
                dropped[tx_hash] = bundled
                self.pool.operator_dropped.add(tx_hash)
        return list(dropped.values())

    async def fetch_accounts(self, transactions: Sequence[Transaction]) -> None:
        """On a forked chain, fetch the accounts that the pool needs for validation. Raises InvalidTransaction."""
        if self.prefetcher is not None:
            await self.prefetcher.fetch_accounts(transactions)

    async def state_deposits_for(self, transactions: Sequence[Transaction]) -> list[bytes]:
        """Return the deposits that import the fork state these transactions need. They go first in the same block."""
        state = self._pending_state() or self.chain.head.state
        if self.prefetcher is None or state is None:
            return []
        header = self.chain.head.header
        block = DryRunBlock(self.spec, header, state, self.executor.ancestor_hashes(header.hash), BLOCK_TIME_S_DEFAULT)
        return await self.prefetcher.state_deposits_for(transactions, block)

    def on_prefetch_done(self, tx_hash: bytes, failure: str = "") -> None:
        """Wake the builder after a transaction's prefetch ended. If `failure` is set, drop the transaction."""
        if failure:
            self.pool.drop_permanently(tx_hash, failure)
        self.pool.revision += 1
        self.arrival.set()

    def on_submitted(self, tx_hash: bytes) -> None:
        """Report that the pool accepted a transaction, also in its trace if the sender passed a trace context."""
        self.arrival.set()
        self._callbacks.on_submitted(tx_hash)
        if traceparent := CALLER.get().traceparent:  # sent by one of our components, which records the root span
            self.build_trace.on_transaction_received(tx_hash, time.time(), traceparent)

    async def recover_senders(self, transactions: Sequence[Transaction]) -> None:
        """Recover the transactions' senders. Raises InvalidTransaction at the first invalid signature.

        Runs in slices on the event loop: in another thread each recovery would take a fifth longer.
        """
        await run_in_slices(_recover_senders_steps(transactions))

    async def decode(
        self, raws: Iterable[bytes], shared_result: ExecutionResult = EMPTY_RESULT
    ) -> tuple[Transaction, ...]:
        """Decode transactions and recover their senders, reusing the pool's copies. Raises InvalidTransaction."""
        known = [self.pool.get(tx.hash) or tx for tx in map(decode_transaction, raws)]
        shared_result.assign_senders(known)
        fresh = [tx for tx in known if tx.sender_unknown]
        if fresh:
            await self.recover_senders(fresh)
        return tuple(known)

    # Eras

    @property
    def era(self) -> int:
        """The rewind count of the newest payload, or `UNKNOWN_ERA` before the first."""
        return self._eras.current

    def enter_era(self, era: int) -> None:
        """Record the current era. On a development chain, a new era drops older transactions."""
        self._eras.enter(era)

    def accepts_era(self, tx_hash: bytes, era: int) -> bool:
        """Return whether the pool takes a transaction that was forwarded in this era."""
        return self._eras.accepts(tx_hash, era)

    def _drop_all_except(self, kept: Container[bytes]) -> None:
        self.drop_by_operator([tx.hash for tx in self.pending_transactions() if tx.hash not in kept])

    # Flashblocks

    async def apply(
        self, flashblock: Flashblock, *, committed: bool, shared_result: ExecutionResult = EMPTY_RESULT
    ) -> tuple[ValidationResult, float]:
        """Execute and validate a received flashblock, one at a time.

        Args:
            shared_result: Another client's execution result for this flashblock.

        Returns:
            The validation result and the execution time in seconds.
        """
        self.has_received_flashblocks = True
        async with self.apply_lock:
            if flashblock.index == 0:
                self.enter_era(payload_era(flashblock.payload_id))
            if flashblock.base is not None:
                await self.restore_state(flashblock.base.parent_hash)
            try:
                skip_decoding = shared_result.outcome is not None or self._is_duplicate(flashblock)
                decoded = None if skip_decoding else await self._decode_flashblock(flashblock, shared_result)
            except InvalidTransaction as error:
                followed = self.executor.followed_block(flashblock.payload_id)
                expected = followed.last_index + 1 if followed else 0
                return ValidationResult("INVALID", expected, b"", str(error)), 0.0
            if committed and decoded and not shared_result.runs:
                longest = self.executor.max_transaction_gas(flashblock)
                await asyncio.sleep(self._stagger.delay_s(self.platform.monotonic(), longest))  # stagger the groups
            began = self.platform.monotonic()
            steps = self.executor.apply_steps(
                flashblock, committed=committed, decoded=decoded, shared_result=shared_result
            )
            result = await run_in_slices(steps, low_priority=committed)
            took = self.platform.monotonic() - began
            if result.status in ("VALID", "DUPLICATE"):
                self._callbacks.on_applied(flashblock, committed)
        self._metrics.validation_results.labels(result.status).inc()
        self._callbacks.on_validated(result, took)
        if result.status == "VALID":
            self._metrics.apply_seconds.observe(took)
            if result.error:
                self._on_bad_shared_result(flashblock.number, result.error)
        elif result.status == "UNKNOWN_PARENT" and flashblock.base is not None:
            self._request_block(flashblock.base.parent_hash)
        return result, took

    async def _decode_flashblock(
        self, flashblock: Flashblock, shared_result: ExecutionResult
    ) -> tuple[Transaction, ...]:
        raws = flashblock.diff.transactions
        if known := self.executor.executed_prefix(flashblock.payload_id, flashblock.index, raws):
            return known + await self.decode(raws[len(known) :])
        return await self.decode(raws, shared_result)

    async def execute_candidate(self, payload_id: bytes, index: int, raws: Sequence[bytes]) -> None:
        """Execute the transactions that the builder has chosen so far for the next flashblock. Errors are ignored."""
        async with self.apply_lock:
            known = self.executor.executed_prefix(payload_id, index, raws)
            if known is not None:
                with suppress(InvalidTransaction):
                    transactions = known + await self.decode(raws[len(known) :])
                    await run_in_slices(self.executor.candidate_steps(payload_id, index, transactions))

    def _on_bad_shared_result(self, number: int, error: str) -> None:
        self.log.warning("shared execution result failed verification", error=error, number=number)

    def _is_duplicate(self, flashblock: Flashblock) -> bool:
        """Return whether this exact flashblock was already applied."""
        followed = self.executor.followed_block(flashblock.payload_id)
        if followed is None or flashblock.index > followed.last_index:
            return False
        return followed.flashblock(flashblock.index) == flashblock

    def open_blocks(self) -> list[FollowedBlock]:
        """Return the followed blocks above the head, newest last, except those that a rewind or reorg discarded."""
        return self._open_blocks.all()

    # Sealed blocks

    async def import_block(self, block: Block) -> ImportResult:
        """Import a complete block, yielding to the event loop every few milliseconds.

        Raises:
            StoreError: If the block cannot be persisted. Nothing has changed.
        """
        if block.hash not in self.chain:
            await self.restore_state(block.header.parent_hash)
        known = self._known_status(block)
        if known is not None:
            return known
        async with self._import_lock:  # a retry of a slow import waits here for the first attempt's result
            return self._known_status(block) or await self._import(block)

    def _known_status(self, block: Block) -> ImportResult | None:
        """Return the block's import result if it is known without executing the block, else None."""
        known = self.chain.known_status(block.header)
        here = known is not None and known.status != "SYNCING"
        return known if here or self.executor.header_and_state(block.header.parent_hash) is None else None

    async def _import(self, block: Block) -> ImportResult:
        began = time.perf_counter()
        try:
            if self.executor.insert_into_chain(block.header.hash):  # fully followed: nothing has to be decoded
                result = ImportResult("VALID", block.header.hash)
            else:
                decoded = self.executor.decoded_prefix(block)
                decoded += await self.decode(block.transactions[len(decoded) :])
                result = await run_in_slices(self.executor.import_block_steps(block, decoded))
        except InvalidTransaction as error:
            return self.chain.reject(block.header, str(error))
        except StoreError as error:
            self.on_store_error(error)
            raise
        self._store.on_block_stored()
        if result.status == "VALID":
            self._metrics.import_seconds.observe(time.perf_counter() - began)
        elif result.status == "INVALID":
            self.bad_blocks.append(ChainBlock(block.header, decoded, (), None))
            self.log.warning(
                "invalid block",
                number=block.header.number,
                block_hash=block.hash,
                error=result.error,
                traceparent=CALLER.get().traceparent,
            )
        return result

    def set_head(self, head: bytes, safe: bytes, finalized: bytes) -> HeadChange:
        """Move the head and update the pool, the executor and the callbacks. Raises UnknownBlock or StoreError."""
        try:
            self.executor.insert_into_chain(head)
            change = self.chain.set_head(head, safe, finalized)
        except StoreError as error:
            self.on_store_error(error)
            raise
        self._on_head_change(change)
        return change

    def is_sequencing(self) -> bool:
        """Return whether op-node has asked this client to build the head or its child."""
        return self.building_number is not None and self.building_number >= self.chain.head.number

    async def run_in_chain_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work` now: this chain is changed on the event loop."""
        return work()

    async def jump_to(self, pivot: Header, install: Callable[[], HeadChange]) -> None:
        """Run `install`, which makes a downloaded block the head, once no block is being executed."""
        async with self.apply_lock, self._import_lock, self._store.restore_lock:
            self._on_head_change(install())

    def _on_head_change(self, change: HeadChange) -> None:
        if change.added or change.removed:
            self._open_blocks.on_head_change(change)
            now = self.platform.schedule_time()
            joined = {tx_hash for block in change.added for tx_hash in block.transaction_hashes()}
            relevant_blocks = change.added if len(self.pool) else ()  # a follower's pool is usually empty
            signed = [tx for block in relevant_blocks for tx in block.transactions if tx.is_signed]
            senders = {tx.sender for tx in signed} | {each for tx in signed for each in authorities_of(tx)}
            self.pool.set_head(self._pool_head(), now, senders)
            for block in () if self.is_dev_chain else reversed(change.removed):
                self.pool.reinject([tx for tx in block.transactions if tx.hash not in joined], now)
            self.on_pool_head()
            self.bundles.on_new_head(self.chain.head.number, joined)
            self.executor.prune_below(self.chain.head.number)
            if change.removed:
                self.log.warning("reorganised", removed=len(change.removed), number=self.chain.head.number)
            self.build_trace.on_transactions_included(*joined)
            self._callbacks.on_head_changed(change)

    # What the pool validates against

    def _pool_head(self) -> PoolHead:
        head = self.chain.head
        assert head.state is not None, "the head always has its state"
        return PoolHead.from_header(self.spec, head.header, self._with_fork_cache(head.state))

    def _pending_transactions(self) -> Iterator[Transaction]:
        return (tx for block in self._open_blocks.pending() for tx in block.transactions())

    def _pending_state(self) -> WorldState | None:
        """Return the state after the flashblocks on top of the head, or None."""
        blocks = self._open_blocks.pending()
        return self._with_fork_cache(blocks[-1].header_and_state()[1]) if blocks else None

    def _with_fork_cache(self, state: WorldState) -> WorldState:
        return state if self.prefetcher is None else state.with_fork_source(self.prefetcher.cache)

    # The store

    @property
    def store_error(self) -> str | None:
        """Why the client cannot store blocks, or None if it can."""
        return self._store.error

    def on_store_error(self, error: StoreError) -> None:
        """Report the client as unhealthy until a block has been stored again."""
        self._store.on_error(error)

    async def restore_state(self, block_hash: bytes) -> None:
        """Rebuild a block's state if it left memory, so that a reorg or a rewind can build on the block."""
        await self._store.restore_state(block_hash)

    async def maintain(self) -> None:
        """Begin checkpoints and fsync the log, until cancelled. Raises StoreCorrupt if the store needs repair."""
        while True:
            self._store.begin_checkpoint()
            self._cross_checker.step()
            await self._store.sync()
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)


def _recover_senders_steps(transactions: Sequence[Transaction]) -> Steps[None]:
    for tx in transactions:
        recover_sender(tx)
        yield None
