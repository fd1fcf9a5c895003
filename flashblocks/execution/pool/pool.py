"""The transaction pool: submitted transactions that no block includes yet, served in order of their tips.

Each sender has one queue, ordered by nonce. The pool executes nothing: the builder discovers a transaction that cannot
run, and skips its sender. All limits are in `PoolLimits`, and a full pool evicts the transactions that pay least.

A preconfirmed transaction stays until its block is sealed, because its flashblock may be discarded. But nonces,
balances and limits follow the open block, so such a transaction counts against none of them.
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
    REPLACEMENT_BUMP_PERCENT,
    PoolHead,
    outbids,
    validate_not_for_live_chain,
    validate_sender,
    validate_size,
    validate_stateless,
)
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.sizes import TRANSACTION_SIZE_BYTES_MAX

SWEEP_INTERVAL_HEADS = 64
DROP_REASONS_MAX = 4_096
OVERRUNS_TRACKED_MAX = 1_024
BACKOFF_DOUBLINGS_MAX = 6
LONG_RUNNING_GAS_MIN = 4_000_000
"""From this gas limit on, a transaction may outlast a flashblock. A smaller one overruns only by bad luck."""
NO_QUEUE = SenderQueue()  # stays empty

EvictionEntry = tuple[int, int, int, bytes]  # the two parts of a priority, the negated arrival index, and the hash


class PoolLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Capacity and price limits of a transaction pool."""

    transactions_max: int = 20_000
    transactions_per_sender_max: int = 1_024
    transactions_per_delegated_sender_max: int = 4  # as on Base; geth allows one
    size_bytes_max: int = 64 << 20
    size_bytes_per_sender_max: int = 2 << 20  # geth: 64 slots of 32 KiB behind a nonce gap
    transaction_size_bytes_max: int = TRANSACTION_SIZE_BYTES_MAX
    replacement_bump_percent: int = REPLACEMENT_BUMP_PERCENT
    tip_wei_min: int = 0
    waiting_s_max: float = 3 * 3600.0  # lifetime of a transaction behind a nonce gap


class PoolCounts(msgspec.Struct, frozen=True):
    """Pool size: `pending` transactions are executable, and `queued` ones are behind a nonce gap."""

    pending: int
    queued: int
    size_bytes: int


