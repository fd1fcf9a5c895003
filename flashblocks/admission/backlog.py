"""The admitted transactions that no flashblock includes yet, and which of them are executable.

Only the executable ones are the backlog. A builder does not say why it leaves a transaction out: the sender may have
lost its funds, the base fee or the operator's minimum tip may have risen, or a throttle may exclude its size. So a
transaction counts as executable until the builder has passed it over, or until it has waited for `STALLED_S`.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

import msgspec

STALLED_S = 10.0
TRACKED_S_MAX = 60.0  # limits the memory for transactions that are neither included nor reported as dropped
NO_TIP = -1
"""The tip of a transaction that no builder can take now. It outbids nothing."""


class Candidate(msgspec.Struct, frozen=True):
    """What admission needs to know of a decoded transaction."""

    hash: bytes
    sender: bytes
    nonce: int
    tip: int  # effective, in wei per gas; negative if the sender cannot pay it or the base fee
    arrived_at: float
    client: str = ""  # the IP address from which it came


@dataclass(slots=True, eq=False)
class Entry:
    """One nonce of one sender. It has several transactions until a replacement is accepted or rejected."""

    sender: bytes
    nonce: int
    tips: dict[bytes, int]  # by hash
    rank: int  # the result of `Backlog.rank` at its admission
    since: float  # its arrival, or when it became executable

    @property
    def tip(self) -> int:
        """The tip of the transaction that a builder would take."""
        return max(self.tips.values())


class Backlog:
    """The waiting transactions. Its length is the number of executable ones.

    Methods that can end the executability of transactions return those.
    """

    def __init__(self) -> None:
        self._by_hash = OrderedDict[bytes, Entry]()
        self._by_sender: dict[bytes, dict[int, Entry]] = {}
        self._executable = OrderedDict[Entry, None]()  # oldest first

    def __len__(self) -> int:
        return len(self._executable)

    def __contains__(self, tx_hash: bytes) -> bool:
        return tx_hash in self._by_hash

    def of_sender(self, sender: bytes) -> Mapping[int, Entry]:
        """Return a sender's entries by nonce."""
        return self._by_sender.get(sender, {})

    def is_executable(self, sender: bytes, nonce: int) -> bool:
        """Return whether an executable transaction has this sender and nonce."""
        return self.of_sender(sender).get(nonce) in self._executable

    def longest_wait_s(self, now: float) -> float:
        """Return how long the oldest executable transaction has waited."""
        return now - next(iter(self._executable)).since if self._executable else 0.0

    def rank(self, candidate: Candidate) -> int:
        """Return the lowest tip of a transaction and its sender's earlier ones, which a builder must take first."""
        queue = self.of_sender(candidate.sender)
        rank = max(candidate.tip, NO_TIP)
        nonce = candidate.nonce - 1
        while (earlier := queue.get(nonce)) is not None:
            if earlier not in self._executable:
                return NO_TIP
            if earlier.rank >= rank:
                break
            rank = min(rank, earlier.tip)
            nonce -= 1
        return rank

    def add(self, now: float, candidate: Candidate, rank: int) -> Entry:
        """Add a transaction, which is executable unless its `rank` is NO_TIP."""
        while self._by_hash and (oldest := next(iter(self._by_hash.items())))[1].since < now - TRACKED_S_MAX:
            self.remove(oldest[0])
        queue = self._by_sender.setdefault(candidate.sender, {})
        if candidate.nonce not in queue:
            queue[candidate.nonce] = Entry(candidate.sender, candidate.nonce, {}, rank, candidate.arrived_at)
        entry = self._by_hash[candidate.hash] = queue[candidate.nonce]
        entry.tips[candidate.hash] = candidate.tip
        if rank != NO_TIP:
            self._mark_executable(candidate.arrived_at, candidate.sender, candidate.nonce)
        return entry

    def remove(self, tx_hash: bytes) -> list[Entry]:
        """Remove a transaction that was rejected, replaced or dropped, if it is present."""
        entry = self._by_hash.pop(tx_hash, None)
        if entry is None:
            return []
        del entry.tips[tx_hash]
        if entry.tips:
            return []
        stalled = self._mark_stalled(entry)
        self._delete(entry)
        return stalled

    def complete(self, now: float, nonces: Iterable[tuple[bytes, int]]) -> list[Entry]:
        """Remove and return the entries of these senders and nonces, which a block has used."""
        completed = []
        next_nonces = {}
        for sender, nonce in nonces:
            next_nonces[sender] = nonce + 1
            if (entry := self.of_sender(sender).get(nonce)) is not None:
                self._delete(entry)
                completed.append(entry)
        for sender, nonce in next_nonces.items():
            self._mark_executable(now, sender, nonce)
        return completed

    def exclude_stalled(self, now: float, included: Sequence[Entry]) -> list[Entry]:
        """Stop counting the transactions that a flashblock with `included` shows to be stalled.

        The builder has passed a transaction over if it has included a newer one, and most of what it has included
        should have come later. A few prove nothing, because small transactions fill the rest of a flashblock.
        """
        newest = max(entry.since for entry in included)
        median = sorted(map(_builder_order, included))[(len(included) - 1) // 2]
        advanced = {entry.sender for entry in included}
        stalled = []
        for entry in list(takewhile(lambda each: each.since < newest, self._executable)):
            is_next = entry.sender not in advanced and entry.nonce - 1 not in self._by_sender[entry.sender]
            if is_next and (_builder_order(entry) < median or entry.since < now - STALLED_S):
                stalled += self._mark_stalled(entry)
        return stalled

    def _mark_executable(self, now: float, sender: bytes, nonce: int) -> None:
        """Count the sender's consecutive transactions from `nonce` on."""
        queue = self.of_sender(sender)
        while (entry := queue.get(nonce)) is not None and entry not in self._executable:
            entry.since = now
            self._executable[entry] = None
            nonce += 1

    def _mark_stalled(self, first: Entry) -> list[Entry]:
        """Stop counting a transaction and its sender's later ones."""
        queue = self._by_sender[first.sender]
        stalled: list[Entry] = []
        while (entry := queue.get(first.nonce + len(stalled))) is not None and entry in self._executable:
            del self._executable[entry]
            stalled.append(entry)
        return stalled

    def _delete(self, entry: Entry) -> None:
        self._executable.pop(entry, None)
        for tx_hash in entry.tips:
            del self._by_hash[tx_hash]
        queue = self._by_sender[entry.sender]
        del queue[entry.nonce]
        if not queue:
            del self._by_sender[entry.sender]


def _builder_order(entry: Entry) -> tuple[int, float]:
    return -entry.tip, entry.since
