"""Spans of the components that accept transactions: the root, from send to preconfirmation, and the admission.

Exactly one process records the root of a transaction's trace: the rpc-node that accepted it, or the ingress if no
rpc-node was involved. The ingress can tell because the rpc-node's calls carry that trace's `traceparent`.
"""

import asyncio
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from opentelemetry.trace import SpanKind

from flashblocks.tracing import names
from flashblocks.tracing.context import (
    REQUESTED_PER_FLASHBLOCK_MAX,
    SLOW_S,
    TraceContext,
    is_forwarded_request,
    parse_frame_context,
    parse_traceparent,
    stage_span,
    transaction_root,
)
from flashblocks.tracing.delays import Arrival, DelayTracker, NonceArrival, SignedTransaction, Submission
from flashblocks.tracing.event_links import EventLinks
from flashblocks.tracing.peer_waits import PeerWaits
from flashblocks.tracing.sampling import DROPPED, KEPT_AT_ONCE_MAX, ORDINARY, REJECTED, SLOW, UNDECODED, TraceBudget
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import MESSAGING, StageRecorder, jsonrpc_attributes
from flashblocks.tracing.tracer import new_trace
from flashblocks.tracing.waits import DELAYED_S
from flashblocks.wire.bounded_dict import BoundedDict

WAITING_MAX = 16_384
WAITING_S_MAX = 720.0  # longer than the ingress takes to drop a transaction that cannot run, and to report why
WAITING_REPORT_INTERVAL_S = 1.0
SUBMISSIONS_MAX = 4_096  # as many as can be on their way to acceptance
UNLISTED_PER_FLASHBLOCK_MAX = 64
CALLER_RECORDS_ROOT = "\0ours"
"""Passed in place of a traceparent to say that the caller records the root span. No HTTP header can have this value."""


class PendingSend(msgspec.Struct, gc=False):
    """An accepted transaction that has not yet appeared in a flashblock."""

    start: float  # the arrival of its request, or of the earliest of several
    call_start: float  # identifies the call that created this entry
    end: float
    records_root: bool
    parent: TraceContext | None
    is_requested: bool = False  # whether the sender asked for a trace, with a sampled traceparent
    forwarded: float | None = None
    submission: Submission | None = None
    latest_nonce: NonceArrival | None = None  # once it is included


class _Kind(NamedTuple):
    """What decides how often a transaction is sampled."""

    name: str
    is_requested: bool


