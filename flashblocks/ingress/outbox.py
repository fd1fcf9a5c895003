"""The ingress's core: forwards each transaction to the target pools until a block includes it.

A target accepts a transaction, rejects it, or does not respond, in which case the transaction is forwarded again. A
restarted target receives everything again. The outbox decides from these results and from the chain what the sender is
told and when a transaction is removed. Its parts keep the state:

- `TransactionTable`: the transactions, the replacement rules and the capacity limits.
- `TargetRouter`: which targets receive a transaction immediately.
- `TargetQueues`: what each target is still to be sent, in batches.
- `RecentlySealed`: what to enqueue again after a rewind.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import takewhile

from flashblocks.execution.pool.validation import FORK_STATE_UNAVAILABLE
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.actions import (
    Action,
    LookUpReceiptAction,
    PoolResult,
    RemovalReason,
    ReplyAction,
    ReportRemovalAction,
)
from flashblocks.ingress.expiry import is_stuck
from flashblocks.ingress.recently_sealed import RecentlySealed
from flashblocks.ingress.rejections import DROPPED_BY_OPERATOR, POOL_FULL, Rejection
from flashblocks.ingress.routing import TargetRouter
from flashblocks.ingress.target_queues import BATCH_INTERVAL_S, BATCH_TRANSACTIONS_MAX, TargetQueues
from flashblocks.ingress.transaction_table import DEFAULT_LIMITS, OutboxEntry, OutboxLimits, TransactionTable
from flashblocks.ingress.validation import AccountState, BlockParameters
from flashblocks.wire.bounded_dict import BoundedDict

RESEND_AFTER_S = 4.0
LIFETIME_S = 600.0
DROPPED_REMEMBERED_MAX = 4_096
PRUNE_AFTER_BLOCKS = 320
"""Blocks after which a preconfirmed transaction is pruned if its seal was not seen; about a minute of 200 ms blocks."""
EVICTED_DETAIL = "evicted: the queue is full, and this sender uses the largest share of it"
EVICTED_STUCK_DETAIL = "evicted: the queue is full, and this transaction cannot run"


class Outbox:
    """The transactions that are not yet in a sealed block.

    `now` is monotonic time in seconds. Methods return the actions to execute, in order. Callers may read `table`,
    `queues`, `router`, `sealed` and `drop_reasons`, and fill the last two from a journal.
    """

    def __init__(
        self,
        targets: Iterable[str],
        limits: OutboxLimits = DEFAULT_LIMITS,
        *,
        resend_after_s: float = RESEND_AFTER_S,
        lifetime_s: float = LIFETIME_S,
        batch_interval_s: float = BATCH_INTERVAL_S,
        broadcasts: bool = False,
    ) -> None:
        self.table = TransactionTable(limits)
        self.queues = TargetQueues(targets, batch_interval_s)
        self.router = TargetRouter(broadcasts=broadcasts)
        self.drop_reasons = BoundedDict[bytes, str](DROPPED_REMEMBERED_MAX)
        """The reason, by hash, for each accepted transaction that was dropped and not resent; newest last."""
        self._unincludable = BoundedDict[bytes, Rejection](DROPPED_REMEMBERED_MAX)
        self._awaiting_next_block: dict[bytes, None] = {}  # hashes whose nonce the active builder reported as used
        self.sealed = RecentlySealed()
        self._resend_after_s = resend_after_s
        self._lifetime_s = lifetime_s

    # Senders and operators

    def validate(
        self, transaction: Transaction, *, was_accepted: bool = False, is_next: bool = True
    ) -> Rejection | None:
        """Return why a valid transaction cannot be enqueued now, as a txpool error, or None if it can."""
        rejection = self._unincludable.get(transaction.hash)
        return rejection or self.table.validate(transaction, was_accepted=was_accepted, is_next=is_next)

    def enqueue(
        self, now: float, transaction: Transaction, *, replied: bool = False, is_bid: bool = False
    ) -> list[Action]:
        """Enqueue a transaction for the next `flush`, evicting others for a new one if the outbox is full.

        Args:
            now: The arrival time.
            transaction: A transaction for which `validate` returned None.
            replied: Whether the sender has already been told that the transaction is accepted.
            is_bid: Whether it has outbid the backlog, and is forwarded first.
        """
        entry = OutboxEntry(transaction, arrived_at=now, forwarded_at=now, replied=replied)
        if (old := self.table.get_by_nonce(transaction.sender, transaction.nonce)) is not None:
            entry.replaces = None if replied else old.transaction
            self._remove(old, "replaced")  # reported once the replacement is accepted
        actions: list[Action] = []
        for evicted in () if replied else self.table.eviction_victims(transaction):
            actions += self._drop(evicted, POOL_FULL, "crowded out", EVICTED_DETAIL)
        self.table.add(entry)
        self.drop_reasons.pop(transaction.hash, None)
        self.queues.add(transaction, self.router.immediate_targets(self.queues.targets))
        if is_bid:
            self.queues.prioritize(transaction.hash)
        self.router.defer_broadcast(now, transaction.hash)
        return actions

    def drop(self, hashes: Iterable[bytes]) -> list[Action]:
        """Drop transactions at the request of an operator. Preconfirmed transactions stay."""
        actions: list[Action] = []
        for entry in self._unincluded(hashes):
            actions += self._drop(entry, DROPPED_BY_OPERATOR, "dropped", DROPPED_BY_OPERATOR.message)
        return actions

    def release(self, hashes: Iterable[bytes]) -> list[Action]:
        """Remove transactions for which another ingress is now responsible. Preconfirmed transactions stay."""
        return [self._remove(entry, "handed over") for entry in self._unincluded(hashes) if entry.replied]

    # Targets

    def set_targets(self, now: float, targets: Iterable[str]) -> list[Action]:
        """Replace the targets, and broadcast what a removed one had. Report nothing more about a removed target."""
        before = set(self.queues.targets)
        self.queues.set_targets(targets)
        removed = before.difference(self.queues.targets)
        for target in removed:
            self.router.on_down(target)
        for entry in self.table if removed else ():
            for target in removed:
                entry.pool_results.pop(target, None)
            self._queue_for_other_targets(entry)
        return self.flush(now)

    def on_response(self, now: float, target: str, results: dict[bytes, PoolResult]) -> list[Action]:
        """Handle the target's response to its in-flight batch. Transactions without a result are forwarded again."""
        actions: list[Action] = []
        for tx_hash in self.queues.complete_batch(target):
            entry = self.table.get(tx_hash)
            if entry is None:
                continue
            if tx_hash not in results:
                self._queue_for(entry, (target,))
            elif (result := results[tx_hash]) is not None and result.is_unincludable:
                actions += self.on_unincludable(tx_hash, result)
            else:
                entry.pool_results[target] = None if result is None or result.is_already_known else result
                if result is not None and result.is_nonce_used and target == self.router.active_builder:
                    self._awaiting_next_block[tx_hash] = None
                actions += self._evaluate_pool_results(entry)
        return actions + self.flush(now)

    def on_no_response(self, now: float, target: str) -> list[Action]:
        """Forward the target's in-flight batch again shortly, because its outcome is unknown."""
        batch = self._unincluded(self.queues.complete_batch(target))
        self.queues.retry(now, target, [entry.transaction for entry in batch])
        return self.flush(now)

    def on_unincludable(self, tx_hash: bytes, rejection: Rejection) -> list[Action]:
        """Drop a transaction that a pool executed and can never include.

        One pool's report is enough, because the others would get the same result. Resending the transaction gets the
        same rejection, unless the cause was a forked chain's endpoint.
        """
        entry = self.table.get_unincluded(tx_hash)
        if entry is None:
            return []
        if FORK_STATE_UNAVAILABLE not in rejection.message:
            self._unincludable[tx_hash] = rejection
        return self._reject(entry, rejection)

    def on_target_up(self, now: float, target: str) -> list[Action]:
        """Forward all unincluded transactions at once to a target that (re)started, since its pool may be empty."""
        self.router.on_linked(target)
        self.queues.clear_delay(target)
        return self._forward_all_to(now, target)

    def on_target_down(self, now: float, target: str) -> list[Action]:
        """Broadcast to the other targets the transactions that only the lost target had."""
        self.router.on_down(target)
        return self._broadcast_overdue(now)

    def on_target_building(self, now: float, target: str) -> list[Action]:
        """Forward all unincluded transactions to a target that has just become the active builder.

        One that stays active gets those again whose nonce it reported as used: it may have followed a rewind since.
        """
        rejected = list(self._unincluded(self._awaiting_next_block))
        self._awaiting_next_block.clear()
        if self.router.on_building(now, target):
            return self._forward_all_to(now, target)
        for entry in rejected:
            self._queue_for(entry, (target,))
        return self.flush(now) if rejected else []

    # Chain

    def on_preconfirmed(self, now: float, number: int, hashes: Sequence[bytes]) -> list[Action]:
        """Like `on_included`, for a flashblock that has just arrived, and so shows how long inclusion takes."""
        self.router.record_inclusion_delays([now - entry.arrived_at for entry in self._unincluded(hashes)])
        return self.on_included(number, hashes)

    def on_included(self, number: int, hashes: Iterable[bytes]) -> list[Action]:
        """Stop forwarding transactions that a flashblock of block `number` includes, and prune those of old blocks."""
        for tx_hash in hashes:
            if (entry := self.table.get(tx_hash)) is not None:
                self.table.set_included_in(entry, number)
                entry.stuck_since = None
                self.queues.discard(tx_hash)
        old_blocks = [each for each in self.table.preconfirming_blocks() if each <= number - PRUNE_AFTER_BLOCKS]
        return [self._remove_sealed(entry, old) for old in old_blocks for entry in self.table.preconfirmed_in(old)]

    def on_sealed(self, now: float, number: int, hashes: Iterable[bytes]) -> list[Action]:
        """Remove the transactions of sealed block `number`, and forward again preconfirmed ones that it lacks."""
        actions = [self._remove_sealed(entry, number) for entry in map(self.table.get, hashes) if entry is not None]
        for entry in self.table.preconfirmed_in(number):
            self.table.set_included_in(entry, None)
            self._queue_for(entry, self.queues.targets)
        return actions + self.flush(now)

    def on_rewind(self, now: float, number: int, *, clear: bool) -> list[Action]:
        """Forward again the transactions of the blocks after `number`, to which the chain was rewound.

        With `clear`, empty the outbox instead, as a development chain that reverts to a snapshot requires.
        """
        if clear:
            self._unincludable.clear()
            self.sealed = RecentlySealed()
            return [self._remove(entry, "dropped") for entry in list(self.table)]
        actions = self.on_reorg(now, number)
        for rewound in [each for each in self.table.preconfirming_blocks() if each > number]:
            actions += self.on_sealed(now, rewound, ())
        return actions

    def on_reorg(self, now: float, number: int) -> list[Action]:
        """Enqueue again the transactions of the sealed blocks after `number`, which are no longer canonical.

        A pool restores them only if it had imported those blocks. They may exceed the outbox's limits.
        """
        actions: list[Action] = []
        for transaction in self.sealed.pop_after(number):
            is_nonce_free = transaction.nonce not in self.table.nonces(transaction.sender)
            if is_nonce_free and self.validate(transaction, was_accepted=True) is None:
                actions += self.enqueue(now, transaction, replied=True)
        return actions + self.flush(now)

    def next_unused_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the first nonce at or after `from_nonce` that no queued or recently sealed transaction has.

        A sealed transaction keeps its nonce even if its block was rewound, because `on_reorg` will enqueue it again.
        """
        nonce = self.table.next_nonce(sender, from_nonce)
        while self.sealed.has_nonce(sender, nonce):
            nonce = self.table.next_nonce(sender, nonce + 1)
        return nonce

    def on_receipt_lookup(self, tx_hash: bytes, number: int | None) -> list[Action]:
        """Handle the result of a `LookUpReceiptAction`.

        `number` is the block that includes the transaction, or None if another transaction used its nonce.
        """
        entry = self.table.get_unincluded(tx_hash)
        if entry is None:
            return []
        if number is not None:
            return [self._remove_sealed(entry, number)]
        return [self._remove(entry, "refused", f"another transaction has used nonce {entry.transaction.nonce}")]

    # Expiry

    def waiting_senders(self, arrived_by: float) -> list[bytes]:
        """Return the senders of the unincluded transactions that had arrived by then, oldest first."""
        old = (entry for entry in self.table if entry.arrived_at <= arrived_by and entry.included_in is None)
        return list(dict.fromkeys(entry.transaction.sender for entry in old))

    def on_sender_checked(
        self, now: float, sender: bytes, account: AccountState, pool_nonce: int, block: BlockParameters
    ) -> list[Action]:
        """Expire the sender's transactions that have been unable to run at every check for a whole lifetime.

        A full outbox evicts them at once. `pool_nonce` is the sender's first free nonce according to the pools.
        """
        is_full = self.table.is_full()
        first_gap = self.next_unused_nonce(sender, max(pool_nonce, account.nonce))
        actions: list[Action] = []
        is_blocked = False  # by this transaction or an earlier one
        for entry in self._unincluded(self.table.hashes_by_nonce(sender)):
            if entry.transaction.nonce < account.nonce:
                if entry.replied:  # the flashblock that has used the nonce may have been discarded
                    actions.append(LookUpReceiptAction(entry.transaction.hash))
                continue
            is_blocked = is_blocked or is_stuck(entry, first_gap, account.balance, block)
            if not is_blocked:
                entry.stuck_since = None
            elif is_full and entry.replied:
                actions.append(self._remove(entry, "crowded out", EVICTED_STUCK_DETAIL))
            elif entry.stuck_since is None:
                entry.stuck_since = now
            elif now >= entry.stuck_since + self._lifetime_s:
                cause = f": nonce {first_gap} is missing" if entry.transaction.nonce > first_gap else ""
                actions.append(self._remove(entry, "expired", f"not included within {self._lifetime_s:.0f} s{cause}"))
        return actions

    # Timers

    def flush(self, now: float) -> list[Action]:
        """Forward the batches that are due. Call this at `queues.next_flush_at`."""
        return self.queues.flush(now)

    def tick(self, now: float) -> list[Action]:
        """Resend unincluded transactions, and retry targets that did not respond."""
        old = now - self._resend_after_s
        resend_until = now - self._resend_after_s - self.router.extra_delay_s
        for entry in takewhile(lambda each: each.arrived_at <= old, self.table):
            if entry.forwarded_at <= resend_until and self._is_worth_resending(entry):
                entry.forwarded_at = now
                self._queue_for(entry, self.queues.targets)
        return self._broadcast_overdue(now)

    def bypass_targets(self, now: float, absent: Collection[str], hashes: Iterable[bytes]) -> list[Action]:
        """Do without the `absent` targets, which are silent or down. The senders of `hashes` wait for a reply.

        Until the next call, one other target stands in for an absent active builder. The rejections of all others are
        final, unless an absent target may still accept: it may be the active builder, or the transaction is on its way
        there.
        """
        self.router.absent = absent
        present = [target for target in self.queues.targets if target not in absent]
        actions: list[Action] = []
        if (stand_in := self.router.stand_in(self.queues.targets)) is not None:
            for entry in self._unincluded([*self.router.newest_deferred(BATCH_TRANSACTIONS_MAX), *hashes]):
                self._queue_for(entry, () if stand_in in entry.pool_results else (stand_in,))
        elif absent and present and self.router.active_builder is not None:
            for entry in self._unincluded(hashes):
                is_unknown = any(self.queues.is_in_flight(target, entry.transaction.hash) for target in absent)
                if not entry.replied and not is_unknown and all(target in entry.pool_results for target in present):
                    actions += self._reject(entry, entry.rejections()[0])
        return actions + self.flush(now)

    def on_reply_timeout(self, tx_hash: bytes) -> list[Action]:
        """Reply to the sender with the results so far, because not every target responded in time.

        Without any result the transaction counts as accepted: the ingress has validated it and keeps forwarding it
        until it is included or expires.
        """
        entry = self.table.get(tx_hash)
        if entry is None or entry.replied:
            return []
        rejections = entry.rejections()
        return self._reject(entry, rejections[0]) if rejections else self._accept(entry)

    def check(self) -> None:
        """Assert the invariants. An AssertionError is a bug in the outbox."""
        self.table.check()
        self.queues.check({entry.transaction.hash for entry in self.table if entry.included_in is None})

    # Forwarding

    def _unincluded(self, hashes: Iterable[bytes]) -> Iterator[OutboxEntry]:
        return filter(None, map(self.table.get_unincluded, hashes))

    def _is_worth_resending(self, entry: OutboxEntry) -> bool:
        return entry.included_in is None and not self.table.is_beyond_sender_limit(entry.transaction)

    def _queue_for(self, entry: OutboxEntry, targets: Iterable[str]) -> None:
        if entry.included_in is None:
            self.queues.add(entry.transaction, targets)

    def _queue_for_other_targets(self, entry: OutboxEntry) -> None:
        self._queue_for(entry, (target for target in self.queues.targets if target not in entry.pool_results))

    def _forward_all_to(self, now: float, target: str) -> list[Action]:
        self.queues.refill(target, (entry.transaction for entry in self.table if self._is_worth_resending(entry)))
        return self.flush(now)

    def _broadcast_overdue(self, now: float) -> list[Action]:
        for entry in self._unincluded(self.router.pop_overdue(now)):
            self._queue_for_other_targets(entry)
        return self.flush(now)

    # Outcomes

    def _evaluate_pool_results(self, entry: OutboxEntry) -> list[Action]:
        """Accept a transaction once any target has accepted it, and consider rejecting it once all have rejected it."""
        rejections = entry.rejections()
        if len(rejections) < len(entry.pool_results):
            return self._accept(entry)
        if len(rejections) < len(self.queues.targets):
            self._queue_for_other_targets(entry)  # another target may accept it
            return []
        if entry.replied:  # the sender was told that it is accepted, so only a permanent rejection may drop it
            if any(rejection.is_nonce_used for rejection in rejections):
                return [LookUpReceiptAction(entry.transaction.hash)]
            if any(rejection.is_transient for rejection in rejections):
                return []
        return self._reject(entry, rejections[0])

    def _accept(self, entry: OutboxEntry) -> list[Action]:
        """Reply that the transaction is accepted, and report the one it replaced. A pool has it or may have it."""
        if entry.replied:
            return []
        entry.replied = True
        actions: list[Action] = [ReplyAction(entry.transaction.hash, None)]
        if (old := entry.replaces) is not None:
            entry.replaces = None
            detail = f"replaced by 0x{entry.transaction.hash.hex()}"
            self.drop_reasons[old.hash] = detail
            actions.append(ReportRemovalAction(old.hash, "replaced", detail))
        return actions

    def _reject(self, entry: OutboxEntry, rejection: Rejection) -> list[Action]:
        """Remove a rejected transaction. If the sender has no reply yet, restore the one it was to replace."""
        if entry.replied:
            return [self._remove(entry, "refused", rejection.message)]
        actions = [ReplyAction(entry.transaction.hash, rejection), self._remove(entry, "refused")]
        if entry.replaces is not None:
            actions += self.enqueue(entry.arrived_at, entry.replaces, replied=True) + self.flush(entry.arrived_at)
        return actions

    def _drop(self, entry: OutboxEntry, rejection: Rejection, reason: RemovalReason, detail: str) -> list[Action]:
        """Remove a transaction that the pools may still have, replying with `rejection` if its sender is waiting."""
        reply: list[Action] = [] if entry.replied else [ReplyAction(entry.transaction.hash, rejection)]
        return [*reply, self._remove(entry, reason, detail)]

    def _remove_sealed(self, entry: OutboxEntry, number: int) -> Action:
        self.sealed.add(number, entry.transaction)
        return self._remove(entry, "included")

    def _remove(self, entry: OutboxEntry, reason: RemovalReason, detail: str = "") -> Action:
        """Remove an entry, and return the action that reports the removal."""
        tx_hash = entry.transaction.hash
        if entry.is_only_relayed and reason in ("expired", "crowded out"):
            detail = ""  # not a drop: the pool that has accepted it keeps it, and relays it again when it can run
        self.table.remove(entry)
        self._awaiting_next_block.pop(tx_hash, None)
        self.queues.discard(tx_hash)
        if detail:
            self.drop_reasons[tx_hash] = detail
        return ReportRemovalAction(tx_hash, reason, detail)
