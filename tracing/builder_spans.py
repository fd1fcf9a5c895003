"""The builder's spans: each flashblock's build, and each traced transaction's pool wait and inclusion.

The builder decides which transactions of a flashblock are traced, and the frame carries that decision.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import NamedTuple

from flashblocks.tracing import names
from flashblocks.tracing.context import (
    REQUESTED_PER_FLASHBLOCK_MAX,
    TRACED_TRANSACTIONS_MAX,
    FrameContext,
    TraceContext,
    block_root,
    flashblock_span,
    is_forwarded_request,
    parse_traceparent,
    stage_span,
    transaction_root,
)
from flashblocks.tracing.sampling import TraceBudget
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder, flashblock_attributes
from flashblocks.tracing.waits import WAIT_S_MIN, Wait
from flashblocks.wire.bounded_dict import BoundedDict

SAMPLED_PER_FLASHBLOCK_MAX = 16
FAILOVER_PER_FLASHBLOCK_MAX = 64
SLOW_POOL_WAIT_S = 1.0
FAILOVER_FLASHBLOCKS = 10
"""Number of flashblocks after a takeover whose transactions are traced beyond the usual limit."""
PROPAGATION_S = 0.2
"""How long a flashblock's span extends past its build, to cover validation, commit and delivery to all nodes."""
ARRIVALS_MAX = 8192
BUILDS_TRACKED_MAX = 32


@dataclass(eq=False)
class _Build:
    """A flashblock that is built but not yet published."""

    start: float
    end: float
    span: TraceContext
    traced: Sequence[bytes]


class _Published(NamedTuple):
    """A published flashblock with traced transactions, whose commit this builder has not seen yet."""

    payload_id: bytes
    number: int
    flashblock_index: int
    at: float
    build: _Build


class _PooledTransaction:
    """A transaction in the pool. `since` is when it arrived, or when a flashblock containing it was last published."""

    __slots__ = ("is_requested", "since", "traced")

    def __init__(self, since: float, *, is_requested: bool) -> None:
        self.since = since
        self.is_requested = is_requested
        self.traced = False


