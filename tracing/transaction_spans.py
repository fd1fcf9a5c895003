"""Spans of the components that accept transactions: the root, from send to preconfirmation, and the admission.

Exactly one process records the root of a transaction's trace: the rpc-node that accepted it, or the ingress if no
rpc-node was involved. The ingress can tell because the rpc-node's calls carry that trace's `traceparent`.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from opentelemetry.trace import SpanKind

from flashblocks.tracing import names
from flashblocks.tracing.context import (
    REQUESTED_PER_FLASHBLOCK_MAX,
    SLOW_S,
    TraceContext,
    failover_root,
    is_forwarded_request,
    parse_frame_context,
    parse_traceparent,
    stage_span,
    transaction_root,
)
from flashblocks.tracing.peer_waits import PeerWaits
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import MESSAGING, StageRecorder, jsonrpc_attributes
from flashblocks.tracing.tracer import new_trace
from flashblocks.wire.payload_id import payload_era

WAITING_MAX = 16_384
WAITING_S_MAX = 720.0  # longer than the ingress takes to drop a transaction that cannot run, and to report why
WAITING_REPORT_INTERVAL_S = 1.0
FAILOVERS_TRACKED_MAX = 16
UNLISTED_PER_FLASHBLOCK_MAX = 64
ERRORS_PER_S_MAX = 50
SLOW_PER_FLASHBLOCK_MAX = 16
CALLER_RECORDS_ROOT = "\0ours"
"""Passed in place of a traceparent to say that the caller records the root span. No HTTP header can have this value."""


class PendingSend(msgspec.Struct, gc=False):
    """An accepted transaction that has not yet appeared in a flashblock."""

    start: float
    end: float
    records_root: bool
    parent: TraceContext | None
    is_requested: bool = False  # whether the sender asked for a trace, with a sampled traceparent
    forwarded: float | None = None


class _Kind(NamedTuple):
    """What decides how often a transaction is sampled."""

    is_slow: bool
    is_requested: bool


class _Failover(NamedTuple):
    """The pause in the stream before the first flashblock of `epoch`."""

    start: float
    end: float
    epoch: int
    trace: TraceContext


class SendTrace:
    """Records the spans of the transactions that an rpc-node or an ingress accepts. Tracks at most WAITING_MAX.

    A flashblock's frame lists the transactions to trace. Without such a list, as in a fallback block or a third-party
    stream, all sampled transactions are traced, up to UNLISTED_PER_FLASHBLOCK_MAX.
    """

    def __init__(self, stages: StageRecorder, span_name: str) -> None:
        self._stages = stages
        self.peer_waits = PeerWaits(stages.tracer)
        self._span_name = span_name  # name of the span from the request to its response
        self._waiting: OrderedDict[bytes, PendingSend] = OrderedDict()
        self._error_windows = {False: (0, 0), True: (0, 0)}  # by `is_requested`: (second, errors in that second)
        self._untraced = Counter[_Kind]()  # included transactions that no root stands for yet
        self._newest = (0, 0, 0.0)  # the epoch, the era and the arrival of the newest flashblock
        self._failovers: deque[_Failover] = deque(maxlen=FAILOVERS_TRACKED_MAX)
        self._reported_waiting = 0

    async def run(self) -> None:
        """Report the waiting transactions until cancelled. They have no other span until they end."""
        while self._stages.tracer.enabled:
            await asyncio.sleep(WAITING_REPORT_INTERVAL_S)
            self.report_waiting(time.time())

    def report_waiting(self, now: float) -> None:
        """Record how many transactions have waited for more than SLOW_S, and once that none does any more."""
        self._evict_expired(now)
        starts = [sent.start for sent in self._waiting.values() if sent.records_root and now - sent.start > SLOW_S]
        if starts or self._reported_waiting:
            attributes = {names.TRANSACTIONS: len(starts)}
            self._stages.tracer.record_standalone(names.WAITING, min(starts, default=now), now, attributes)
        self._reported_waiting = len(starts)

    def on_flashblock(self, chain_id: int, epoch: int, payload_id: bytes, arrived: float) -> None:
        """Record a new flashblock, before its transactions. A new epoch without a rewind shows a failover."""
        last_epoch, last_era, last_arrived = self._newest
        era = payload_era(payload_id)
        if 0 < last_epoch < epoch and era == last_era:
            self._failovers.append(_Failover(last_arrived, arrived, epoch, failover_root(chain_id, epoch)))
        self._newest = max(epoch, last_epoch), era, arrived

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
        """Record a rejected transaction in a separate trace, regardless of sampling, up to ERRORS_PER_S_MAX.

        The transaction's own trace is reserved for a later attempt that may be accepted. `tx_hash` is empty if the
        input was not decoded.
        """
        waiting = self._waiting.get(tx_hash)
        if waiting is not None and waiting.start == start:  # otherwise the entry belongs to an earlier, accepted call
            del self._waiting[tx_hash]
        sent = self._create_entry(tx_hash, start, end, traceparent)
        if self._may_record_error(sent, end) and self._stages.tracer.enabled and sent.records_root:
            attributes: dict[str, Attribute] = {**jsonrpc_attributes(names.SEND), names.OUTCOME: error}
            if tx_hash:
                attributes[names.TX_HASH] = "0x" + tx_hash.hex()
            trace = new_trace()
            self._record_root(trace, sent, end, attributes, error)
            self.peer_waits.record(tx_hash, trace, is_final=False)

    def on_rejected_early(self, tx_hash: bytes, now: float, traceparent: str, error: str) -> None:
        """Record a transaction that an rpc-node rejects without forwarding it, if its sender asked for a trace."""
        if self._create_entry(tx_hash, now, now, traceparent).is_requested:
            self.on_rejected(tx_hash, now, now, traceparent, error)

    def on_included(
        self, context_text: str, number: int, index: int | None, hashes: Iterable[bytes], arrived: float, now: float
    ) -> None:
        """Finish the traces of transactions in a flashblock that the rpc-node has executed or the ingress has read."""
        context = parse_frame_context(context_text)
        listed = frozenset(() if context is None else context.transactions)
        left = UNLISTED_PER_FLASHBLOCK_MAX if context is None else 0
        slow_left = SLOW_PER_FLASHBLOCK_MAX
        requested_left = REQUESTED_PER_FLASHBLOCK_MAX if context is None else 0
        traced: list[tuple[bytes, PendingSend, _Kind]] = []
        for tx_hash in hashes:
            sent = self._waiting.pop(tx_hash, None)
            if sent is None:
                continue
            # A transaction that was slow for the ingress was even slower for the rpc-node, which thus records the root.
            is_slow = now - sent.start > SLOW_S
            slow = is_slow and slow_left > 0
            unlisted = left > 0 and sent.records_root and self._is_sampled(tx_hash)
            requested = sent.is_requested and requested_left > 0
            recorded = tx_hash in listed or unlisted or slow or requested
            trace = transaction_root(tx_hash) if recorded else None
            self._stages.observe(self._total_stage, now - sent.start, trace)
            if self._span_name == names.SEND:
                self._stages.observe(names.PRECONFIRM, now - arrived, trace)
            else:
                self._stages.observe(self._span_name, sent.end - sent.start, trace)
            if recorded:
                left = left - 1
                slow_left = slow_left - slow
                requested_left = requested_left - requested
                traced.append((tx_hash, sent, _Kind(is_slow, sent.is_requested)))
            else:
                self._untraced[_Kind(is_slow, sent.is_requested)] += sent.records_root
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
            self._record(tx_hash, sent, now, attributes, None)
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

    def on_dropped(self, tx_hash: bytes, now: float, reason: str) -> None:
        """Record that an accepted transaction was dropped, regardless of sampling, up to ERRORS_PER_S_MAX."""
        sent = self._waiting.pop(tx_hash, None)
        if sent is not None and self._may_record_error(sent, now):
            self._record(tx_hash, sent, now, {names.OUTCOME: reason}, reason)

    def _may_record_error(self, sent: PendingSend, now: float) -> bool:
        second, count = self._error_windows[sent.is_requested]
        count = count + 1 if second == int(now) else 1
        self._error_windows[sent.is_requested] = int(now), count
        return count <= ERRORS_PER_S_MAX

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
            del self._waiting[oldest]
            if sent.records_root:
                self._record(oldest, sent, now, {names.OUTCOME: names.TRANSACTION_LOST}, names.TRANSACTION_LOST)

    def _create_entry(self, tx_hash: bytes, start: float, end: float, traceparent: str) -> PendingSend:
        if traceparent in ("", CALLER_RECORDS_ROOT):
            return PendingSend(start, end, not traceparent, None)
        caller = parse_traceparent(traceparent)
        is_requested = caller is not None and caller.sampled and self._stages.tracer.follows_callers
        if caller is not None and caller.trace_id == transaction_root(tx_hash).trace_id:
            return PendingSend(start, end, False, None, is_requested and is_forwarded_request(tx_hash, traceparent))
        return PendingSend(start, end, True, caller, is_requested)

    def _record_root(
        self, root: TraceContext, sent: PendingSend, end: float, attributes: dict[str, Attribute], error: str | None
    ) -> None:
        """Record the root span. If the sender asked for the trace, make its own trace lead there."""
        tracer = self._stages.tracer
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
        self, tx_hash: bytes, sent: PendingSend, end: float, attributes: dict[str, Attribute], error: str | None
    ) -> None:
        tracer = self._stages.tracer
        if not tracer.enabled:
            return
        trace = transaction_root(tx_hash)
        attributes = {**attributes, **jsonrpc_attributes(names.SEND), names.TX_HASH: "0x" + tx_hash.hex()}
        if sent.records_root:
            for each in (each for each in self._failovers if sent.start < each.end):
                attributes[names.FAILOVER_EPOCH] = each.epoch
                start = max(sent.start, each.start)
                epoch = {names.FAILOVER_EPOCH: each.epoch}
                tracer.record_span(trace, names.FAILOVER_WAIT, start, each.end, epoch, links=[each.trace])
            self._record_root(trace, sent, end, attributes, error)
        if self._span_name != names.SEND:
            kind, own = SpanKind.SERVER, stage_span(trace, self._span_name)
            tracer.record_span(
                trace, self._span_name, sent.start, sent.end, attributes, kind=kind, error=error, span_context=own
            )
        self.peer_waits.record(tx_hash, trace if self._span_name == names.SEND else stage_span(trace, self._span_name))
        if sent.forwarded is not None:
            tracer.record_span(trace, names.RECEIVE_AND_FORWARD, sent.start, sent.forwarded, {names.STAGE: names.LABEL})
