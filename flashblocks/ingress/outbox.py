"""The ingress's transaction queue: forwards each transaction to the target pools until a block includes it.

Each target has its own queue, so a slow or dead target does not delay the others, and a restarted target receives
everything again. At most one batch per target is in flight, with a minimum interval between batches: batches grow under
load, and nothing waits when idle. A target accepts a transaction, rejects it, or does not respond, in which case the
transaction is forwarded again.

The outbox is bounded in transactions and bytes. When it is full, it evicts from the sender that uses the most.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import (
    Action,
    ForwardAction,
    LookUpReceiptAction,
    PoolResult,
    RemovalReason,
    ReplyAction,
    ReportRemovalAction,
)
from flashblocks.ingress.outbox_entry import OutboxEntry
from flashblocks.ingress.rejections import DROPPED_BY_OPERATOR, POOL_FULL, Rejection
from flashblocks.ingress.routing import TargetRouter
from flashblocks.ingress.sender_usage import UsageTracker
from flashblocks.ingress.validation import can_replace, max_cost_wei

TRANSACTIONS_MAX = 20_000
PER_SENDER_MAX = 1_024
SIZE_BYTES_MAX = 64 << 20
SIZE_BYTES_PER_SENDER_MAX = 2 << 20
BATCH_TRANSACTIONS_MAX = 256
BATCH_BYTES_MAX = 1 << 20  # so that large transactions do not delay small ones for long
RESEND_AFTER_S = 4.0
NO_RESPONSE_RETRY_S = 0.2
BATCH_INTERVAL_S = 0.01  # per target; adds no delay when idle, and gives fewer, larger requests under load
LIFETIME_S = 600.0
DROPPED_REMEMBERED_MAX = 4_096
PRUNE_AFTER_BLOCKS = 320
"""Blocks after which a preconfirmed transaction is pruned even if its sealed block was not seen; about a minute of 200
ms blocks.
"""


class Outbox:
    """The queue of transactions that are not yet in a sealed block.

    `now` is monotonic time in seconds. Methods return the actions to execute, in order.
    """

    def __init__(
        self,
        targets: Iterable[str],
        *,
        transactions_max: int = TRANSACTIONS_MAX,
        per_sender_max: int = PER_SENDER_MAX,
        size_bytes_max: int = SIZE_BYTES_MAX,
        size_bytes_per_sender_max: int = SIZE_BYTES_PER_SENDER_MAX,
        resend_after_s: float = RESEND_AFTER_S,
        lifetime_s: float = LIFETIME_S,
        batch_interval_s: float = BATCH_INTERVAL_S,
    ) -> None:
        self._transactions_max = transactions_max
        self._per_sender_max = per_sender_max
        self._size_bytes_max = size_bytes_max
        self._size_bytes_per_sender_max = size_bytes_per_sender_max
        self._size_bytes = 0
        self._usage = UsageTracker(size_bytes_max // transactions_max)
        self._resend_after_s = resend_after_s
        self._lifetime_s = lifetime_s
        self._batch_interval_s = batch_interval_s
        self._entries: OrderedDict[bytes, OutboxEntry] = OrderedDict()  # in order of arrival
        self._by_sender: dict[bytes, dict[int, bytes]] = {}
        self._target_queues: dict[str, OrderedDict[bytes, None]] = {target: OrderedDict() for target in targets}
        self._in_flight: dict[str, tuple[bytes, ...]] = {}
        self._not_before: dict[str, float] = dict.fromkeys(self._target_queues, float("-inf"))
        self._router = TargetRouter()
        self._included: dict[int, set[bytes]] = {}
        self._unincludable: dict[bytes, Rejection] = {}
        self._drop_reasons: dict[bytes, str] = {}

    # Inputs

    def enqueue_rejection(self, transaction: Transaction) -> Rejection | None:
        """Return why a validated transaction cannot be enqueued now, as a txpool error, or None if it can."""
        if transaction.hash in self._entries:
            return Rejection(-32000, "already known")
        if (rejection := self._unincludable.get(transaction.hash)) is not None:
            return rejection
        queue = self._by_sender.get(transaction.sender, {})
        replaced = queue.get(transaction.nonce)
        size_bytes = self._usage.get(transaction.sender).size_bytes + len(transaction.raw)
        if replaced is not None:
            old = self._entries[replaced]
            if old.included_in is not None or not can_replace(transaction, old.transaction):
                return Rejection(-32000, "replacement transaction underpriced")
            size_bytes -= len(old.transaction.raw)
        elif len(queue) >= self._per_sender_max:
            return Rejection(
                -32000, f"account limit exceeded: {len(queue)} transactions of this sender are queued, the maximum"
            )
        if size_bytes > self._size_bytes_per_sender_max:
            text = f"{size_bytes} bytes queued for this sender, limit {self._size_bytes_per_sender_max}"
            return Rejection(-32000, f"account limit exceeded: {text}")
        if replaced is None and self._is_full_for(transaction) and not self._usage.should_evict_for(transaction):
            return POOL_FULL
        return None

    def enqueue_and_flush(self, now: float, transaction: Transaction, *, replied: bool = False) -> list[Action]:
        """Enqueue a transaction and forward the batches that are due. See `enqueue` for the arguments."""
        return self.enqueue(now, transaction, replied=replied) + self._forward_due_batches(now)

    def enqueue(self, now: float, transaction: Transaction, *, replied: bool = False) -> list[Action]:
        """Enqueue a transaction for the next `flush`, evicting others if the outbox is full.

        Args:
            now: The arrival time.
            transaction: A validated transaction for which `enqueue_rejection` returned None.
            replied: Whether the sender has already been told that the transaction is accepted.
        """
        actions: list[Action] = []
        queue = self._by_sender.setdefault(transaction.sender, {})
        replaced = queue.get(transaction.nonce)
        old = None if replaced is None else self._remove_entry(replaced)
        while self._is_full_for(transaction) and self._usage.should_evict_for(transaction):
            actions += self._evict_from_heaviest_sender()
        queue = self._by_sender.setdefault(transaction.sender, {})
        entry = self._entries[transaction.hash] = OutboxEntry(transaction, now, replied)
        entry.replaces = None if old is None else old.transaction
        self._drop_reasons.pop(transaction.hash, None)
        self._size_bytes += len(transaction.raw)
        queue[transaction.nonce] = transaction.hash
        self._usage.add(transaction)
        for target in self._router.immediate_targets(self._target_queues):
            self._queue_for_target(target, transaction.hash)
        self._router.defer_broadcast(now, transaction.hash)
        return actions

    def on_response(self, now: float, target: str, results: dict[bytes, PoolResult]) -> list[Action]:
        """Handle the target's response to its in-flight batch. Transactions without a result are forwarded again."""
        sent = self._in_flight.pop(target, ())
        actions: list[Action] = []
        for tx_hash in sent:
            entry = self._entries.get(tx_hash)
            if entry is None:
                continue
            if tx_hash not in results:
                self._queue_for_target(target, tx_hash)
                continue
            result = results[tx_hash]
            if result is not None and result.is_unincludable:
                actions += self.on_unincludable(tx_hash, result)
                continue
            entry.pool_results[target] = None if result is None or result.is_already_known else result
            actions += self._evaluate_pool_results(tx_hash, entry)
        return actions + self._forward_due_batches(now)

    def on_unincludable(self, tx_hash: bytes, rejection: Rejection) -> list[Action]:
        """Drop a transaction that a pool executed and can never include.

        One pool's report is enough, because the others would get the same result. Resending the transaction gets the
        same rejection.
        """
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None:
            return []
        self._unincludable[tx_hash] = rejection
        if len(self._unincludable) > DROPPED_REMEMBERED_MAX:
            del self._unincludable[next(iter(self._unincludable))]
        return self._reject(tx_hash, entry, rejection)

    def on_receipt_lookup(self, tx_hash: bytes, number: int | None) -> list[Action]:
        """Handle the result of a `LookUpReceiptAction`.

        `number` is the block that includes the transaction, or None if another transaction used its nonce.
        """
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None:
            return []
        if number is not None:
            return self._remove_and_report(tx_hash, "included")
        return self._remove_and_report(
            tx_hash, "refused", f"another transaction has used its nonce, {entry.transaction.nonce}"
        )

    def on_no_response(self, now: float, target: str) -> list[Action]:
        """Requeue the target's in-flight batch at the front of its queue, to be retried shortly: its outcome is
        unknown.
        """
        sent = self._in_flight.pop(target, ())
        waiting = self._target_queues[target]
        for tx_hash in reversed(sent):
            if self._queue_for_target(target, tx_hash):
                waiting.move_to_end(tx_hash, last=False)
        self._not_before[target] = now + NO_RESPONSE_RETRY_S
        return self._forward_due_batches(now)

    def on_target_up(self, now: float, target: str) -> list[Action]:
        """Forward all unincluded transactions at once to a target that (re)started, since its pool may be empty."""
        self._router.on_linked(target)
        self._not_before[target] = float("-inf")
        return self._forward_all_to(now, target)

    def on_target_down(self, now: float, target: str) -> list[Action]:
        """Broadcast to the other targets the transactions that only the lost target had."""
        self._router.on_down(target)
        return self._broadcast_overdue(now)

    def on_target_building(self, now: float, target: str) -> list[Action]:
        """Forward all unincluded transactions to a target that has just become the active builder."""
        return self._forward_all_to(now, target) if self._router.on_building(now, target) else []

    def on_included(self, number: int, hashes: Iterable[bytes], waited_s: Sequence[float] = ()) -> list[Action]:
        """Stop forwarding transactions that a flashblock of block `number` includes, and prune those of old blocks.

        `waited_s` is the result of `inclusion_delays_s` for these transactions.
        """
        self._router.record_inclusion_delays(waited_s)
        for tx_hash in hashes:
            entry = self._entries.get(tx_hash)
            if entry is None:
                continue
            if entry.included_in is None:
                self._usage.remove(entry.transaction)
            else:
                self._included[entry.included_in].discard(tx_hash)
            entry.included_in = number
            self._included.setdefault(number, set()).add(tx_hash)
            for waiting in filter(None, self._target_queues.values()):
                waiting.pop(tx_hash, None)
        actions: list[Action] = []
        for old in [n for n in self._included if n <= number - PRUNE_AFTER_BLOCKS]:
            for tx_hash in sorted(self._included.pop(old)):
                actions += self._remove_and_report(tx_hash, "included")
        return actions

    def on_sealed(self, now: float, number: int, hashes: Iterable[bytes]) -> list[Action]:
        """Remove the transactions of sealed block `number`, and forward again preconfirmed ones that it lacks."""
        actions: list[Action] = []
        preconfirmed = self._included.pop(number, set())
        for tx_hash in hashes:
            preconfirmed.discard(tx_hash)
            actions += self._remove_and_report(tx_hash, "included")
        for tx_hash in sorted(preconfirmed):
            self._entries[tx_hash].included_in = None
            self._usage.add(self._entries[tx_hash].transaction)
            self._queue_for_all_targets(tx_hash)
        return actions + self._forward_due_batches(now)

    def on_rewind(self, now: float, number: int, *, clear: bool) -> list[Action]:
        """Forward again the transactions that were preconfirmed after block `number`, to which the chain was rewound.

        With `clear`, empty the outbox instead, as a development chain that reverts to a snapshot requires.
        """
        if clear:
            self._unincludable.clear()
            return [each for tx_hash in list(self._entries) for each in self._remove_and_report(tx_hash, "dropped")]
        actions: list[Action] = []
        for rewound_number in [each for each in self._included if each > number]:
            actions += self.on_sealed(now, rewound_number, ())
        return actions

    def on_reply_timeout(self, tx_hash: bytes) -> list[Action]:
        """Reply to the sender with the results so far, because not every target responded in time.

        Without any result the transaction counts as accepted: the ingress has validated it and keeps forwarding it
        until it is included or expires.
        """
        entry = self._entries.get(tx_hash)
        if entry is None or entry.replied:
            return []
        rejections = [outcome for outcome in entry.pool_results.values() if outcome is not None]
        return self._accept(tx_hash, entry) if not rejections else self._reject(tx_hash, entry, rejections[0])

    def drop(self, hashes: Iterable[bytes]) -> list[Action]:
        """Drop transactions at the operator's request. Preconfirmed transactions are committed and stay."""
        actions: list[Action] = []
        for tx_hash in hashes:
            entry = self._entries.get(tx_hash)
            if entry is None or entry.included_in is not None:
                continue
            if not entry.replied:
                actions.append(ReplyAction(tx_hash, DROPPED_BY_OPERATOR))
            actions += self._remove_and_report(tx_hash, "dropped", DROPPED_BY_OPERATOR.message)
        return actions

    def tick(self, now: float) -> list[Action]:
        """Expire old transactions, resend unincluded ones, and retry targets that did not respond."""
        actions: list[Action] = []
        old = now - min(self._resend_after_s, self._lifetime_s)
        for tx_hash, entry in list(takewhile(lambda each: each[1].arrived_at <= old, self._entries.items())):
            if entry.arrived_at <= now - self._lifetime_s:
                actions += self._remove_and_report(
                    tx_hash, "expired", f"no block took it within {self._lifetime_s:.0f} s"
                )
            elif (
                entry.included_in is None
                and entry.forwarded_at <= now - self._resend_after_s - self._router.extra_delay_s
            ):
                entry.forwarded_at = now
                self._queue_for_all_targets(tx_hash)
        return actions + self._broadcast_overdue(now)

    def flush(self, now: float) -> list[Action]:
        """Forward the batches that waited for the batch interval. Call this at `next_flush_at`."""
        return self._forward_due_batches(now)

    # Queries

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction if it is in the outbox, else None."""
        entry = self._entries.get(tx_hash)
        return None if entry is None else entry.transaction

    def drop_reasons(self) -> dict[bytes, str]:
        """Return the reason, by hash, for each accepted transaction that was dropped and not resent; newest last."""
        return self._drop_reasons

    def hashes_by_nonce(self, sender: bytes) -> list[bytes]:
        """Return the hashes of one sender's transactions, ordered by nonce."""
        queue = self._by_sender.get(sender, {})
        return [queue[nonce] for nonce in sorted(queue)]

    def transactions(self) -> Iterator[tuple[float, Transaction]]:
        """Yield (arrival time, transaction) for every transaction in the outbox, in order of arrival."""
        return ((entry.arrived_at, entry.transaction) for entry in self._entries.values())

    def inclusion_delays_s(self, now: float, hashes: Iterable[bytes]) -> list[float]:
        """Return the seconds since arrival for each of these transactions that no earlier flashblock included."""
        found = (self._entries[tx_hash] for tx_hash in hashes if tx_hash in self._entries)
        return [now - entry.arrived_at for entry in found if entry.included_in is None]

    @property
    def unincluded_count(self) -> int:
        """The number of transactions that no flashblock has included yet."""
        return len(self._entries) - sum(map(len, self._included.values()))

    def queued_cost(self, sender: bytes, nonce: int) -> int:
        """Return the maximum cost in wei of the sender's unincluded transactions, except the one with `nonce`."""
        same_nonce = self._by_sender.get(sender, {}).get(nonce)
        replaced = None if same_nonce is None else self._entries[same_nonce]
        left_out = 0 if replaced is None or replaced.included_in is not None else max_cost_wei(replaced.transaction)
        return self._usage.get(sender).cost_wei - left_out

    def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the sender's first nonce at or after `from_nonce` that no transaction in the outbox has."""
        queue = self._by_sender.get(sender, {})
        while from_nonce in queue:
            from_nonce += 1
        return from_nonce

    def highest_nonce(self, sender: bytes) -> int | None:
        """Return the sender's highest nonce in the outbox, or None if it has no transaction there."""
        return max(self._by_sender.get(sender, ()), default=None)

    def next_flush_at(self) -> float | None:
        """Return when the next batch may be forwarded, or None if no batch is waiting for its interval."""
        ready = [
            self._not_before[target]
            for target, waiting in self._target_queues.items()
            if waiting and target not in self._in_flight
        ]
        return min(ready, default=None)

    def queue_length(self, target: str) -> int:
        """Return the number of transactions queued or in flight for a target."""
        return len(self._target_queues[target]) + len(self._in_flight.get(target, ()))

    def check(self) -> None:
        """Assert the invariants. An AssertionError is a bug in the outbox."""
        assert len(self._entries) <= self._transactions_max
        assert self._size_bytes == sum(len(entry.transaction.raw) for entry in self._entries.values())
        assert sum(len(queue) for queue in self._by_sender.values()) == len(self._entries)
        for sender, queue in self._by_sender.items():
            assert queue
            for nonce, tx_hash in queue.items():
                transaction = self._entries[tx_hash].transaction
                assert (transaction.sender, transaction.nonce) == (sender, nonce)
            entries = [self._entries[tx_hash] for tx_hash in queue.values()]
            cost = sum(max_cost_wei(entry.transaction) for entry in entries if entry.included_in is None)
            assert self._usage.get(sender).cost_wei == cost
            size_bytes = sum(len(entry.transaction.raw) for entry in entries if entry.included_in is None)
            assert self._usage.get(sender).size_bytes == size_bytes
        assert self._usage.senders() <= self._by_sender.keys()
        for waiting in self._target_queues.values():
            assert all(self._entries[tx_hash].included_in is None for tx_hash in waiting)
        for number, hashes in self._included.items():
            assert all(self._entries[tx_hash].included_in == number for tx_hash in hashes)
        for target in self._in_flight:
            assert not set(self._in_flight[target]) & self._target_queues[target].keys()

    # Helpers

    def _queue_for_target(self, target: str, tx_hash: bytes) -> bool:
        """Queue a transaction for a target and return True, unless it is in flight there, included or removed."""
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None or tx_hash in self._in_flight.get(target, ()):
            return False
        self._target_queues[target][tx_hash] = None
        return True

    def _forward_all_to(self, now: float, target: str) -> list[Action]:
        self._target_queues[target] = OrderedDict()
        for tx_hash in self._entries:
            self._queue_for_target(target, tx_hash)
        return self._forward_due_batches(now)

    def _broadcast_overdue(self, now: float) -> list[Action]:
        for tx_hash in self._router.pop_overdue(now):
            self._queue_for_other_targets(tx_hash)
        return self._forward_due_batches(now)

    def _queue_for_other_targets(self, tx_hash: bytes) -> None:
        entry = self._entries.get(tx_hash)
        for target in (
            () if entry is None or entry.included_in else self._target_queues.keys() - entry.pool_results.keys()
        ):
            self._queue_for_target(target, tx_hash)

    def _queue_for_all_targets(self, tx_hash: bytes) -> None:
        for target in self._target_queues:
            self._queue_for_target(target, tx_hash)

    def _forward_due_batches(self, now: float) -> list[Action]:
        actions: list[Action] = []
        for target, waiting in self._target_queues.items():
            if not waiting or target in self._in_flight or now < self._not_before[target]:
                continue
            batch = self._next_batch(waiting)
            for tx_hash in batch:
                del waiting[tx_hash]
            self._in_flight[target] = batch
            self._not_before[target] = now + self._batch_interval_s
            actions.append(ForwardAction(target, batch))
        return actions

    def _is_full_for(self, transaction: Transaction) -> bool:
        size_bytes = self._size_bytes + len(transaction.raw)
        return len(self._entries) >= self._transactions_max or size_bytes > self._size_bytes_max

    def _evict_from_heaviest_sender(self) -> list[Action]:
        """Evict the heaviest sender's highest-nonce unincluded transaction. The pools may still have it."""
        sender = self._usage.heaviest_sender()
        assert sender is not None
        waiting = (each for each in reversed(self.hashes_by_nonce(sender)) if self._entries[each].included_in is None)
        tx_hash = next(waiting)
        full: list[Action] = [] if self._entries[tx_hash].replied else [ReplyAction(tx_hash, POOL_FULL)]
        return full + self._remove_and_report(
            tx_hash, "crowded out", "others needed the room: its sender has most that waits"
        )

    def _next_batch(self, waiting: Iterable[bytes]) -> tuple[bytes, ...]:
        """Return the first queued hashes that fit the batch limits; always at least one."""
        batch: list[bytes] = []
        size_bytes = 0
        for tx_hash in islice(waiting, BATCH_TRANSACTIONS_MAX):
            size_bytes += len(self._entries[tx_hash].transaction.raw)
            if batch and size_bytes > BATCH_BYTES_MAX:
                break
            batch.append(tx_hash)
        return tuple(batch)

    def _evaluate_pool_results(self, tx_hash: bytes, entry: OutboxEntry) -> list[Action]:
        rejections = [outcome for outcome in entry.pool_results.values() if outcome is not None]
        if len(rejections) < len(self._target_queues):
            if len(rejections) == len(entry.pool_results):
                self._queue_for_other_targets(tx_hash)  # another target may accept it
            return self._accept(tx_hash, entry) if len(rejections) < len(entry.pool_results) else []
        if not entry.replied:
            return self._reject(tx_hash, entry, rejections[0])
        # The sender was told that the transaction is accepted, so only a permanent rejection may drop it.
        if any(rejection.is_nonce_used for rejection in rejections):
            return [LookUpReceiptAction(tx_hash)]
        if any(rejection.is_transient for rejection in rejections):
            return []
        return self._reject(tx_hash, entry, rejections[0])

    def _accept(self, tx_hash: bytes, entry: OutboxEntry) -> list[Action]:
        """Reply that the transaction is accepted, and report the one it replaced. A pool has it or may have it."""
        if entry.replied:
            return []
        entry.replied = True
        old = entry.replaces
        entry.replaces = None
        actions: list[Action] = [ReplyAction(tx_hash, None)]
        if old is not None:
            detail = f"replaced by 0x{tx_hash.hex()}"
            self._record_drop_reason(old.hash, detail)
            actions.append(ReportRemovalAction(old.hash, "replaced", detail))
        return actions

    def _reject(self, tx_hash: bytes, entry: OutboxEntry, rejection: Rejection) -> list[Action]:
        """Remove a rejected transaction. If the sender has no reply yet, restore the one it was to replace."""
        if entry.replied:
            return self._remove_and_report(tx_hash, "refused", rejection.message)
        old = entry.replaces
        entry.replaces = None
        actions = [ReplyAction(tx_hash, rejection), *self._remove_and_report(tx_hash, "refused")]
        if old is not None:
            actions += self.enqueue_and_flush(entry.arrived_at, old, replied=True)
        return actions

    def _remove_and_report(self, tx_hash: bytes, reason: RemovalReason, detail: str = "") -> list[Action]:
        if self._remove_entry(tx_hash) is None:
            return []
        if detail:
            self._record_drop_reason(tx_hash, detail)
        return [ReportRemovalAction(tx_hash, reason, detail)]

    def restore_drop_reasons(self, drop_reasons: Mapping[bytes, str]) -> None:
        """Restore the drop reasons that a previous ingress process recorded, given newest last."""
        for tx_hash, detail in drop_reasons.items():
            self._record_drop_reason(tx_hash, detail)

    def _record_drop_reason(self, tx_hash: bytes, detail: str) -> None:
        self._drop_reasons[tx_hash] = detail
        if len(self._drop_reasons) > DROPPED_REMEMBERED_MAX:
            del self._drop_reasons[next(iter(self._drop_reasons))]

    def _remove_entry(self, tx_hash: bytes) -> OutboxEntry | None:
        entry = self._entries.pop(tx_hash, None)
        if entry is None:
            return None
        self._size_bytes -= len(entry.transaction.raw)
        sender = entry.transaction.sender
        nonce = entry.transaction.nonce
        del self._by_sender[sender][nonce]
        if not self._by_sender[sender]:
            del self._by_sender[sender]
        for waiting in filter(None, self._target_queues.values()):
            waiting.pop(tx_hash, None)
        if entry.included_in is None:
            self._usage.remove(entry.transaction)
        elif entry.included_in in self._included:
            self._included[entry.included_in].discard(tx_hash)
        return entry