class TransactionPool:
    """The pool of one execution client. `revision` increases with every change that can affect a builder.

    `pending_state` returns the state after the flashblocks on top of the head, or None if none are being followed.
    `pending_transactions` returns the transactions of those flashblocks.
    """

    def __init__(
        self,
        spec: ChainSpec,
        head: PoolHead,
        limits: PoolLimits | None = None,
        pending_state: Callable[[], WorldState | None] = lambda: None,
        pending_transactions: Callable[[], Iterable[Transaction]] = tuple,
    ) -> None:
        self.head = head
        self.limits = limits or PoolLimits()
        self.revision = 0
        self.pending_state = pending_state
        self.pending_transactions = pending_transactions
        self.operator_dropped: set[bytes] = set()
        """Hashes that the operator dropped since the last new head. The builder removes them from the open block."""
        self.on_dropped: Callable[[bytes, str], None] = lambda tx_hash, reason: None
        """Called with the hash and rejection message of each transaction that can never be included."""
        self._drop_reasons = BoundedDict[bytes, str](DROP_REASONS_MAX)  # rejection message by hash
        # hash → (long runs so far, head count of the next allowed one)
        self._long_run_backoff = BoundedDict[bytes, tuple[int, int]](OVERRUNS_TRACKED_MAX)
        self._oversized = BoundedDict[bytes, None](OVERRUNS_TRACKED_MAX)  # hashes, also those of bundles
        self._overruns = BoundedDict[bytes, bool](OVERRUNS_TRACKED_MAX)  # timed-out hash → known to be long-running
        self._spec = spec
        self._by_hash: dict[bytes, PooledTransaction] = {}
        self._queues: dict[bytes, SenderQueue] = {}
        self._authorities: Counter[bytes] = Counter()  # number of pooled EIP-7702 authorizations per account
        self._size_bytes = 0
        self._next_arrival_index = 0
        self._heads_seen = 0
        self._eviction_heap: list[EvictionEntry] | None = None  # built when the pool first fills
        self._preconfirmed: _PreconfirmedUsage | None = None  # counted when the pool is full

    def __len__(self) -> int:
        return len(self._by_hash)

    def __contains__(self, tx_hash: bytes) -> bool:
        return tx_hash in self._by_hash

    def get(self, tx_hash: bytes) -> Transaction | None:
        """Return the transaction with this hash, or None."""
        pooled = self._by_hash.get(tx_hash)
        return pooled.tx if pooled else None

    def is_replaced(self, tx: Transaction) -> bool:
        """Return whether the pool has another transaction with this one's sender and nonce."""
        return tx.hash not in self._by_hash and tx.nonce in self._queues.get(tx.sender, NO_QUEUE)

    def transactions(self) -> Iterator[Transaction]:
        """Iterate over all pooled transactions, in no particular order."""
        return (pooled.tx for pooled in self._by_hash.values())

    def queue(self, sender: bytes) -> list[Transaction]:
        """Return one sender's transactions in nonce order."""
        queue = self._queues.get(sender, NO_QUEUE)
        return [queue[nonce].tx for nonce in sorted(queue)]

    def next_nonce(self, sender: bytes) -> int:
        """Return the account's pending nonce: the first one that neither the open block nor the pool has."""
        return self._first_gap(sender, self._state().nonce(sender))

    def counts(self) -> PoolCounts:
        """Count the transactions that are preconfirmed or executable, and those behind a nonce gap."""
        state = self._state()
        pending = 0
        for sender, queue in self._queues.items():
            pending += len(queue) - len(queue.from_nonce(self._first_gap(sender, state.nonce(sender))))
        return PoolCounts(pending, len(self._by_hash) - pending, self._size_bytes)

    def add(self, tx: Transaction, now: float) -> None:
        """Validate a transaction and add it to the pool.

        This recovers the sender if necessary; latency-sensitive callers should recover it beforehand.

        Raises:
            InvalidTransaction: With geth's error message. The pool is unchanged.
        """
        self.reject_known(tx.hash)
        self.validate_stateless(tx)
        state = self._state()
        cost = self.head.cost(tx)
        replaced = self._queues.get(tx.sender, NO_QUEUE).get(tx.nonce)
        displaced = self._check_sender(tx, cost, replaced, state.account(tx.sender))
        authorities = authorities_of(tx)
        if any(len(self._unincluded(authority, state)) > 1 for authority in authorities):
            raise InvalidTransaction("authority already reserved")
        self._evict_for(tx, displaced, state)
        self._insert(PooledTransaction(tx, cost, now, self._next_arrival_index, authorities))
        self._next_arrival_index += 1
        self.operator_dropped.discard(tx.hash)

    def validate_stateless(self, tx: Transaction) -> None:
        """Run the checks that do not depend on the sender's account or on the pool. Raises InvalidTransaction."""
        validate_size(tx.raw, self.limits.transaction_size_bytes_max)
        validate_not_for_live_chain(tx, self._spec.chain_id, self._spec.live_chain)
        head = self.head
        validate_stateless(tx, self._spec.chain_id, head.rules, head.header.gas_limit, head.l1, self.limits.tip_wei_min)

    def best(
        self, base_fee: int, nonce_of: Callable[[bytes], int], included: Container[bytes] = ()
    ) -> BestTransactions:
        """Iterate by descending tip at `base_fee` (wei), each sender's transactions from `nonce_of(sender)` on.

        The iterator is a snapshot; transactions that arrive meanwhile appear in the next one. `nonce_of` is called only
        when a sender comes up. `included` names the hashes in the block being built: senders that have nothing else are
        left out at once.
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
        self._eviction_heap = self._preconfirmed = None
        self.operator_dropped.clear()
        self.revision += 1
        sweep = self._heads_seen % SWEEP_INTERVAL_HEADS == 0
        state = self._state() if self._queues else head.state
        for sender in list(self._queues) if sweep else set(senders):
            dropped += self._drop_stale(sender, state, now, expire=sweep)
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

    def record_oversized(self, hashes: Iterable[bytes]) -> None:
        """Record that the results of these transactions need a flashblock to themselves."""
        self._oversized.update(dict.fromkeys(hashes))

    def oversized_hashes(self) -> list[bytes]:
        """Return the transactions that are known to need a flashblock to themselves."""
        return list(self._oversized)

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
        """Assert the pool's internal invariants (for tests). Discarded flashblocks can leave a limit exceeded."""
        state = self._state()
        queued = {pooled.tx.hash: pooled for queue in self._queues.values() for pooled in queue.values()}
        assert queued == self._by_hash
        assert self._size_bytes == sum(len(pooled.tx.raw) for pooled in queued.values())
        for sender, queue in self._queues.items():
            assert queue, "empty queues must be removed"
            assert queue.cost == sum(pooled.cost for pooled in queue.values())
            assert all(pooled.tx.nonce == nonce and pooled.tx.sender == sender for nonce, pooled in queue.items())
            assert queue.size_bytes == sum(len(pooled.tx.raw) for pooled in queue.values())
            unincluded = self._unincluded(sender, state)
            assert len(unincluded) <= self.limits.transactions_per_sender_max
            assert sum(len(pooled.tx.raw) for pooled in unincluded) <= self.limits.size_bytes_per_sender_max
        assert not self.operator_dropped & self._by_hash.keys()
        assert self._authorities == Counter(each for pooled in queued.values() for each in pooled.authorities)
        preconfirmed = self._preconfirmed_usage(state)
        assert len(queued) - preconfirmed.transactions <= self.limits.transactions_max
        assert self._size_bytes - preconfirmed.size_bytes <= self.limits.size_bytes_max

    def _state(self) -> WorldState:
        """Return the state after the open block's flashblocks, or without any the head's."""
        return self.pending_state() or self.head.state

    def _first_gap(self, sender: bytes, nonce: int) -> int:
        """Return the sender's first nonce from `nonce` on that is not in the pool."""
        queue = self._queues.get(sender, NO_QUEUE)
        while nonce in queue:
            nonce += 1
        return nonce

    def _unincluded(self, sender: bytes, state: WorldState) -> list[PooledTransaction]:
        """Return the sender's transactions whose nonces `state` has not used."""
        return self._queues.get(sender, NO_QUEUE).from_nonce(state.nonce(sender))

    def _check_sender(
        self, tx: Transaction, cost: int, replaced: PooledTransaction | None, account: Account | None
    ) -> list[PooledTransaction]:
        """Return the sender's transactions that `tx` displaces: the replaced one, or at a limit the last ones.

        Those wait for `tx`, as after a reorg, so neither their size nor their cost may keep it out.

        Raises:
            InvalidTransaction: Unless the account and the limits per sender allow `tx`.
        """
        limits = self.limits
        nonce, balance = (account.nonce, account.balance) if account else (0, 0)
        queue = self._queues.get(tx.sender, NO_QUEUE)
        count = len(queue)
        queued_cost = queue.cost
        size_bytes = queue.size_bytes + len(tx.raw)
        displaced = [] if replaced is None else [replaced]

        def exceeds_limits() -> bool:
            return count >= limits.transactions_per_sender_max or size_bytes > limits.size_bytes_per_sender_max

        # The totals may include too much, but counting on every call would be slow.
        if exceeds_limits() or queued_cost + cost > balance or replaced is not None:
            others = [pooled for pooled in queue.from_nonce(nonce) if pooled is not replaced]
            others.sort(key=lambda pooled: pooled.tx.nonce)
            count = len(others)
            size_bytes = sum(len(pooled.tx.raw) for pooled in others) + len(tx.raw)
            while replaced is None and exceeds_limits() and others and others[-1].tx.nonce > tx.nonce:
                displaced.append(others.pop())
                count -= 1
                size_bytes -= len(displaced[-1].tx.raw)
            queued_cost = sum(pooled.cost for pooled in others if replaced is not None or pooled.tx.nonce < tx.nonce)
        validate_sender(tx, account, cost, queued_cost)
        if replaced is not None and not outbids(tx, replaced.tx, limits.replacement_bump_percent):
            raise InvalidTransaction("replacement transaction underpriced")
        if size_bytes > limits.size_bytes_per_sender_max:
            text = f"{size_bytes} bytes pooled for this sender, limit {limits.size_bytes_per_sender_max}"
            raise InvalidTransaction(f"account limit exceeded: {text}")
        if replaced is not None:
            return displaced
        # Any call can drain a delegated account's balance, so only its next few nonces may rely on it.
        is_delegated = (account is not None and account.code.delegate is not None) or tx.sender in self._authorities
        if is_delegated and tx.nonce >= nonce + limits.transactions_per_delegated_sender_max:
            if len(queue.from_nonce(nonce)) >= limits.transactions_per_delegated_sender_max:
                raise InvalidTransaction("in-flight transaction limit reached for delegated accounts")
            raise InvalidTransaction("gapped-nonce tx from delegated accounts")
        if count >= limits.transactions_per_sender_max:
            raise InvalidTransaction(f"account limit exceeded: {count} transactions pooled for this sender")
        return displaced

    def _insert(self, pooled: PooledTransaction) -> None:
        tx = pooled.tx
        sender = tx.sender
        self._by_hash[tx.hash] = pooled
        if sender not in self._queues:
            self._queues[sender] = SenderQueue()
        self._queues[sender].add(pooled)
        self._size_bytes += len(tx.raw)
        if pooled.authorities:
            self._authorities.update(pooled.authorities)
        self.revision += 1
        self._push_eviction_victim(sender)

    def _remove(self, pooled: PooledTransaction) -> None:
        tx = pooled.tx
        sender = tx.sender
        queue = self._queues[sender]
        queue.remove(pooled)
        del self._by_hash[tx.hash]
        self._size_bytes -= len(tx.raw)
        if pooled.authorities:
            self._authorities -= Counter(pooled.authorities)
        self._overruns.pop(tx.hash, None)
        self._long_run_backoff.pop(tx.hash, None)
        self._oversized.pop(tx.hash, None)
        self.revision += 1
        if not queue:
            del self._queues[sender]
        else:
            self._push_eviction_victim(sender)

    def _drop_invalid_after_fork(self, head: PoolHead) -> list[Transaction]:
        """Permanently drop the transactions that a newly active fork forbids, such as those above its gas cap."""
        dropped = []
        for tx in list(self.transactions()):
            try:
                # A minimum tip may be lifted again.
                validate_stateless(tx, self._spec.chain_id, head.rules, head.header.gas_limit, head.l1, tip_wei_min=0)
            except InvalidTransaction as error:
                self.drop_permanently(tx.hash, str(error))
                dropped.append(tx)
        return dropped

    def _drop_stale(self, sender: bytes, state: WorldState, now: float, *, expire: bool) -> list[Transaction]:
        queue = self._queues.get(sender)
        if queue is None:
            return []
        account = state.account(sender)
        nonce, balance = (account.nonce, account.balance) if account else (0, 0)
        sealed_nonce = nonce if state is self.head.state else self.head.state.nonce(sender)
        gas_limit = self.head.header.gas_limit
        stale = [
            pooled
            for each, pooled in queue.items()
            if each < sealed_nonce or (each >= nonce and (pooled.cost > balance or pooled.tx.gas_limit > gas_limit))
        ]
        if expire:
            reachable = self._first_gap(sender, nonce)
            latest = now - self.limits.waiting_s_max
            gone = {pooled.tx.hash for pooled in stale}
            for pooled in queue.values():
                if pooled.tx.nonce < reachable:
                    pooled.waiting_since_s = now
                elif pooled.waiting_since_s < latest and pooled.tx.hash not in gone:
                    stale.append(pooled)
        for pooled in stale:
            self._remove(pooled)
        return [pooled.tx for pooled in stale]

    def _evict_for(self, tx: Transaction, displaced: list[PooledTransaction], state: WorldState) -> None:
        """Evict `displaced`, then the cheapest until `tx` fits. If `tx` is the cheapest, evict none and reject it."""
        limits = self.limits
        count = len(self._by_hash) + 1 - len(displaced) - limits.transactions_max
        size = self._size_bytes + len(tx.raw) - sum(len(pooled.tx.raw) for pooled in displaced) - limits.size_bytes_max
        if count > 0 or size > 0:
            preconfirmed = self._preconfirmed_usage(state)
            count -= preconfirmed.transactions
            size -= preconfirmed.size_bytes
        victims = list(displaced)
        for pooled in displaced:
            self._remove(pooled)
        if count <= 0 and size <= 0:
            return
        priority = self._priority_of_incoming(tx, state)
        while count > 0 or size > 0:
            victim = self._pop_cheapest(state)
            if victim is not None and (victim.priority >= priority or _precedes(victim.pooled.tx, tx)):
                self._push_eviction_victim(victim.pooled.tx.sender)
                victim = None
            if victim is None:
                for pooled in victims:
                    self._insert(pooled)
                raise InvalidTransaction("transaction underpriced")
            victims.append(victim.pooled)
            self._remove(victim.pooled)
            count -= 1
            size -= len(victim.pooled.tx.raw)

    def _preconfirmed_usage(self, state: WorldState) -> _PreconfirmedUsage:
        """Return the share of the pool that the flashblocks up to `state` include, counting it once per flashblock."""
        if self._preconfirmed is None or self._preconfirmed.state.node is not state.node:
            sizes = [len(tx.raw) for tx in self.pending_transactions() if tx.hash in self._by_hash]
            self._preconfirmed = _PreconfirmedUsage(state, len(sizes), sum(sizes))
        return self._preconfirmed

    def _priority_of_incoming(self, tx: Transaction, state: WorldState) -> tuple[int, int]:
        nonce = state.nonce(tx.sender)
        reachable = self._first_gap(tx.sender, nonce)
        queue = self._queues.get(tx.sender, NO_QUEUE)
        tips = [effective_tip(queue[each].tx, self.head.base_fee) for each in range(nonce, min(reachable, tx.nonce))]
        return int(tx.nonce <= reachable), min([effective_tip(tx, self.head.base_fee), *tips])

    def _eviction_entry(self, sender: bytes, state: WorldState) -> EvictionEntry | None:
        """Rank a sender's last transaction, unless it is preconfirmed; evicting only the last never opens a nonce gap.

        Its priority is lowest if it is behind a nonce gap, and otherwise the smallest tip that the sender has waiting.
        """
        queue = self._queues[sender]
        nonce = state.nonce(sender)
        last = queue[max(queue)]
        if not (waiting := queue.from_nonce(nonce)):
            return None
        reachable = last.tx.nonce - nonce + 1 == len(waiting)
        tip = min(effective_tip(pooled.tx, self.head.base_fee) for pooled in waiting)
        return int(reachable), tip, -last.arrival_index, last.tx.hash

    def _push_eviction_victim(self, sender: bytes) -> None:
        if self._eviction_heap is not None and (entry := self._eviction_entry(sender, self._state())) is not None:
            heappush(self._eviction_heap, entry)

    def _pop_cheapest(self, state: WorldState) -> _EvictionVictim | None:
        if self._eviction_heap is None:
            self._eviction_heap = sorted(filter(None, (self._eviction_entry(each, state) for each in self._queues)))
        while self._eviction_heap:
            entry = heappop(self._eviction_heap)
            pooled = self._by_hash.get(entry[-1])
            if pooled is None or max(self._queues[pooled.tx.sender]) != pooled.tx.nonce:
                continue
            current = self._eviction_entry(pooled.tx.sender, state)
            if current == entry:
                return _EvictionVictim(entry[:2], pooled)
            if current is not None:  # a flashblock has raised its priority
                heappush(self._eviction_heap, current)
        return None


class _PreconfirmedUsage(NamedTuple):
    state: WorldState
    transactions: int
    size_bytes: int


class _EvictionVictim(NamedTuple):
    priority: tuple[int, int]  # (whether it is executable, smallest tip in its sender's queue)
    pooled: PooledTransaction


def _precedes(earlier: Transaction, tx: Transaction) -> bool:
    return earlier.sender == tx.sender and earlier.nonce < tx.nonce


def authorities_of(tx: Transaction) -> tuple[bytes, ...]:
    """Return the accounts whose code the transaction sets (EIP-7702), skipping invalid signatures."""
    found = []
    for authorization in tx.authorization_list:
        try:
            found.append(authorization.authority())
        except InvalidTransaction:
            continue
    return tuple(found)