class BuildTrace:
    """Records the spans of one builder. Tracks at most ARRIVALS_MAX transactions and evicts the oldest.

    A transaction is tracked until it is in a block, not just in a flashblock. A flashblock that is published too late
    is never committed, and its transactions are included again in the next block.
    """

    def __init__(self, stages: StageRecorder, chain_id: int) -> None:
        self._stages = stages
        self._chain_id = chain_id
        self._arrivals = BoundedDict[bytes, _PooledTransaction](ARRIVALS_MAX)
        self._builds = BoundedDict[tuple[bytes, int], _Build](BUILDS_TRACKED_MAX)
        self._uncommitted = deque[_Published](maxlen=BUILDS_TRACKED_MAX)
        self._failover_left = 0
        self._budget = TraceBudget()
        self._last_full_at = 0.0
        self._request: TraceContext | None = None

    def on_transaction_received(self, tx_hash: bytes, now: float, traceparent: str = "") -> None:
        """Track a transaction forwarded with `traceparent` by a component that records its root span.

        Other transactions are not traced.
        """
        if self._stages.tracer.enabled and tx_hash not in self._arrivals:
            is_requested = self._stages.tracer.follows_callers and is_forwarded_request(tx_hash, traceparent)
            self._arrivals[tx_hash] = _PooledTransaction(now, is_requested=is_requested)

    def on_transactions_included(self, *hashes: bytes) -> None:
        """Stop tracking transactions that are now in a block."""
        for tx_hash in self._arrivals.keys() & hashes:
            del self._arrivals[tx_hash]

    def on_block_requested(self, traceparent: str) -> None:
        """Record the call that starts a block, which is the parent of its flashblocks."""
        self._request = parse_traceparent(traceparent)

    def on_takeover(self) -> None:
        """Record that this builder is continuing a block that another builder started."""
        self._failover_left = FAILOVER_FLASHBLOCKS

    def on_built(
        self,
        payload_id: bytes,
        number: int,
        index: int,
        start: float,
        end: float,
        hashes: Sequence[bytes],
        *,
        quiet: bool = False,
    ) -> str:
        """Record a flashblock's build and return the trace context for its frame (empty if tracing is off).

        `quiet` marks an empty 200 ms block, for which no component records spans.
        """
        stages = self._stages
        root = block_root(self._chain_id, payload_id)
        if not self._failover_left:
            root = root._replace(sampled=False) if quiet else stages.tracer.apply_sampler(root)
        stages.observe(names.BUILD, end - start, root)
        if not stages.tracer.enabled:
            return ""
        attributes = flashblock_attributes(number, index, payload_id, "ok") | {names.TRANSACTIONS: len(hashes)}
        span = stages.tracer.new_span_context(root)
        flashblock_context = flashblock_span(span)
        name = f"{names.FLASHBLOCK} {index}"
        span_end = end + PROPAGATION_S
        parent = self._request if self._request is not None and self._request.trace_id == root.trace_id else root
        stages.tracer.record_derived_span(
            parent, flashblock_context, name, start, span_end, attributes | {names.STAGE: names.FLASHBLOCK}
        )
        stages.tracer.record_stage(flashblock_context, names.BUILD, start, end, attributes, span_context=span)
        traced = self._select_traced(hashes, start)
        self._builds[payload_id, index] = _Build(start, end, span, traced)
        return FrameContext(span, tuple(traced)).text

    def on_published(
        self, payload_id: bytes, number: int, index: int, hashes: Sequence[bytes], now: float, *, is_full: bool = False
    ) -> None:
        """Record the pool and inclusion spans of the transactions in a published flashblock.

        It `is_full` if the builder has left out transactions for lack of room or time.
        """
        build = self._builds.pop((payload_id, index), None)
        if build is None:
            return
        last_full_at = self._last_full_at
        if is_full:
            self._last_full_at = now
        if self._failover_left and index:
            self._failover_left -= 1
        if build.traced:
            self._uncommitted.append(_Published(payload_id, number, index, now, build))
        traced = frozenset(build.traced)
        for tx_hash in hashes:
            waiting = self._arrivals.get(tx_hash)
            if waiting is None:
                continue
            since = waiting.since
            waiting.since = now
            # A transaction that arrived during the build has no pool wait.
            started = max(since, build.start)
            waiting.traced |= tx_hash in traced
            trace = transaction_root(tx_hash) if waiting.traced else None
            self._stages.observe(names.POOL, started - since, trace)
            self._stages.observe(names.INCLUDE, now - started, trace)
            if trace is None:
                continue
            attributes: dict[str, Attribute] = flashblock_attributes(number, index, payload_id, "ok")
            attributes[names.TX_HASH] = "0x" + tx_hash.hex()
            tracer = self._stages.tracer
            admit = stage_span(trace, names.ADMIT)
            own = stage_span(trace, names.INCLUDE, build.span)
            pool = tracer.record_span(admit, names.POOL, since, started, attributes)
            tracer.record_group(pool, since, started)
            if last_full_at - since >= WAIT_S_MIN:
                Wait(names.FULL_FLASHBLOCKS, "room in a flashblock", since, last_full_at).record(tracer, pool)
            tracer.record_span(admit, names.INCLUDE, started, now, attributes, links=[build.span], span_context=own)

    def on_committed(self, payload_id: bytes, index: int) -> None:
        """Record that a flashblock which this builder published was committed."""
        for each in tuple(self._uncommitted):
            if (each.payload_id, each.flashblock_index) == (payload_id, index):
                self._uncommitted.remove(each)

    def on_sealed(self, number: int) -> None:
        """Mark the inclusions up to this block that had no commit, such as those of a leader that has failed."""
        while self._uncommitted and self._uncommitted[0].number <= number:
            each = self._uncommitted.popleft()
            attributes = flashblock_attributes(each.number, each.flashblock_index, each.payload_id, "unknown")
            for tx_hash in each.build.traced:
                include = stage_span(transaction_root(tx_hash), names.INCLUDE, each.build.span)
                self._stages.tracer.record_stage(include, names.COMMIT_NOT_SEEN, each.at, each.at, attributes)

    def _select_traced(self, hashes: Sequence[bytes], now: float) -> list[bytes]:
        """Select the transactions to trace among those that have a root span.

        Transactions that already have spans from an uncommitted flashblock come first, and those whose senders asked
        for a trace second. Then come the slow ones, and the sampled ones with the smallest hashes, or nearly all after
        a failover. The sampler applies only to ordinary transactions.
        """
        known = [(tx_hash, waiting) for tx_hash in hashes if (waiting := self._arrivals.get(tx_hash)) is not None]
        chosen = [tx_hash for tx_hash, waiting in known if waiting.traced]
        usual_max = max(0, SAMPLED_PER_FLASHBLOCK_MAX - len(chosen))
        new = sorted(((tx_hash, waiting) for tx_hash, waiting in known if not waiting.traced), key=itemgetter(0))
        chosen += [tx_hash for tx_hash, waiting in new if waiting.is_requested][:REQUESTED_PER_FLASHBLOCK_MAX]
        waits_s = {tx_hash: now - waiting.since for tx_hash, waiting in new if not waiting.is_requested}
        slow = {tx_hash: waited_s for tx_hash, waited_s in waits_s.items() if waited_s > SLOW_POOL_WAIT_S}
        chosen += self._budget.select_slow(slow, now, max(0, TRACED_TRANSACTIONS_MAX - len(chosen)))
        if self._failover_left:
            chosen += [tx_hash for tx_hash, _ in new[:FAILOVER_PER_FLASHBLOCK_MAX]]
        else:
            chosen += [tx_hash for tx_hash in waits_s if tx_hash not in slow and self._is_sampled(tx_hash)][:usual_max]
        return list(dict.fromkeys(chosen))[:TRACED_TRANSACTIONS_MAX]

    def _is_sampled(self, tx_hash: bytes) -> bool:
        tracer = self._stages.tracer
        return tracer.samples_all or tracer.apply_sampler(transaction_root(tx_hash)).sampled
