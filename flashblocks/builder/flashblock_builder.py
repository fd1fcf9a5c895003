"""Build one flashblock: the forced transactions at index 0, the best pool and bundle transactions afterwards.

A build works on a copy of the block as last published. Only published flashblocks become part of the block, so an
abandoned build has no effect.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

import msgspec

from flashblocks.builder.best_transactions import MergedBestTransactions, RankedQueue, RankedTransaction
from flashblocks.builder.budget import FLASHBLOCK_BYTES_MAX, BlockUsage, FlashblockBudget
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.crash_guard import CrashGuard
from flashblocks.builder.pacing import FILL_S_MIN, SLICE_S
from flashblocks.builder.packing import Executed, TransactionPacker, Unexecutable
from flashblocks.builder.prefetch import NullPrefetcher, Prefetcher
from flashblocks.execution.block.claimed_results import build_flashblock
from flashblocks.execution.block.open_block import BlockCheckpoint, BuiltBlock, OpenBlock
from flashblocks.execution.errors import InvalidAttributes, InvalidTransaction, OutOfTime, StateNotFetched
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.primitives.receipt import Receipt
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.sizes import ENTRY_CONTENT_BYTES_MAX

# Upper bounds on encoded sizes in a flashblock: a receipt without logs, a log without topics and data, a topic.
RECEIPT_BYTES = 64
LOG_BYTES = 32
TOPIC_BYTES = 34
BALANCE_BYTES = 57  # with its address
ACCOUNT_GAS_MIN = 2_400  # to write an account, which must first be accessed (EIP-2930)
TRIAL_PAYLOAD_ID = bytes(8)
REIMPORT_BYTES_MAX = 32 * 1024
"""A flashblock that has imported this much fork state leaves further imports to the next one."""


@dataclass(frozen=True, slots=True)
class BuiltFlashblock:
    """An assembled flashblock. ``working`` is the open block positioned after it, to be copied for the next one."""

    flashblock: Flashblock
    assembled: BuiltBlock
    working: OpenBlock
    transactions: tuple[Transaction, ...]
    counts: Counter[str] = field(default_factory=Counter)


class ExecutionStats(msgspec.Struct, frozen=True):
    """Statistics of one transaction execution: gas used, whether it reverted, duration and encoded size."""

    gas_used: int
    reverted: bool
    took_s: float
    size_bytes: int


class OpenBlockExecutor:
    """The packer's `TransactionExecutor` on an open block.

    Aborts a transaction that is still running at ``deadline_s`` and has had `FILL_S_MIN` of CPU time. One that merely
    started late or waited for a CPU would otherwise be taken for long-running.
    """

    def __init__(
        self,
        block: OpenBlock,
        clock: Callable[[], float],
        cpu_time: Callable[[], float],
        prefetcher: Prefetcher,
        guard: CrashGuard,
    ) -> None:
        self.block = block
        self._guard = guard
        self._prefetcher = prefetcher
        self.deadline_s: float | None = None
        self.leading_bytes = 0  # of the flashblock's transactions that are not from a pool, with their receipts
        self.timed_out: list[Transaction] = []  # aborted at the deadline
        self.missing_state: list[Transaction] = []  # touched fork state that is not imported yet
        self.stats: list[ExecutionStats] = []
        self._clock = clock
        self._cpu_time = cpu_time
        self._marks: list[BlockCheckpoint] = []  # a checkpoint before each included transaction

    def execute(self, ranked: RankedTransaction) -> Executed | Unexecutable:
        """Append the transaction, or leave the block unchanged and return the reason."""
        transaction = ranked.transaction
        if self._prefetcher.is_prefetching(transaction.hash):
            return Unexecutable("the transaction's fork state is still being fetched")
        record = self._guard.records.get(transaction.hash)
        if record is not None and record.drop_reason:
            return Unexecutable(record.drop_reason, permanent=True)
        if transaction.hash in self._guard.postponed:
            return Unexecutable("the transaction crashed another client, which tries it again")
        mark = self.block.checkpoint()
        append = self._append if record is None else self._append_suspect
        try:
            outcome = self._guard.run_marked((transaction,), partial(append, ranked))
        except BaseException:
            self.block.rollback(mark)  # a fallback EL survives the exception, and continues with this block
            raise
        if isinstance(outcome, Executed):
            self._marks.append(mark)
        if record is not None and transaction not in self.timed_out:
            self._guard.on_completed(record)
        return outcome

    def _append_suspect(self, ranked: RankedTransaction) -> Executed | Unexecutable:
        """Append the transaction, then assemble and encode it on trial, so that a crash in those steps is its own."""
        outcome = self._append(ranked)
        if isinstance(outcome, Executed):
            encode_body(_assemble(self.block, TRIAL_PAYLOAD_ID, 1, self.block.transaction_count - 1, ()).flashblock)
        return outcome

    def _append(self, ranked: RankedTransaction) -> Executed | Unexecutable:
        transaction = ranked.transaction
        began_s = self._clock()
        overrun_s = None
        if self.deadline_s is not None:
            overrun_s = partial(_overrun_s, self._clock, self.deadline_s, self._cpu_time, self._cpu_time())
        try:
            receipt = self.block.append(transaction, deadline=None if overrun_s is None else 0.0, clock=overrun_s)
        except OutOfTime as error:
            self.timed_out.append(transaction)
            return Unexecutable(str(error))
        except StateNotFetched as error:
            self.missing_state.append(transaction)
            return Unexecutable(str(error))
        except InvalidTransaction as error:
            return Unexecutable(str(error), stale=transaction.nonce < self.block.state.get_nonce(transaction.sender))
        self._prefetcher.on_executed(transaction)
        reverted = receipt.status == 0
        self.stats.append(ExecutionStats(receipt.gas_used, reverted, self._clock() - began_s, ranked.size_bytes))
        size_bytes = ranked.size_bytes + size_of_receipt(receipt)
        return Executed(receipt.gas_used, reverted, size_bytes, self._shared_bytes(size_bytes))

    def _shared_bytes(self, size_bytes: int) -> int:
        """Return `Executed.shared_bytes`. Counting the accounts is slow, so that is done only near the limit."""
        shared_bytes = self.leading_bytes + BALANCE_BYTES * (self.block.gas_used // ACCOUNT_GAS_MIN)
        if shared_bytes + FLASHBLOCK_BYTES_MAX + size_bytes <= ENTRY_CONTENT_BYTES_MAX:
            return shared_bytes
        return self.leading_bytes + BALANCE_BYTES * len(self.block.state.touched_addresses())

    def undo(self) -> None:
        """Roll back the last executed transaction."""
        self.block.rollback(self._marks.pop())

    def rollback_to(self, count: int) -> None:
        """Roll back all but the first ``count`` transactions of this flashblock."""
        self.block.rollback(self._marks[count])
        del self._marks[count:]


def build_base_flashblock(block: OpenBlock, payload_id: bytes, forced: tuple[bytes, ...]) -> BuiltFlashblock:
    """Build index 0, which contains only the attributes' forced transactions. Raises InvalidAttributes."""
    return _assemble(block, payload_id, 0, 0, execute_forced(block, forced))


