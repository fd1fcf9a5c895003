"""The admitted transactions that no flashblock includes yet, and which of them are executable.

Only the executable ones are the backlog. Nonces and fee caps show most of the others. A builder does not say why else
it leaves a transaction out: the sender may have lost its funds, or a throttle may exclude its size. So a transaction
also stops counting once the builder has passed it over.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, takewhile
from typing import NamedTuple

import msgspec

from flashblocks.admission.transaction_index import TransactionIndex
from flashblocks.execution.primitives.transaction import Transaction

NO_TIP = -1
"""The tip of a transaction that no builder can take now. It outbids nothing."""


class Size(NamedTuple):
    """What a transaction needs of a flashblock."""

    gas: int
    data_bytes: int

    def is_between(self, low: Size, high: Size) -> bool:
        """Return whether the gas or the data exceeds that of `low`, but not that of `high`."""
        return low.gas < self.gas <= high.gas or low.data_bytes < self.data_bytes <= high.data_bytes

    def union(self, other: Size) -> Size:
        """Return the smallest size in which both fit."""
        return Size(max(self.gas, other.gas), max(self.data_bytes, other.data_bytes))


class Candidate(msgspec.Struct, frozen=True):
    """What admission needs to know of a decoded transaction. Fees are in wei per gas."""

    hash: bytes
    sender: bytes
    nonce: int
    tip_cap: int
    fee_cap: int
    size: Size
    client: str = ""  # the IP address from which it came

    @classmethod
    def of(cls, tx: Transaction, client: str = "") -> Candidate:
        """Describe a transaction."""
        fees = tx.max_priority_fee_per_gas, tx.max_fee_per_gas
        return cls(tx.hash, tx.sender, tx.nonce, *fees, Size(tx.gas_limit, len(tx.data)), client)


@dataclass(slots=True, eq=False)
class Entry:
    """One nonce of one sender."""

    sender: bytes
    nonce: int
    candidate: Candidate  # a replacement takes over the entry
    since: float  # its arrival, or when it last became executable
    is_next: bool  # whether the sender's earlier nonces are used, or wait at another ingress
    is_passed_over: bool = False
    tip: int = NO_TIP  # effective
    rank: int = NO_TIP  # the lowest tip of it and its sender's earlier ones, which a builder must take first


class Backlog(TransactionIndex[Entry]):
    """The waiting transactions. The executable ones are those whose rank is not NO_TIP."""

    def __init__(self) -> None:
        super().__init__()
        self.blocked_senders: dict[bytes, None] = {}
        """The senders with a transaction that has seemed unable to run, oldest first. The caller may remove any."""
        self._base_fee = 0
        self._executable = OrderedDict[Entry, None]()  # oldest first
        self.ranks: list[int] = []  # of the executable ones, ascending

    def is_executable(self, sender: bytes, nonce: int) -> bool:
        """Return whether an executable transaction has this sender and nonce."""
        return self.get_by_nonce(sender, nonce) in self._executable

    def count_above(self, rank: int) -> int:
        """Return the number of executable transactions with a higher rank."""
        return len(self.ranks) - bisect_right(self.ranks, rank)

    def count_ahead(self, rank: int) -> int:
        """Return the number of executable transactions that would go before a new one with this rank."""
        return self.count_above(rank - 1)

    def longest_wait_s(self, now: float, *, rank_above: int = NO_TIP, since_min: float = -math.inf) -> float:
        """Return the longest wait of the executable transactions, or of those with a higher rank or a later start."""
        entries = (each for each in self._executable if each.rank > rank_above and each.since >= since_min)
        return next((now - each.since for each in entries), 0.0)

    def tip_of(self, candidate: Candidate) -> int:
        """Return the effective tip at the current base fee, or NO_TIP."""
        return max(min(candidate.tip_cap, candidate.fee_cap - self._base_fee), NO_TIP)

    def rank(self, candidate: Candidate, *, is_next: bool) -> int:
        """Return the rank that a transaction would have."""
        return self._rank(candidate.sender, candidate.nonce, self.tip_of(candidate), is_next=is_next)

    def set_base_fee(self, now: float, base_fee: int) -> bool:
        """Rank the transactions by their effective tips at this base fee, and return whether it is new."""
        if base_fee == self._base_fee:
            return False
        highest = max(base_fee, self._base_fee)
        self._base_fee = base_fee
        for entry in self:
            if entry.candidate.fee_cap - entry.candidate.tip_cap < highest:
                self._update(now, entry)
        return True

    def add(self, now: float, candidate: Candidate, *, is_next: bool) -> None:
        """Add a transaction, in place of one with its nonce. `is_next` says whether the earlier nonces are used."""
        if (entry := self.get_by_nonce(candidate.sender, candidate.nonce)) is None:
            entry = Entry(candidate.sender, candidate.nonce, candidate, now, is_next)
        else:
            self._unindex(entry.sender, entry.nonce)
        self._index(candidate.hash, entry.sender, entry.nonce, entry)
        entry.candidate = candidate
        entry.is_next |= is_next
        entry.is_passed_over = False
        self._update(now, entry)
        if entry.rank == NO_TIP:
            self.blocked_senders[entry.sender] = None

    def remove(self, now: float, tx_hash: bytes) -> None:
        """Remove a transaction that was rejected or dropped, if it is present."""
        if (entry := self._by_hash.get(tx_hash)) is not None:
            self._delete(entry)
            if (following := self.get_by_nonce(entry.sender, entry.nonce + 1)) is not None:
                self._update(now, following)

    def complete(self, now: float, nonces: Iterable[tuple[bytes, int]]) -> list[Entry]:
        """Remove and return the entries of these senders and nonces, which a block has used."""
        completed = []
        next_nonces = {}
        for sender, nonce in nonces:
            next_nonces[sender] = nonce + 1
            if (entry := self.get_by_nonce(sender, nonce)) is not None:
                self._delete(entry)
                completed.append(entry)
        for sender, nonce in next_nonces.items():
            self._mark_as_next(now, sender, nonce)
        return completed

    def close_gaps(self, now: float, sender: bytes, first_gap: int) -> None:
        """Record that a block or a pool has each of the sender's nonces below `first_gap`."""
        nonces = self.nonces(sender)
        for nonce in nonces:
            if nonce <= first_gap and nonce - 1 not in nonces:
                self._mark_as_next(now, sender, nonce)

    def exclude_passed_over(self, now: float, included: Sequence[Entry], largest: Size) -> None:
        """Stop counting the transactions that a flashblock with `included` has passed over.

        The builder has passed one over if it has included a newer one, and one that should have come later. Smaller
        ones also fill the rest of a flashblock, so they prove nothing while transactions as large as it are included.
        `largest` is the size of those. Gas and data are separate limits, so either may be why it did not fit.
        """
        newest = max(entry.since for entry in included)
        advanced = {entry.sender for entry in included}
        older = takewhile(lambda each: each.since < newest, self._executable)
        suspects = [entry for entry in older if entry.is_next and entry.sender not in advanced]
        if not suspects:
            return
        ordered = sorted(included, key=_builder_order)
        orders = list(map(_builder_order, ordered))
        largest_from = list(accumulate((entry.candidate.size for entry in reversed(ordered)), Size.union))[::-1]
        for entry in suspects:
            later = bisect_right(orders, _builder_order(entry))
            if later < len(orders) and not entry.candidate.size.is_between(largest_from[later], largest):
                entry.is_passed_over = True
                self._update(now, entry)

    def _mark_as_next(self, now: float, sender: bytes, nonce: int) -> None:
        if (entry := self.get_by_nonce(sender, nonce)) is not None:
            entry.is_next = True
            self._update(now, entry)

    def _rank(self, sender: bytes, nonce: int, tip: int, *, is_next: bool) -> int:
        if is_next:
            return tip
        earlier = self.get_by_nonce(sender, nonce - 1)
        return NO_TIP if earlier is None else min(tip, earlier.rank)

    def _update(self, now: float, first: Entry) -> None:
        """Rank an entry again, and its sender's later ones as far as that changes them."""
        first.tip = self.tip_of(first.candidate)
        entry: Entry | None = first
        while entry is not None:
            tip = NO_TIP if entry.is_passed_over else entry.tip
            rank = self._rank(entry.sender, entry.nonce, tip, is_next=entry.is_next)
            if rank == entry.rank:
                return
            if entry.rank == NO_TIP:
                entry.since = now
                self._executable[entry] = None
            self._uncount(entry)
            entry.rank = rank
            if rank == NO_TIP:
                del self._executable[entry]
                self.blocked_senders[entry.sender] = None
            else:
                insort(self.ranks, rank)
            entry = self.get_by_nonce(entry.sender, entry.nonce + 1)

    def _uncount(self, entry: Entry) -> None:
        if entry.rank != NO_TIP:
            del self.ranks[bisect_left(self.ranks, entry.rank)]

    def _delete(self, entry: Entry) -> None:
        self._executable.pop(entry, None)
        self._uncount(entry)
        self._unindex(entry.sender, entry.nonce)
        if entry.sender not in self._by_sender:
            self.blocked_senders.pop(entry.sender, None)


def _builder_order(entry: Entry) -> tuple[int, float]:
    return -entry.tip, entry.since
