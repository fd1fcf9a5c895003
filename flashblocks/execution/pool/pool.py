"""The transaction pool: submitted transactions that no block includes yet, served in order of their tips.

Each sender has one queue, ordered by nonce. The pool executes nothing: the builder discovers a transaction that cannot
run, and skips its sender. All limits are in `PoolLimits`, and a full pool evicts the transactions that pay least.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from heapq import heappop, heappush
from typing import NamedTuple

import msgspec

from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.best_transactions import BestTransactions, PooledTransaction, SenderQueue, effective_tip
from flashblocks.execution.pool.validation import (
    DROPPED_PREFIX,
    FORK_STATE_UNAVAILABLE,
    TRANSACTION_SIZE_BYTES_MAX,
    PoolHead,
    validate_sender,
    validate_size,
    validate_stateless,
)
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import WorldState

SWEEP_INTERVAL_HEADS = 64
DROP_REASONS_MAX = 4_096
OVERRUNS_TRACKED_MAX = 1_024
BACKOFF_DOUBLINGS_MAX = 6
LONG_RUNNING_GAS_MIN = 4_000_000
"""From this gas limit on, a transaction may outlast a flashblock. A smaller one overruns only by bad luck."""


class PoolLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Capacity and price limits of a transaction pool."""

    transactions_max: int = 20_000
    transactions_per_sender_max: int = 1_024
    size_bytes_max: int = 64 << 20
    size_bytes_per_sender_max: int = 2 << 20  # geth: 64 slots of 32 KiB behind a nonce gap
    transaction_size_bytes_max: int = TRANSACTION_SIZE_BYTES_MAX
    replacement_bump_percent: int = 10
    tip_wei_min: int = 0
    waiting_s_max: float = 3 * 3600.0  # lifetime of a transaction behind a nonce gap


class PoolCounts(msgspec.Struct, frozen=True):
    """Pool size: `pending` transactions are executable, and `queued` ones are behind a nonce gap."""

    pending: int
    queued: int
    size_bytes: int