def execute_forced(block: OpenBlock, forced: tuple[bytes, ...]) -> tuple[Transaction, ...]:
    """Execute the attributes' forced transactions at the start of the block. Raises InvalidAttributes."""
    transactions = []
    for position, raw in enumerate(forced):
        try:
            transaction = decode_transaction(raw)
            block.append(transaction)
        except InvalidTransaction as error:
            raise InvalidAttributes(f"forced transaction {position}: {error}") from error
        transactions.append(transaction)
    return tuple(transactions)


class FlashblockBuilder:
    """Builds one flashblock incrementally between two triggers. The last assembled version is the candidate.

    The flashblock is index 1 or later, or the only one of a single-flashblock block. In that case it also contains
    ``forced``, the forced transactions already executed in ``block``.

    ``refresh_transactions`` snapshots the pool, ``run`` executes transactions from that snapshot, and ``assemble``
    creates a candidate. ``run`` skips long-running transactions, which need more than a flashblock interval. If the
    flashblock may be late, ``run_long_running`` goes first and runs one of them without a deadline.

    An oversized transaction must come first, which one with a low tip never would on a busy chain. Every second
    flashblock therefore tries those before all others, and neither kind can starve the other.

    Deadlines are times of ``clock``. Without ``cpu_time``, all of its time counts as work.
    """

    def __init__(
        self,
        payload_id: bytes,
        index: int,
        block: OpenBlock,
        pool: TransactionPool,
        bundles: BundlePool,
        budget: FlashblockBudget,
        clock: Callable[[], float],
        prefetcher: Prefetcher | None = None,
        forced: tuple[Transaction, ...] = (),
        guard: CrashGuard | None = None,
        cpu_time: Callable[[], float] | None = None,
    ) -> None:
        prefetcher = prefetcher or NullPrefetcher()
        self.payload_id = payload_id
        self.index = index
        self._block = block
        self._pool = pool
        self._bundles = bundles
        self._first_transaction = block.transaction_count - len(forced)
        self._hashes_before = frozenset([receipt.tx_hash for receipt in block.receipts])
        self._clock = clock
        self._cpu_time = cpu_time or clock
        self._prefetcher = prefetcher
        self._guard = guard or CrashGuard()
        self.executor = OpenBlockExecutor(block, clock, self._cpu_time, prefetcher, self._guard)
        self._leading_transactions = forced  # followed by the fork state deposits
        self._imported_bytes = 0
        oversized = {each for each in pool.oversized_hashes() if each in pool or each in bundles}
        self.packer = TransactionPacker(
            index, budget, self._block_usage(), RankedQueue(()), self.executor, pool.is_long_running, oversized
        )
        self._tries_oversized = False  # whether `packer.best` has only the oversized transactions
        for transaction, receipt in zip(forced, block.receipts[self._first_transaction :], strict=True):
            self.executor.leading_bytes += len(transaction.raw) + size_of_receipt(receipt)
        self._import_fork_state()
        self._assembled_count = 0
        self._extends_candidate = False
        self._order_pinned = False  # after a long-running transaction, higher tips no longer reorder assembled ones
        self._dropped_reported = self._timed_out_reported = 0  # entries already reported to the pool

    @property
    def has_unassembled_changes(self) -> bool:
        """Whether there is no candidate yet, or the block has changed since it was assembled."""
        return not self._extends_candidate or len(self.packer.included) != self._assembled_count

    @property
    def transactions(self) -> tuple[Transaction, ...]:
        """The flashblock's transactions so far."""
        return (*self._leading_transactions, *(ranked.transaction for ranked in self.packer.included))

    def refresh_transactions(self) -> None:
        """Take a new snapshot of the pool and the bundles for ``run``.

        If a new transaction pays more than some included ones, those are rolled back and re-executed in tip order.
        So are those after a transaction that was replaced or dropped.
        """
        packer = self.packer
        may_import = not self._order_pinned and self._imported_bytes < REIMPORT_BYTES_MAX
        if may_import and self._prefetcher.has_fetched_state():
            # Import at once: a slot that depends on this block's hash or randomness is of no use in the next block.
            packer.rollback_to(0)
            self._import_fork_state()
            self._extends_candidate = False
        self._rollback_to(self._first_withdrawn())
        if packer.included and not packer.is_oversized:
            insert_at = self._first_outbid()
            if self._order_pinned:
                insert_at = max(insert_at, self._assembled_count, 1)  # avoid re-executing the long-running transaction
            self._rollback_to(insert_at)
        is_their_turn = (self._block.number + self.index) % 2 == 0
        self._tries_oversized = is_their_turn and bool(packer.oversized) and not packer.included
        if self._tries_oversized:
            packer.best = RankedQueue(each for each in self._next_of_each_sender() if each.hash in packer.oversized)
        else:
            packer.best = self._best_transactions()

    def next_long_running(self) -> RankedTransaction | None:
        """Return the best long-running transaction that should run now.

        Returns None if there is none, if the flashblock already has transactions, or if all of them are backing off.
        """
        pool = self._pool
        bundles = self._bundles
        if self.packer.included or not any(each in pool or each in bundles for each in pool.long_running_hashes()):
            return None
        for ranked in self._next_of_each_sender():
            is_new = ranked.hash not in self.packer.considered
            if is_new and pool.is_long_running(ranked.hash) and pool.may_start_long_run(ranked.hash):
                pool.record_long_run(ranked.hash)
                return ranked
        return None

    def run_long_running(self, ranked: RankedTransaction) -> None:
        """Execute a long-running transaction first, without a deadline, and pin it so that it is not re-executed.

        Call this in a thread, while nothing else uses this object. Afterwards call ``report_to_pool``.
        """
        self.executor.deadline_s = None
        self.packer.best = RankedQueue((ranked,))
        self.packer.run(lambda: False, allow_long_running=True)
        self._order_pinned = bool(self.packer.included)

    def run(self, until_s: float, deadline_s: float) -> bool:
        """Append transactions until none is left (return True) or time is up (return False).

        Transactions that turn out never to be includable are dropped from the pool, so that they cost no later
        flashblock any time.

        Args:
            until_s: No transaction is started after this time.
            deadline_s: A transaction still running at this time is rolled back, once it has had its CPU time.
        """
        self.executor.deadline_s = deadline_s
        stop_s = min(until_s, deadline_s)
        exhausted = self.packer.run(lambda: self._clock() >= stop_s)
        if exhausted and self._tries_oversized:
            self._tries_oversized = False
            self.packer.best = self._best_transactions()
            return self.run(until_s, deadline_s)
        self.report_to_pool()
        return exhausted

    def fill_for(self, seconds: float, grace_s: float = 0.0) -> Iterator[None]:
        """Like ``run`` for ``seconds``, but for at least `FILL_S_MIN` of CPU time. Yields between slices.

        A transaction that started in time may run for ``grace_s`` longer.
        """
        end_s = self._clock() + seconds
        owed_s = FILL_S_MIN
        while (now_s := self._clock()) < (stop_s := max(end_s, now_s + owed_s)):
            began_cpu_s = self._cpu_time()
            if self.run(min(now_s + SLICE_S, stop_s), stop_s + grace_s):
                return
            owed_s -= self._cpu_time() - began_cpu_s
            yield

    def report_to_pool(self) -> None:
        """Report timed-out, oversized and dropped transactions to the pools, and missing state to the prefetcher."""
        self._pool.record_oversized(self.packer.oversized)
        for transaction in self.executor.timed_out[self._timed_out_reported :]:
            self._pool.record_overrun(transaction)
        self._timed_out_reported = len(self.executor.timed_out)
        for transaction in self.executor.missing_state:
            self._prefetcher.prefetch(transaction, self._block)
        self.executor.missing_state.clear()
        dropped = self.packer.dropped
        for ranked, reason in dropped[self._dropped_reported :]:
            self._bundles.drop(ranked.hash)
            if not ranked.revert_protected:
                self._pool.drop_permanently(ranked.hash, reason)
        self._dropped_reported = len(dropped)

    def assemble(self) -> BuiltFlashblock:
        """Assemble the current transactions, even if there are none, as the new candidate."""
        packer = self.packer
        transactions = self.transactions
        counts = Counter(packer.counts)
        try:
            candidate = self.run_marked(
                partial(
                    _assemble, self._block, self.payload_id, self.index, self._first_transaction, transactions, counts
                )
            )
        except BaseException:
            packer.rollback_to(0)  # a fallback EL survives the exception, and continues with this block
            raise
        self._assembled_count = len(packer.included)
        self._extends_candidate = True
        return candidate

    def run_marked[T](self, work: Callable[[], T]) -> T:
        """Return ``work()``, and attribute a crash meanwhile to the transactions from the pools included so far."""
        return self._guard.run_marked([ranked.transaction for ranked in self.packer.included], work)

    def _import_fork_state(self) -> None:
        """Append the deposits that import fetched fork state. The packer must not have included anything."""
        if not self._block.state.base.is_forked:
            return  # and save updating the state trie
        packer = self.packer
        for raw in self._prefetcher.state_deposits(self._block.state.world_state()):
            transaction = decode_transaction(raw)
            self.executor.leading_bytes += len(raw) + size_of_receipt(self._block.append(transaction))
            self._leading_transactions += (transaction,)
            self._imported_bytes += len(raw)
            packer.budget = packer.budget.minus_bytes(len(raw))
            packer.usage = self._block_usage()

    def _block_usage(self) -> BlockUsage:
        block = self._block
        return BlockUsage(block.gas_used, block.da_size, sum(len(raw) for raw in block.transactions))

    def _best_transactions(self) -> MergedBestTransactions:
        block = self._block
        bundled = self._bundles.eligible(block.number, block.timestamp, block.base_fee)
        nonce_of = partial(_nonce_of, block, self._pool)  # a bound method would keep the block in a reference cycle
        waiting = [ranked for ranked in bundled if ranked.nonce >= nonce_of(ranked.sender)]
        included = self._hashes_before.union([ranked.hash for ranked in self.packer.included])
        best = self._pool.best(block.base_fee, nonce_of, included)
        return MergedBestTransactions(best, RankedQueue(waiting), block.base_fee)

    def _next_of_each_sender(self) -> Iterator[RankedTransaction]:
        best_transactions = self._best_transactions()
        while (ranked := best_transactions.pop_best()) is not None:
            yield ranked
            best_transactions.skip_sender(ranked.sender)

    def _rollback_to(self, count: int) -> None:
        if count < self._assembled_count:
            self._extends_candidate = False
        self.packer.rollback_to(count)

    def _first_withdrawn(self) -> int:
        """Return the position of the first transaction that was replaced or that the operator dropped, or the end."""
        pool = self._pool
        for position, each in enumerate(self.packer.included):
            if each.hash in pool.operator_dropped or (
                pool.is_replaced(each.transaction) and each.hash not in self._bundles
            ):
                return position
        return len(self.packer.included)

    def _first_outbid(self) -> int:
        """Return the position of the first transaction that a new one should precede, or the end.

        A new transaction precedes those that pay less, but follows its sender's.
        """
        included = self.packer.included
        tip_min = min([each.tip for each in included])
        last_positions = {each.sender: position for position, each in enumerate(included)}
        new_tips: dict[int, int] = {}  # the best new tip, by the first position that it may take
        best_transactions = self._best_transactions()
        while 0 not in new_tips and (new := best_transactions.pop_best()) is not None and new.tip > tip_min:
            if new.hash not in self.packer.considered:
                new_tips.setdefault(last_positions.get(new.sender, -1) + 1, new.tip)
            best_transactions.skip_sender(new.sender)
        tip = 0
        for position, each in enumerate(included if new_tips else ()):
            tip = max(tip, new_tips.get(position, 0))
            if each.tip < tip:
                return position
        return len(included)


