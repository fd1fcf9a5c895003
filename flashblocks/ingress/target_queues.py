"""One queue of transactions to forward per target, so that a slow or dead target does not delay the others.

At most one batch per target is in flight, with a minimum interval between batches: batches grow under load, and nothing
waits when idle. A transaction that has outbid the backlog goes into the next batch.
"""

import math
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain, islice

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import Action, ForwardAction
from flashblocks.wire.bounded_dict import BoundedDict

BATCH_TRANSACTIONS_MAX = 256
BATCH_BYTES_MAX = 1 << 20  # so that large transactions do not delay small ones for long
BATCH_INTERVAL_S = 0.004  # no longer than an rpc-node's shortest window, so that a transaction does not wait twice
NO_RESPONSE_RETRY_S = 0.2
BIDS_MAX = 1_024  # only the newest go first, because a gas war outbids the older ones


@dataclass(slots=True)
class _TargetQueue:
    waiting: OrderedDict[bytes, int] = field(default_factory=OrderedDict)  # hash → size in bytes
    in_flight: tuple[bytes, ...] = ()
    not_before: float = -math.inf  # the earliest time for the next batch

    def add(self, transaction: Transaction) -> None:
        if transaction.hash not in self.in_flight:
            self.waiting[transaction.hash] = len(transaction.raw)

    def pop_batch(self, bids: Mapping[bytes, None]) -> tuple[bytes, ...]:
        """Remove and return the first waiting hashes that fit the batch limits, `bids` first; always at least one."""
        batch: list[bytes] = []
        batch_bytes = 0
        first = (each for each in bids if each in self.waiting)
        others = (each for each in self.waiting if each not in bids)
        for tx_hash in islice(chain(first, others), BATCH_TRANSACTIONS_MAX):
            batch_bytes += self.waiting[tx_hash]
            if batch and batch_bytes > BATCH_BYTES_MAX:
                break
            batch.append(tx_hash)
        for tx_hash in batch:
            del self.waiting[tx_hash]
        return tuple(batch)


class TargetQueues:
    """The waiting transactions and the in-flight batch of each target. `now` is monotonic time in seconds."""

    def __init__(self, targets: Iterable[str], batch_interval_s: float) -> None:
        self._queues = {target: _TargetQueue() for target in targets}
        self._bids = BoundedDict[bytes, None](BIDS_MAX)  # in order of arrival
        self._batch_interval_s = batch_interval_s
        self.targets = tuple(self._queues)

    def set_targets(self, targets: Iterable[str]) -> None:
        """Replace the targets. Those that remain keep their queues."""
        self._queues = {target: self._queues.get(target) or _TargetQueue() for target in targets}
        self.targets = tuple(self._queues)

    def add(self, transaction: Transaction, targets: Iterable[str]) -> None:
        """Queue a transaction for these targets, except those to which it is in flight."""
        for target in targets:
            self._queues[target].add(transaction)

    def prioritize(self, tx_hash: bytes) -> None:
        """Let a transaction go first in every queue until it is discarded, also in that of a new leader's builder."""
        self._bids[tx_hash] = None

    def discard(self, tx_hash: bytes) -> None:
        """Remove a transaction from every queue. Batches in flight are not affected."""
        self._bids.pop(tx_hash, None)
        for queue in self._queues.values():
            if queue.waiting:
                queue.waiting.pop(tx_hash, None)

    def refill(self, target: str, transactions: Iterable[Transaction]) -> None:
        """Replace the target's waiting transactions with these."""
        queue = self._queues[target]
        queue.waiting.clear()
        for transaction in transactions:
            queue.add(transaction)

    def complete_batch(self, target: str) -> tuple[bytes, ...]:
        """End the target's in-flight batch, and return its hashes."""
        queue = self._queues[target]
        batch = queue.in_flight
        queue.in_flight = ()
        return batch

    def retry(self, now: float, target: str, transactions: list[Transaction]) -> None:
        """Put transactions at the front of the target's queue, in this order, and delay its next batch."""
        queue = self._queues[target]
        for transaction in reversed(transactions):
            queue.add(transaction)
            queue.waiting.move_to_end(transaction.hash, last=False)
        queue.not_before = now + NO_RESPONSE_RETRY_S

    def clear_delay(self, target: str) -> None:
        """Allow the target's next batch at once."""
        self._queues[target].not_before = -math.inf

    def flush(self, now: float) -> list[Action]:
        """Start the batches that are due."""
        actions: list[Action] = []
        for target, queue in self._queues.items():
            if queue.waiting and not queue.in_flight and now >= queue.not_before:
                queue.in_flight = queue.pop_batch(self._bids)
                queue.not_before = now + self._batch_interval_s
                actions.append(ForwardAction(target, queue.in_flight))
        return actions

    def next_flush_at(self) -> float | None:
        """Return when the next batch is due, or None if no target can be sent one."""
        due = [queue.not_before for queue in self._queues.values() if queue.waiting and not queue.in_flight]
        return min(due, default=None)

    def is_in_flight(self, target: str, tx_hash: bytes) -> bool:
        """Return whether the target's in-flight batch has this transaction."""
        return tx_hash in self._queues[target].in_flight

    def length(self, target: str) -> int:
        """Return the number of transactions waiting or in flight for a target."""
        queue = self._queues[target]
        return len(queue.waiting) + len(queue.in_flight)

    def check(self, unincluded: set[bytes]) -> None:
        """Assert that only `unincluded` transactions wait, and none for a target to which it is in flight."""
        assert self._bids.keys() <= unincluded
        for queue in self._queues.values():
            assert queue.waiting.keys() <= unincluded
            assert queue.waiting.keys().isdisjoint(queue.in_flight)