class TransactionPool:
    """The pool of one execution client. `revision` increases with every change that can affect a builder."""

    def __init__(self, spec: ChainSpec, head: PoolHead, limits: PoolLimits | None = None) -> None:
        self.head = head
        self.limits = limits or PoolLimits()
        self.revision = 0
        self.pending_state: Callable[[], WorldState | None] = lambda: None
        """Returns the state after the flashblocks on top of the head, or None if none are being followed."""
        self.operator_dropped: set[bytes] = set()
        """Hashes that the operator dropped since the last new head. The builder removes them from the open block."""
        self.on_dropped: Callable[[bytes, str], None] = lambda tx_hash, reason: None
        """Called with the hash and rejection message of each transaction that can never be included."""
        self._drop_reasons: dict[bytes, str] = {}  # rejection message by hash
        self._long_run_backoff: dict[
            bytes, tuple[int, int]
        ] = {}  # hash → (long runs so far, head count of the next allowed one)
        self._overruns: dict[bytes, bool] = {}  # timed-out transactions: hash → known to be long-running
        self._spec = spec
        self._by_hash: dict[bytes, PooledTransaction] = {}
        self._queues: dict[bytes, SenderQueue] = {}
        self._costs: dict[bytes, int] = {}  # totals per sender, as is `_sizes`
        self._sizes: dict[bytes, int] = {}
        self._authorities: Counter[bytes] = Counter()  # number of pooled EIP-7702 authorizations per account
        self._size_bytes = 0
        self._next_arrival_index = 0
        self._heads_seen = 0
        self._eviction_heap: list[tuple[int, int, int, bytes]] | None = None  # built when the pool first fills

    def __len__(self) -> int:
        return len(self._by_hash)

    def __contains__(self, tx_hash: bytes) -> bool:
        return tx_hash in self._by_hash

    def get(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction with this hash, or None."""
        pooled = self._by_hash.get(tx_hash)
        return pooled.tx if pooled else None

    def transactions(self) -> Iterator[Transaction]:
        """Iterate over all pooled transactions, in no particular order."""
        return (pooled.tx for pooled in self._by_hash.values())

    def queue(self, sender: bytes) -> list[Transaction]:
        """Return one sender's transactions in nonce order."""
        queue = self._queues.get(sender, {})
        return [queue[nonce].tx for nonce in sorted(queue)]

    def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """Return the account's pending nonce: the first one from `from_nonce` on that is not in the pool."""
        queue = self._queues.get(sender, {})
        while from_nonce in queue:
            from_nonce += 1
        return from_nonce

    def counts(self) -> PoolCounts:
        """Count the transactions that are executable at the head, and those behind a nonce gap."""
        pending = 0
        for sender, queue in self._queues.items():
            nonce = self.head.state.nonce(sender)
            pending += self.next_nonce(sender, nonce) - nonce if nonce in queue else 0
        return PoolCounts(pending, len(self._by_hash) - pending, self._size_bytes)

    def add(self, tx: Transaction, now: float) -> None:
        """Validate a transaction and add it to the pool.

        This recovers the sender if necessary; latency-sensitive callers should recover it beforehand.

        Raises:
            InvalidTransaction: With geth's error message. The pool is unchanged.
        """
        limits = self.limits
        self.reject_known(tx.hash)
        self.validate_stateless(tx)
        sender = tx.sender
        queue = self._queues.get(sender, {})
        replaced = queue.get(tx.nonce)
        queued_cost = self._costs.get(sender, 0) - (replaced.cost if replaced else 0)
        pending = self.pending_state()
        cost = validate_sender(tx, self.head, pending, queued_cost)
        if replaced is not None and not self._outbids(tx, replaced.tx):
            raise InvalidTransaction("replacement transaction underpriced")
        size_bytes = self._sizes.get(sender, 0) + len(tx.raw) - (len(replaced.tx.raw) if replaced else 0)
        if size_bytes > limits.size_bytes_per_sender_max:
            text = f"{size_bytes} bytes pooled for this sender, limit {limits.size_bytes_per_sender_max}"
            raise InvalidTransaction(f"account limit exceeded: {text}")
        if replaced is None:
            self._check_sender_limits(tx, queue, pending or self.head.state)
        authorities = authorities_of(tx)
        if authorities and any(
            self._count_in_flight(authority, pending or self.head.state) > 1 for authority in authorities
        ):
            raise InvalidTransaction("authority already reserved")
        self._evict_for(tx, replaced)
        if replaced is not None:
            self._remove(replaced)
        self._insert(PooledTransaction(tx, cost, now, self._next_arrival_index, authorities))
        self._next_arrival_index += 1
        self.operator_dropped.discard(tx.hash)

    def validate_stateless(self, tx: Transaction) -> None:
        """Run the checks that do not depend on the sender's account or on the pool. Raises InvalidTransaction."""
        validate_size(tx.raw, self.limits.transaction_size_bytes_max)
        validate_stateless(tx, self._spec.chain_id, self.head, self.limits.tip_wei_min)

    def best(
        self, base_fee: int, nonce_of: Callable[[bytes], int], included: Container[bytes] = ()
    ) -> BestTransactions:
        """Iterate by descending tip at `base_fee` (wei), each sender's transactions from `nonce_of(sender)` on.

        The iterator is a snapshot; transactions that arrive meanwhile appear in the next one. `nonce_of` is called only
        when a sender comes up, so a sender whose first transaction is already in the block is ranked by that
        transaction's tip. A transaction stays in the pool until its block is sealed, so `included` names the hashes in
        the open block: senders that have nothing else are left out at once.
        """
        return BestTransactions(self._queues, base_fee, nonce_of, included)

    def set_head(self, head: PoolHead, now: float, senders: Iterable[bytes] = ()) -> list[Transaction]:
        """Move to a new head, and drop and return the transactions that can no longer be included.

        `senders` are the accounts whose nonces the new blocks raised. Other senders' transactions rarely become stale
        (a call drained the balance, or a reorg); the builder skips those, and a periodic sweep drops them.
        """
        dropped = self._drop_invalid_after_fork(head) if head.rules != self.head.rules else []
        self.head = head
        self._heads_seen += 1
        self._eviction_heap = None
        self.operator_dropped.clear()
        self.revision += 1
        sweep = self._heads_seen % SWEEP_INTERVAL_HEADS == 0
        for sender in list(self._queues) if sweep else set(senders):
            dropped += self._drop_stale(sender, now, expire=sweep)
        return dropped

    def reinject(self, transactions: Iterable[Transaction], now: float) -> list[Transaction]:
        """Re-add transactions that a reorg removed from the chain, and return those that were accepted."""
        accepted = []
        for tx in transactions:
            if not tx.is_signed:
                continue
            try:
                self.add(tx, now)
            except InvalidTransaction:
                continue  # the new branch includes it or has made it invalid
            accepted.append(tx)
        return accepted

    def remove(self, tx_hash: bytes) -> Transaction | None:
        """Remove one transaction and return it, or return None if it is not in the pool."""
        pooled = self._by_hash.get(tx_hash)
        if pooled is None:
            return None
        self._remove(pooled)
        return pooled.tx

    def drop_by_operator(self, hashes: Iterable[bytes]) -> list[Transaction]:
        """Drop transactions at the operator's request, and return those that were in the pool."""
        dropped = [tx for tx_hash in hashes if (tx := self.remove(tx_hash)) is not None]
        self.operator_dropped.update(tx.hash for tx in dropped)
        return dropped

    def drop_permanently(self, tx_hash: bytes, reason: str) -> None:
        """Drop a transaction that can never be included. A resend is rejected with `reason`, without execution."""
        if self.remove(tx_hash) is not None:
            self.reject_permanently(tx_hash, reason)

    def reject_permanently(self, tx_hash: bytes, reason: str) -> None:
        """Report a transaction that is not in the pool as dropped, and reject it with `reason` from now on."""
        self._drop_reasons[tx_hash] = DROPPED_PREFIX + reason
        if len(self._drop_reasons) > DROP_REASONS_MAX:
            del self._drop_reasons[next(iter(self._drop_reasons))]
        self.on_dropped(tx_hash, DROPPED_PREFIX + reason)

    @property
    def drop_reasons(self) -> Mapping[bytes, str]:
        """Rejection messages of permanently dropped transactions, by hash."""
        return self._drop_reasons

    def record_overrun(self, tx: Transaction) -> None:
        """Record that a transaction was aborted because a flashblock was due. It may still be valid.

        A transaction with a low gas limit is retried normally. One with a high gas limit, or one that overran before,
        is marked long-running and is not started again until it can run without a deadline.
        """
        self._overruns[tx.hash] = tx.gas_limit >= LONG_RUNNING_GAS_MIN or tx.hash in self._overruns
        if len(self._overruns) > OVERRUNS_TRACKED_MAX:
            del self._overruns[next(iter(self._overruns))]

    def is_long_running(self, tx_hash: bytes) -> bool:
        """Return whether a transaction is known to take longer than a flashblock interval."""
        return self._overruns.get(tx_hash, False)

    def record_long_run(self, tx_hash: bytes) -> None:
        """Record that a long-running transaction is starting without a deadline.

        If the attempt is wasted, for example because the leader fails, other transactions go first: each attempt
        doubles the number of blocks before the next.
        """
        tries = self._long_run_backoff.pop(tx_hash, (0, 0))[0] + 1
        self._long_run_backoff[tx_hash] = tries, self._heads_seen + (1 << min(tries, BACKOFF_DOUBLINGS_MAX))
        if len(self._long_run_backoff) > OVERRUNS_TRACKED_MAX:
            del self._long_run_backoff[next(iter(self._long_run_backoff))]

    def may_start_long_run(self, tx_hash: bytes) -> bool:
        """Return whether a long-running transaction's backoff has elapsed."""
        return self._heads_seen >= self._long_run_backoff.get(tx_hash, (0, 0))[1]

    def long_running_hashes(self) -> list[bytes]:
        """Return the hashes of all long-running transactions, including bundles, which are not in the pool."""
        return [tx_hash for tx_hash, long in self._overruns.items() if long]

    def reject_known(self, tx_hash: bytes) -> None:
        """Raise InvalidTransaction if the hash is already pooled or was permanently dropped. Needs no decoding."""
        if tx_hash in self._by_hash:
            raise InvalidTransaction("already known")
        if (reason := self._drop_reasons.get(tx_hash)) is not None:
            if FORK_STATE_UNAVAILABLE not in reason:
                raise InvalidTransaction(reason)
            del self._drop_reasons[tx_hash]  # the endpoint may have recovered

    def check_invariants(self) -> None:
        """Assert the pool's internal invariants (for tests and simulators)."""
        queued = {pooled.tx.hash: pooled for queue in self._queues.values() for pooled in queue.values()}
        assert queued == self._by_hash
        assert self._size_bytes == sum(len(pooled.tx.raw) for pooled in queued.values())
        for sender, queue in self._queues.items():
            assert queue, "empty queues must be removed"
            assert len(queue) <= self.limits.transactions_per_sender_max
            assert self._costs[sender] == sum(pooled.cost for pooled in queue.values())
            assert all(pooled.tx.nonce == nonce and pooled.tx.sender == sender for nonce, pooled in queue.items())
            assert self._sizes[sender] == sum(len(pooled.tx.raw) for pooled in queue.values())
            assert self._sizes[sender] <= self.limits.size_bytes_per_sender_max
        assert self._costs.keys() == self._sizes.keys() == self._queues.keys()
        assert not self.operator_dropped & self._by_hash.keys()
        assert self._authorities == Counter(each for pooled in queued.values() for each in pooled.authorities)
        assert len(queued) <= self.limits.transactions_max
        assert self._size_bytes <= self.limits.size_bytes_max

    def _outbids(self, tx: Transaction, old: Transaction) -> bool:
        """Return whether `tx` raises both fee caps of `old` by the replacement bump (geth: PriceBump)."""
        factor = 100 + self.limits.replacement_bump_percent
        return (
            tx.max_fee_per_gas > old.max_fee_per_gas
            and tx.max_priority_fee_per_gas > old.max_priority_fee_per_gas
            and tx.max_fee_per_gas >= old.max_fee_per_gas * factor // 100
            and tx.max_priority_fee_per_gas >= old.max_priority_fee_per_gas * factor // 100
        )

    def _count_in_flight(self, sender: bytes, state: WorldState) -> int:
        """Count the sender's pooled transactions whose nonces `state` has not consumed yet."""
        nonce = state.nonce(sender)
        return sum(each >= nonce for each in self._queues.get(sender, ()))

    def _check_sender_limits(self, tx: Transaction, queue: SenderQueue, state: WorldState) -> None:
        account = state.account(tx.sender)
        if (account is not None and account.code.delegate is not None) or tx.sender in self._authorities:
            # Any call can drain a delegated account's balance, so only one transaction may rely on it.
            if self._count_in_flight(tx.sender, state):
                raise InvalidTransaction("in-flight transaction limit reached for delegated accounts")
            if tx.nonce != (account.nonce if account else 0):
                raise InvalidTransaction("gapped-nonce tx from delegated accounts")
        if len(queue) >= self.limits.transactions_per_sender_max:
            raise InvalidTransaction(f"account limit exceeded: {len(queue)} transactions pooled for this sender")

    def _insert(self, pooled: PooledTransaction) -> None:
        tx = pooled.tx
        sender = tx.sender
        self._by_hash[tx.hash] = pooled
        self._queues.setdefault(sender, {})[tx.nonce] = pooled
        self._costs[sender] = self._costs.get(sender, 0) + pooled.cost
        self._sizes[sender] = self._sizes.get(sender, 0) + len(tx.raw)
        self._size_bytes += len(tx.raw)
        if pooled.authorities:
            self._authorities.update(pooled.authorities)
        self.revision += 1
        self._push_eviction_candidate(sender)

    def _remove(self, pooled: PooledTransaction) -> None:
        tx = pooled.tx
        sender = tx.sender
        queue = self._queues[sender]
        del queue[tx.nonce]
        del self._by_hash[tx.hash]
        self._costs[sender] -= pooled.cost
        self._sizes[sender] -= len(tx.raw)
        self._size_bytes -= len(tx.raw)
        if pooled.authorities:
            self._authorities -= Counter(pooled.authorities)
        self._overruns.pop(tx.hash, None)
        self._long_run_backoff.pop(tx.hash, None)
        self.revision += 1
        if not queue:
            del self._queues[sender]
            del self._costs[sender], self._sizes[sender]
        else:
            self._push_eviction_candidate(sender)

    def _drop_invalid_after_fork(self, head: PoolHead) -> list[Transaction]:
        """Permanently drop the transactions that a newly active fork forbids, such as those above its gas cap."""
        dropped = []
        for tx in list(self.transactions()):
            try:
                validate_stateless(tx, self._spec.chain_id, head, tip_wei_min=0)  # a minimum tip may be lifted again
            except InvalidTransaction as error:
                self.drop_permanently(tx.hash, str(error))
                dropped.append(tx)
        return dropped

    def _drop_stale(self, sender: bytes, now: float, *, expire: bool) -> list[Transaction]:
        queue = self._queues.get(sender)
        if queue is None:
            return []
        account = self.head.state.account(sender)
        nonce, balance = (account.nonce, account.balance) if account else (0, 0)
        gas_limit = self.head.header.gas_limit
        stale = [
            pooled
            for each, pooled in queue.items()
            if each < nonce or pooled.cost > balance or pooled.tx.gas_limit > gas_limit
        ]
        if expire:
            reachable = self.next_nonce(sender, nonce)
            latest = now - self.limits.waiting_s_max
            gone = {pooled.tx.hash for pooled in stale}
            stale += [
                pooled
                for each, pooled in queue.items()
                if each >= reachable and pooled.arrived_at_s < latest and pooled.tx.hash not in gone
            ]
        for pooled in stale:
            self._remove(pooled)
        return [pooled.tx for pooled in stale]

    def _evict_for(self, tx: Transaction, replaced: PooledTransaction | None) -> None:
        """Evict the cheapest transactions until `tx` fits. If `tx` is the cheapest, evict none and reject it."""
        limits = self.limits
        count = len(self._by_hash) + (0 if replaced else 1) - limits.transactions_max
        size = self._size_bytes + len(tx.raw) - (len(replaced.tx.raw) if replaced else 0) - limits.size_bytes_max
        if count <= 0 and size <= 0:
            return
        priority = self._priority_of_incoming(tx)
        victims: list[PooledTransaction] = []
        while count > 0 or size > 0:
            victim = self._pop_cheapest()
            if victim is not None and (victim.priority >= priority or victim.pooled.tx.sender == tx.sender):
                self._push_eviction_candidate(victim.pooled.tx.sender)
                victim = None
            if victim is None:
                for pooled in victims:
                    self._insert(pooled)
                raise InvalidTransaction("transaction underpriced")
            victims.append(victim.pooled)
            self._remove(victim.pooled)
            count -= 1
            size -= len(victim.pooled.tx.raw)

    def _priority_of_incoming(self, tx: Transaction) -> tuple[int, int]:
        nonce = self.head.state.nonce(tx.sender)
        reachable = self.next_nonce(tx.sender, nonce)
        queue = self._queues.get(tx.sender, {})
        tips = [effective_tip(queue[each].tx, self.head.base_fee) for each in range(nonce, min(reachable, tx.nonce))]
        return int(tx.nonce <= reachable), min([effective_tip(tx, self.head.base_fee), *tips])

    def _push_eviction_candidate(self, sender: bytes) -> None:
        """Make a sender's last transaction an eviction candidate; evicting only the last never opens a nonce gap.

        Its priority is lowest if it is behind a nonce gap, and otherwise the smallest tip in the sender's queue.
        """
        if self._eviction_heap is None:
            return
        queue = self._queues[sender]
        last = max(queue)
        first = min(queue)
        reachable = last - first + 1 == len(queue) and first <= self.head.state.nonce(sender)
        tip = min(effective_tip(pooled.tx, self.head.base_fee) for pooled in queue.values())
        heappush(self._eviction_heap, (int(reachable), tip, -queue[last].arrival_index, queue[last].tx.hash))

    def _pop_cheapest(self) -> "_EvictionCandidate | None":
        if self._eviction_heap is None:
            self._eviction_heap = []
            for sender in self._queues:
                self._push_eviction_candidate(sender)
        while self._eviction_heap:
            reachable, tip, _, tx_hash = heappop(self._eviction_heap)
            pooled = self._by_hash.get(tx_hash)
            if pooled is not None and max(self._queues[pooled.tx.sender]) == pooled.tx.nonce:
                return _EvictionCandidate((reachable, tip), pooled)
        return None


class _EvictionCandidate(NamedTuple):
    priority: tuple[int, int]  # (whether it is executable, smallest tip in its sender's queue)
    pooled: PooledTransaction


def authorities_of(tx: Transaction) -> tuple[bytes, ...]:
    """Return the accounts whose code the transaction sets (EIP-7702), skipping invalid signatures."""
    found = []
    for authorization in tx.authorization_list:
        try:
            found.append(authorization.authority())
        except InvalidTransaction:
            continue
    return tuple(found)
