"""Filling a flashblock: the best transaction first, each sender's nonces in order, nothing over budget.

Every flashblock starts a fresh iteration over the pool.  A transaction that does not fit now is put aside together
with its sender's later nonces for this iteration only; the next flashblock, with its larger target, considers it again.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from flashblocks.builder.best_transactions import BestTransactions, CandidateTransaction
from flashblocks.builder.budget import BlockUsage, ExceededLimit, FlashblockBudget


class Executed(msgspec.Struct, frozen=True):
    """The transaction ran and is part of the block: its gas used, whether it reverted, its bytes in the flashblock."""

    gas_used: int
    reverted: bool
    size_bytes: int  # with its receipt


class Unexecutable(msgspec.Struct, frozen=True):
    """The transaction is invalid on this state and left no trace; ``stale`` when its nonce is already used."""

    reason: str
    stale: bool = False


class TransactionExecutor(Protocol):
    """The open block the packer appends to."""

    def execute(self, candidate: CandidateTransaction) -> Executed | Unexecutable:
        """Append the transaction, or leave the block as it was and say why not."""

    def undo(self) -> None:
        """Take back the transaction executed last."""

    def rollback_to(self, count: int) -> None:
        """Take back all but the first ``count`` of those that were executed and kept."""


@dataclass(slots=True)
class TransactionPacker:
    """One flashblock being filled; ``run`` may be called repeatedly, so that the shell can do other work in between."""

    index: int
    budget: FlashblockBudget
    usage: BlockUsage
    best: BestTransactions
    executor: TransactionExecutor
    is_long_running: Callable[[bytes], bool] = lambda tx_hash: (
        False
    )  # more than this flashblock has, as far as is known
    included: list[CandidateTransaction] = field(default_factory=list)
    dropped: list[tuple[CandidateTransaction, str]] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    considered: set[bytes] = field(default_factory=set)
    _usages: list[BlockUsage] = field(default_factory=list)  # before each of the included
    _fees: list[int] = field(default_factory=list)  # of each of the included
    _sizes: list[int] = field(default_factory=list)  # of the flashblock in bytes, after each of the included
    _rolled_back: set[bytes] = field(default_factory=set)  # executed to no avail: not once more in this flashblock

    def rollback_to(self, count: int) -> None:
        """Take back all but the first ``count`` included transactions; ``best`` must be offered anew."""
        if count < len(self.included):
            self.executor.rollback_to(count)
            self.usage = self._usages[count]
            del self.included[count:], self._usages[count:], self._fees[count:], self._sizes[count:]

    @property
    def fees(self) -> int:
        """What the included ones pay beyond the base fee, in wei."""
        return sum(self._fees)

    @property
    def size_bytes(self) -> int:
        """The included ones as they are encoded in the flashblock, receipts and all."""
        return self._sizes[-1] if self._sizes else 0

    def run(self, out_of_time: Callable[[], bool], *, allow_long_running: bool = False) -> bool:
        """Append transactions until none is left (True) or ``out_of_time()``, asked before each, says so (False).

        ``patient``: also those that need more time than a flashblock has.
        """
        while not out_of_time():
            candidate = self.best.pop_best()
            if candidate is None:
                return True
            self._consider(candidate, allow_long_running)
        return False

    def _consider(self, candidate: CandidateTransaction, allow_long_running: bool) -> None:
        self.counts["payload_num_tx_considered"] += 1
        self.considered.add(candidate.hash)
        if candidate.hash in self._rolled_back or (not allow_long_running and self.is_long_running(candidate.hash)):
            self.best.skip_sender(candidate.sender)
            return
        if candidate.index_max is not None and candidate.index_max < self.index:
            self.best.skip_sender(candidate.sender)
            return
        if candidate.index_min > self.index:
            # Its descendants need its nonce, so they cannot run either; the execution would refuse them one by one.
            self.best.skip_sender(candidate.sender)
            return
        may_overdraw = not self.included and (allow_long_running or self.index > 1)
        exceeded = self.budget.exceeded_limit(
            self.usage, candidate.gas_limit, candidate.da_bytes, candidate.size_bytes, may_overdraw=may_overdraw
        )
        if exceeded is None and self.included and not self._fits(candidate.size_bytes):
            exceeded = ExceededLimit.UNCOMPRESSED
        if exceeded is not None:
            self.counts[exceeded.value] += 1
            self.best.skip_sender(candidate.sender)
            return
        self._execute(candidate)

    def _execute(self, candidate: CandidateTransaction) -> None:
        self.counts["payload_num_tx_simulated"] += 1
        outcome = self.executor.execute(candidate)
        if isinstance(outcome, Unexecutable):
            self.counts["payload_num_tx_simulated_fail"] += 1
            if not outcome.stale:
                self.best.skip_sender(candidate.sender)
            return
        gas_cap, size_bytes_max = self.budget.limits.gas_per_transaction, self.budget.limits.flashblock_bytes
        if outcome.size_bytes > size_bytes_max:
            self._undo_and_drop(candidate, f"its result has {outcome.size_bytes} bytes, limit {size_bytes_max}")
        elif not self._fits(outcome.size_bytes):
            self.counts[ExceededLimit.UNCOMPRESSED.value] += 1
            self._undo(candidate)  # the next flashblock has room
        elif gas_cap is not None and outcome.gas_used > gas_cap:
            self._undo_and_drop(candidate, "max gas per transaction exceeded")
        elif outcome.reverted and candidate.revert_protected:
            self.counts["bundles_reverted"] += 1
            self._undo_and_drop(candidate, "bundle reverted")
        else:
            self._include(candidate, outcome)

    def _include(self, candidate: CandidateTransaction, outcome: Executed) -> None:
        self.counts["payload_num_tx_simulated_success"] += 1
        self._usages.append(self.usage)
        self._fees.append(candidate.tip * outcome.gas_used)
        self._sizes.append(self.size_bytes + outcome.size_bytes)
        self.usage = self.usage.plus(outcome.gas_used, candidate.da_bytes, candidate.size_bytes)
        self.included.append(candidate)

    def _fits(self, size_bytes: int) -> bool:
        return self.size_bytes + size_bytes <= self.budget.limits.flashblock_bytes

    def _undo_and_drop(self, candidate: CandidateTransaction, reason: str) -> None:
        self._undo(candidate)
        self.dropped.append((candidate, reason))

    def _undo(self, candidate: CandidateTransaction) -> None:
        self.executor.undo()
        self._rolled_back.add(candidate.hash)
        self.best.skip_sender(candidate.sender)