class SendTrace:
    """Records the spans of the transactions that an rpc-node or an ingress accepts. Tracks at most WAITING_MAX.

    A flashblock's frame lists the transactions to trace. Without such a list, as in a fallback block or a third-party
    stream, all sampled transactions are traced, up to UNLISTED_PER_FLASHBLOCK_MAX.
    """

    def __init__(self, stages: StageRecorder, span_name: str) -> None:
        self._stages = stages
        self.peer_waits = PeerWaits(stages.tracer)
        self.event_links = EventLinks(stages.tracer)
        self._span_name = span_name  # name of the span from the request to its response
        self._waiting: OrderedDict[bytes, PendingSend] = OrderedDict()
        self._submissions = BoundedDict[bytes, Submission](SUBMISSIONS_MAX)
        self._budgets = {False: TraceBudget(), True: TraceBudget()}  # by `is_requested`
        self._untraced = Counter[_Kind]()  # transactions that no root stands for yet
        self._delays = DelayTracker(stages.tracer.instance)
        self.on_flashblock = self._delays.on_flashblock  # called before `on_included`
        self._reported_waiting = 0

    async def run(self) -> None:
        """Report the waiting transactions until cancelled. They have no other span until they end."""
        while self._stages.tracer.enabled:
            await asyncio.sleep(WAITING_REPORT_INTERVAL_S)
            self.report_waiting(time.time())
            self.event_links.record_queued()

    def report_waiting(self, now: float) -> None:
        """Record how many transactions have waited for more than SLOW_S, and once that none does any more."""
        self._evict_expired(now)
        starts = [sent.start for sent in self._waiting.values() if sent.records_root and now - sent.start > SLOW_S]
        if starts or self._reported_waiting:
            attributes = {names.TRANSACTIONS: len(starts)}
            self._stages.tracer.record_standalone(names.WAITING, min(starts, default=now), now, attributes)
        self._reported_waiting = len(starts)

    def on_submitted(self, transaction: SignedTransaction, arrival: Arrival) -> None:
        """Record a client's transaction once it is decoded, before it is accepted or rejected."""
        submission = Submission(transaction.sender, transaction.nonce, transaction.max_fee_per_gas, arrival)
        self._submissions[transaction.hash] = submission
        sent = self._waiting.get(transaction.hash)
        if sent is not None and sent.records_root and arrival.at < sent.start:  # a retry was read before the original
            sent.start = arrival.at
            sent.submission = submission

    def on_accepted(self, tx_hash: bytes, start: float, end: float, traceparent: str) -> None:
        """Start tracking an accepted transaction. `traceparent` is the caller's header."""
        if tx_hash not in self._waiting:
            self._waiting[tx_hash] = self._create_entry(tx_hash, start, end, traceparent)
        self._evict_expired(end)

    def is_requested(self, tx_hash: bytes) -> bool:
        """Return whether the sender of a waiting transaction asked for a trace."""
        sent = self._waiting.get(tx_hash)
        return sent is not None and sent.is_requested

    def on_responded(self, tx_hash: bytes, now: float) -> None:
        """Record the time at which the caller received its response."""
        sent = self._waiting.get(tx_hash)
        if sent is not None:
            sent.end = now

    def on_forwarded(self, tx_hash: bytes, now: float) -> None:
        """Record the time at which the ingress first accepted a transaction from this rpc-node."""
        sent = self._waiting.get(tx_hash)
        if sent is not None and sent.forwarded is None:
            sent.forwarded = now

    def on_rejected(self, tx_hash: bytes, start: float, end: float, traceparent: str, error: str) -> None:
        """Record a rejected transaction in a separate trace, within the budget for its kind.

        The transaction's own trace is reserved for a later attempt that may be accepted. `tx_hash` is empty if the
        input was not decoded.
        """
        waiting = self._waiting.get(tx_hash)
        if waiting is not None and waiting.call_start == start:  # otherwise it belongs to an earlier, accepted call
            del self._waiting[tx_hash]
        sent = self._create_entry(tx_hash, start, end, traceparent)
        kind = REJECTED if tx_hash or sent.is_requested else UNDECODED
        if sent.records_root and (attributes := self._sample_error(sent, kind, end, error)):
            trace = new_trace()
            self._record_root(trace, sent, end, end, {**attributes, **_identify(tx_hash, sent)}, error)
            self.peer_waits.record(tx_hash, trace, is_final=False)

    def on_included(
        self, context_text: str, number: int, index: int | None, hashes: Iterable[bytes], arrived: float, now: float
    ) -> None:
        """Finish the traces of transactions in a flashblock that the rpc-node has executed or the ingress has read."""
        context = parse_frame_context(context_text)
        listed = frozenset(() if context is None else context.transactions)
        left = UNLISTED_PER_FLASHBLOCK_MAX if context is None else 0
        requested_left = REQUESTED_PER_FLASHBLOCK_MAX if context is None else 0
        included = {tx_hash: sent for tx_hash in hashes if (sent := self._waiting.pop(tx_hash, None)) is not None}
        # A transaction that was slow for the ingress was even slower for the rpc-node, which thus records the root.
        slow = {tx_hash: now - sent.start for tx_hash, sent in included.items() if now - sent.start > SLOW_S}
        kept = listed.union(self._budgets[False].select_slow(slow, now, KEPT_AT_ONCE_MAX))
        traced: list[tuple[bytes, PendingSend, _Kind]] = []
        untraced = Counter[_Kind]()
        for tx_hash, sent in included.items():
            if sent.submission is not None:
                sent.latest_nonce = self._delays.on_included(sent.submission)
            own_kind = _Kind(SLOW if tx_hash in slow else ORDINARY, sent.is_requested)
            unlisted = left > 0 and sent.records_root and self._is_sampled(tx_hash)
            requested = sent.is_requested and requested_left > 0
            recorded = tx_hash in kept or unlisted or requested
            trace = transaction_root(tx_hash) if recorded else None
            self._stages.observe(self._total_stage, now - sent.start, trace)
            if self._span_name == names.SEND:
                self._stages.observe(names.PRECONFIRM, now - arrived, trace)
            else:
                self._stages.observe(self._span_name, sent.end - sent.start, trace)
            if recorded:
                left = left - 1
                requested_left = requested_left - requested
                traced.append((tx_hash, sent, own_kind))
            elif sent.records_root:
                untraced[own_kind] += 1
        for own_kind, count in untraced.items():
            self._count_untraced(own_kind, count)
        # Some kinds are sampled more often, so a transaction stands only for the untraced ones of its own kind.
        roots = Counter(own_kind for _, sent, own_kind in traced if sent.records_root)
        weights = {own_kind: 1 + self._untraced.pop(own_kind, 0) / count for own_kind, count in roots.items()}
        for tx_hash, sent, own_kind in traced:
            attributes: dict[str, Attribute] = {
                names.BLOCK_NUMBER: number,
                names.OUTCOME: "ok" if index is not None else "sealed without a flashblock",
            }
            if index is not None:
                attributes[names.FLASHBLOCK_INDEX] = index
            if weights.get(own_kind, 1) > 1:
                attributes[names.SAMPLE_WEIGHT] = weights[own_kind]
            self._record(tx_hash, sent, arrived, now, attributes, None)
            if self._span_name == names.SEND and self._stages.tracer.enabled:
                kind, messaging = MESSAGING[names.PRECONFIRM]
                trace = transaction_root(tx_hash)
                self._stages.tracer.record_span(
                    stage_span(trace, names.FAN_OUT, context.build) if context and tx_hash in listed else trace,
                    names.PRECONFIRM,
                    arrived,
                    now,
                    {**attributes, **messaging, names.TX_HASH: "0x" + tx_hash.hex()},
                    kind=kind,
                    links=[] if context is None else [context.build],
                )
        self.event_links.record_queued()

    def on_dropped(self, tx_hash: bytes, now: float, reason: str) -> None:
        """Record that an accepted transaction was dropped, within the budget for its kind."""
        sent = self._waiting.pop(tx_hash, None)
        if sent is not None and (attributes := self._sample_error(sent, DROPPED, now, reason)):
            self._record(tx_hash, sent, now, now, attributes, reason)

    def _sample_error(self, sent: PendingSend, name: str, now: float, error: str) -> dict[str, Attribute] | None:
        """Return the attributes of a rejected or dropped transaction, or count it if it is not to be traced."""
        kind = _Kind(name, sent.is_requested)
        if self._stages.tracer.enabled and self._budgets[sent.is_requested].try_spend(name, now):
            untraced = self._untraced.pop(kind, 0) if sent.records_root else 0
            return {names.OUTCOME: error} | ({names.SAMPLE_WEIGHT: 1 + untraced} if untraced else {})
        if sent.records_root:
            self._count_untraced(kind, 1)
        return None

    def _count_untraced(self, kind: _Kind, count: int) -> None:
        self._untraced[kind] += count
        self._stages.untraced.labels(kind.name).inc(count)

    def _is_sampled(self, tx_hash: bytes) -> bool:
        tracer = self._stages.tracer
        return tracer.samples_all or tracer.apply_sampler(transaction_root(tx_hash)).sampled

    @property
    def _total_stage(self) -> str:
        return "send to preconfirmed" if self._span_name == names.SEND else "admit to streamed"

    def _evict_expired(self, now: float) -> None:
        """Evict transactions that exceed the age or count limit, and record them as errors."""
        while self._waiting:
            oldest = next(iter(self._waiting))
            sent = self._waiting[oldest]
            if len(self._waiting) <= WAITING_MAX and now - sent.start < WAITING_S_MAX:
                return
            if sent.records_root:
                self.on_dropped(oldest, now, names.TRANSACTION_LOST)
            else:
                del self._waiting[oldest]

    def _create_entry(self, tx_hash: bytes, start: float, end: float, traceparent: str) -> PendingSend:
        if traceparent == CALLER_RECORDS_ROOT:
            return PendingSend(start, start, end, False, None)
        caller = parse_traceparent(traceparent)
        is_requested = caller is not None and caller.sampled and self._stages.tracer.follows_callers
        if caller is not None and caller.trace_id == transaction_root(tx_hash).trace_id:
            is_requested = is_requested and is_forwarded_request(tx_hash, traceparent)
            return PendingSend(start, start, end, False, None, is_requested)
        submission = self._submissions.get(tx_hash)
        arrived = start if submission is None else min(start, submission.arrival.at)
        return PendingSend(arrived, start, end, True, caller, is_requested, submission=submission)

    def _record_root(
        self,
        root: TraceContext,
        sent: PendingSend,
        waited_until: float,
        end: float,
        attributes: dict[str, Attribute],
        error: str | None,
    ) -> None:
        """Record the root span and its waits. If the sender asked for the trace, make its own trace lead there."""
        tracer = self._stages.tracer
        waits = list(self._delays.find_waits(sent.start, waited_until, sent.submission, sent.latest_nonce))
        for wait in waits:
            wait.record(tracer, root)
            if wait.cause == names.FAILOVER:
                attributes[names.FAILOVER_EPOCH] = wait.attributes[names.FAILOVER_EPOCH]
        if waits or end - sent.start >= DELAYED_S:
            self.event_links.on_delayed(root, sent.start, end)
        caller = sent.parent
        if caller is not None and sent.is_requested:
            label = {**attributes, names.STAGE: names.LABEL}
            tracer.record_span(caller, names.LINK_TO_SEND, sent.start, end, label, error=error, links=[root])
            attributes = {**attributes, names.CALLER_TRACE_ID: f"{caller.trace_id:032x}"}
        links = [] if caller is None else [caller]
        tracer.record_root(
            root, names.SEND, sent.start, end, attributes, kind=SpanKind.SERVER, error=error, links=links
        )

    def _record(
        self,
        tx_hash: bytes,
        sent: PendingSend,
        waited_until: float,
        end: float,
        attributes: dict[str, Attribute],
        error: str | None,
    ) -> None:
        tracer = self._stages.tracer
        if not tracer.enabled:
            return
        trace = transaction_root(tx_hash)
        attributes = {**attributes, **_identify(tx_hash, sent)}
        if sent.records_root:
            self._record_root(trace, sent, waited_until, end, attributes, error)
        if self._span_name != names.SEND:
            kind, own = SpanKind.SERVER, stage_span(trace, self._span_name)
            tracer.record_span(
                trace, self._span_name, sent.start, sent.end, attributes, kind=kind, error=error, span_context=own
            )
        self.peer_waits.record(tx_hash, trace if self._span_name == names.SEND else stage_span(trace, self._span_name))
        if sent.forwarded is not None:
            tracer.record_span(trace, names.RECEIVE_AND_FORWARD, sent.start, sent.forwarded, {names.STAGE: names.LABEL})


def _identify(tx_hash: bytes, sent: PendingSend) -> dict[str, Attribute]:
    """Return the attributes of a send, and of its transaction as far as that was decoded."""
    attributes = jsonrpc_attributes(names.SEND)
    if tx_hash:
        attributes[names.TX_HASH] = "0x" + tx_hash.hex()
    if sent.submission is not None:
        attributes[names.TX_SENDER] = "0x" + sent.submission.sender.hex()
    return attributes