def size_of_receipt(receipt: Receipt) -> int:
    """Return an upper bound on the bytes that a receipt adds to a flashblock."""
    logs = sum(LOG_BYTES + TOPIC_BYTES * len(log.topics) + len(log.data) for log in receipt.logs)
    return RECEIPT_BYTES + logs


def _assemble(
    block: OpenBlock,
    payload_id: bytes,
    index: int,
    first: int,
    transactions: tuple[Transaction, ...],
    counts: Counter[str] | None = None,
) -> BuiltFlashblock:
    assembled = block.assemble()
    flashblock = build_flashblock(payload_id, index, assembled, block.new_account_balances(), first)
    return BuiltFlashblock(flashblock, assembled, block, transactions, counts or Counter())


def _overrun_s(
    clock: Callable[[], float], deadline_s: float, cpu_time: Callable[[], float], began_cpu_s: float
) -> float:
    """Return by how much work has exceeded both its deadline and its minimum of CPU time; negative until it has."""
    return min(clock() - deadline_s, cpu_time() - began_cpu_s - FILL_S_MIN)


def _nonce_of(block: OpenBlock, pool: TransactionPool, sender: bytes) -> int:
    try:
        return block.state.get_nonce(sender)
    except StateNotFetched:  # the sender is not imported yet, so use its nonce from the fork cache
        return pool.head.state.nonce(sender)
