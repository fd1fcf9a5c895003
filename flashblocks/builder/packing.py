"""Pack transactions into a flashblock: highest tip first, each sender's nonces in order, within the budget.

Every flashblock starts a new iteration over the pool. A transaction that does not fit is skipped with its sender's
later nonces for this iteration only. The next flashblock has a larger budget and considers it again.

A transaction that is larger with its receipt than a flashblock's budget is *oversized*. It is included only as the
first of a flashblock, which then takes no other. It is dropped if even that flashblock could not be committed.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from flashblocks.builder.best_transactions import BestTransactions, RankedTransaction
from flashblocks.builder.budget import BlockUsage, ExceededLimit, FlashblockBudget
from flashblocks.wire.sizes import ENTRY_CONTENT_BYTES_MAX


class Executed(msgspec.Struct, frozen=True):
    """A transaction was executed and appended: its gas used, whether it reverted, and its size in the flashblock."""

    gas_used: int
    reverted: bool
    size_bytes: int  # including its receipt
    shared_bytes: int = 0  # an upper bound on the flashblock's balances, and its transactions that are not from a pool


class Unexecutable(msgspec.Struct, frozen=True):
    """A transaction cannot run on this state and had no effect.

    ``stale`` means that its nonce is already used, and ``permanent`` that it must be dropped.
    """

    reason: str
    stale: bool = False
    permanent: bool = False


class TransactionExecutor(Protocol):
    """The open block that the packer appends transactions to."""

    def execute(self, ranked: RankedTransaction) -> Executed | Unexecutable:
        """Append the transaction, or leave the block unchanged and return the reason."""

    def undo(self) -> None:
        """Roll back the last executed transaction."""

    def rollback_to(self, count: int) -> None:
        """Roll back all but the first ``count`` included transactions."""


@dataclass(slots=True)
class TransactionPacker:
    """Fills one flashblock. ``run`` may be called repeatedly, so that the I/O layer can interleave other work."""

    index: int
    budget: FlashblockBudget
    usage: BlockUsage
    best: BestTransactions
    executor: TransactionExecutor
    is_long_running: Callable[[bytes], bool] = lambda tx_hash: False  # known to need more than a flashblock interval
    oversized: set[bytes] = field(default_factory=set)  # known to need a flashblock to themselves; the packer adds more
    included: list[RankedTransaction] = field(default_factory=list)
    dropped: list[tuple[RankedTransaction, str]] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    considered: set[bytes] = field(default_factory=set)
    _usages: list[BlockUsage] = field(default_factory=list)  # usage before each included transaction
    _fees: list[int] = field(default_factory=list)  # priority fee of each included transaction
    _sizes: list[int] = field(default_factory=list)  # flashblock size in bytes after each included transaction
    _rolled_back: set[bytes] = field(default_factory=set)  # executed and undone; not retried in this flashblock
    _is_out_of_time: bool = False

    def rollback_to(self, count: int) -> None:
        """Roll back all but the first ``count`` included transactions. The caller must then replace ``best``."""
        if count < len(self.included):
            self.executor.rollback_to(count)
            self.usage = self._usages[count]
            del self.included[count:], self._usages[count:], self._fees[count:], self._sizes[count:]

    @property
    def fees(self) -> int:
        """The priority fees of the included transactions, in wei."""
        return sum(self._fees)

    @property
    def size_bytes(self) -> int:
        """The encoded size of the included transactions and their receipts."""
        return self._sizes[-1] if self._sizes else 0

    @property
    def is_oversized(self) -> bool:
        """Whether the flashblock consists of an oversized transaction."""
        return bool(self.included) and not self._fits(0)

    @property
    def is_full(self) -> bool:
        """Whether a transaction was left out for lack of room or time."""
        return self._is_out_of_time or any(self.counts[limit.value] for limit in ExceededLimit)

    def run(self, out_of_time: Callable[[], bool], *, allow_long_running: bool = False) -> bool:
        """Append transactions until none is left (return True) or ``out_of_time()`` is true (return False).

        ``out_of_time`` is checked before each transaction. With ``allow_long_running``, transactions that need more
        than a flashblock interval are executed too.
        """
        self._is_out_of_time = False
        while not out_of_time():
            ranked = self.best.pop_best()
            if ranked is None:
                return True
            self._consider(ranked, allow_long_running)
        self._is_out_of_time = True
        return False

    def _consider(self, ranked: RankedTransaction, allow_long_running: bool) -> None:
        self.counts["payload_num_tx_considered"] += 1
        self.considered.add(ranked.hash)
        if ranked.hash in self._rolled_back or (not allow_long_running and self.is_long_running(ranked.hash)):
            self.best.skip_sender(ranked.sender)
            return
        if ranked.tip < self.budget.limits.tip_wei_min:
            self.best.skip_sender(ranked.sender)
            return
        if ranked.index_max is not None and ranked.index_max < self.index:
            self.best.skip_sender(ranked.sender)
            return
        if ranked.index_min > self.index:
            # The sender's later transactions need this nonce, so execution would reject them one by one.
            self.best.skip_sender(ranked.sender)
            return
        may_overdraw = not self.included and (allow_long_running or self.index > 1)
        exceeded = self.budget.exceeded_limit(
            self.usage, ranked.gas_limit, ranked.da_bytes, ranked.size_bytes, may_overdraw=may_overdraw
        )
        if exceeded is None and self.included and (ranked.hash in self.oversized or not self._fits(ranked.size_bytes)):
            exceeded = ExceededLimit.UNCOMPRESSED
        if exceeded is not None:
            self.counts[exceeded.value] += 1
            self.best.skip_sender(ranked.sender)
            return
        self._execute(ranked)

    def _execute(self, ranked: RankedTransaction) -> None:
        self.counts["payload_num_tx_simulated"] += 1
        outcome = self.executor.execute(ranked)
        if isinstance(outcome, Unexecutable):
            self.counts["payload_num_tx_simulated_fail"] += 1
            if outcome.permanent:
                self.dropped.append((ranked, outcome.reason))
            if not outcome.stale:
                self.best.skip_sender(ranked.sender)
            return
        gas_cap = self.budget.limits.gas_per_transaction
        size_bytes_max = ENTRY_CONTENT_BYTES_MAX - outcome.shared_bytes
        opens_block = self.index <= 1 and not self.included  # later, the balances of other transactions take room
        if outcome.size_bytes > (size_bytes_max if opens_block else ENTRY_CONTENT_BYTES_MAX):
            self._undo_and_drop(ranked, f"its result has {outcome.size_bytes} bytes, limit {max(0, size_bytes_max)}")
        elif self.size_bytes + outcome.size_bytes > size_bytes_max or (
            self.included and not self._fits(outcome.size_bytes)
        ):
            self.counts[ExceededLimit.UNCOMPRESSED.value] += 1
            self._undo(ranked)  # it can fit into a later flashblock
            if outcome.size_bytes > self.budget.limits.flashblock_bytes:
                self.oversized.add(ranked.hash)
        elif gas_cap is not None and outcome.gas_used > gas_cap:
            self._undo_and_drop(ranked, "max gas per transaction exceeded")
        elif outcome.reverted and ranked.revert_protected:
            self.counts["bundles_reverted"] += 1
            self._undo_and_drop(ranked, "bundle reverted")
        else:
            self._include(ranked, outcome)

    def _include(self, ranked: RankedTransaction, outcome: Executed) -> None:
        self.counts["payload_num_tx_simulated_success"] += 1
        self._usages.append(self.usage)
        self._fees.append(ranked.tip * outcome.gas_used)
        self._sizes.append(self.size_bytes + outcome.size_bytes)
        self.usage = self.usage.plus(outcome.gas_used, ranked.da_bytes, ranked.size_bytes)
        self.included.append(ranked)

    def _fits(self, size_bytes: int) -> bool:
        return self.size_bytes + size_bytes <= self.budget.limits.flashblock_bytes

    def _undo_and_drop(self, ranked: RankedTransaction, reason: str) -> None:
        self._undo(ranked)
        self.dropped.append((ranked, reason))

    def _undo(self, ranked: RankedTransaction) -> None:
        self.executor.undo()
        self._rolled_back.add(ranked.hash)
        self.best.skip_sender(ranked.sender)
