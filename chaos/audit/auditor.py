"""An audit of any chain: it passes what it observes to the checker, and measures the stream's timing.

Its memory is bounded. It keeps counts, recent findings, and a few seconds of stream around each rule's last finding.
"""

from collections import Counter, deque
from collections.abc import Callable

import msgspec

from flashblocks.chaos.audit.stats import AuditStats, LatencyHistogram, Timeline
from flashblocks.chaos.checking.checker import UNREADABLE
from flashblocks.chaos.checking.evidence import verdict_of
from flashblocks.chaos.checking.rolling import EVENTS_MAX, RollingChecker
from flashblocks.chaos.history import ConnectionChanged, FlashblockSeen, HistoryEvent, MessageUnreadable, ObservedBlock
from flashblocks.wire.bounded_dict import BoundedDict

LATE_FLASHBLOCK_GRACE_S = 3.0
"""How long to wait for late flashblocks of a sealed block if the next block does not start streaming."""
REPLAY_WINDOW_S = 0.25
"""Flashblocks that arrive this soon after connecting may be replayed history, so latency statistics ignore them."""
FINDINGS_KEPT = 200
FINDING_CONTEXT_S = 12.0


class Finding(msgspec.Struct, frozen=True):
    """A rule violation in the preconfirmation stream; `at` is the Unix time at which it was detected."""

    at: float
    rule: str
    text: str


class CheckedBlock(msgspec.Struct, frozen=True):
    """Comparison of a sealed block with its flashblocks.

    `sealed_ms` runs from the first flashblock to the observed seal.
    """

    at: float
    number: int
    flashblocks: int
    transactions: int
    not_in_block: int
    moved: int
    sealed_ms: float | None
    changed: int = 0


class Audit:
    """State of one audit. Sans-I/O: times are passed in as Unix seconds. `keep` receives every event."""

    def __init__(self, source: str, now: float, keep: Callable[[HistoryEvent], None] = lambda event: None) -> None:
        self.source = source
        self.started_at = now
        self.checker = RollingChecker()
        self.timeline = Timeline(now)
        self.findings: deque[Finding] = deque(maxlen=FINDINGS_KEPT)
        self.context_by_rule: dict[str, list[HistoryEvent]] = {}
        """For each rule, the stream events around its most recent finding."""
        self.last: FlashblockSeen | None = None
        self.has_streamed_receipts = False
        self.head: int | None = None
        """The number of the node's latest block."""
        self.rpc_error = self.stream_error = ""
        self._keep = keep
        self._recent: deque[FlashblockSeen | ConnectionChanged] = deque()
        self._arrivals: deque[tuple[int, float, bool]] = deque(maxlen=EVENTS_MAX)  # block, time, and whether live
        self._sealed_at = BoundedDict[int, float](EVENTS_MAX)
        self._reported_up_to = -1
        self._findings_by_rule: Counter[str] = Counter()
        self._counts: Counter[str] = Counter()
        self._interval = LatencyHistogram()
        self._until_sealed = LatencyHistogram()
        self._live_from = now
        self._silence_s = self._disconnected_s = 0.0
        self._disconnected_at: float | None = None

    def record(self, event: HistoryEvent) -> None:
        """Take one observation."""
        self._keep(event)
        self.checker.record(event)
        if isinstance(event, FlashblockSeen):
            self._on_flashblock(event)
        elif isinstance(event, ConnectionChanged):
            self._on_connection_change(event)
        elif isinstance(event, MessageUnreadable):
            self._counts[UNREADABLE] += 1
            self.stream_error = f"a message is not a flashblock: {event.error}"

    def on_head(self, at: float, block: ObservedBlock) -> None:
        """Take the node's latest block when it has changed."""
        self.record(block)
        self.head = block.number
        self._sealed_at.setdefault(block.number, at)

    def on_rpc_error(self, error: str) -> None:
        """Record a failed request for a block or its receipts."""
        self._counts["unanswered"] += 1
        self.rpc_error = error

    def evaluate(self, now: float, *, final: bool = False) -> list[Finding | CheckedBlock]:
        """Return the findings and checked blocks that are new since the last call.

        With `final`, also report sealed blocks whose successor has not started streaming.
        """
        findings = [Finding(now, violation.rule, violation.text) for violation in self.checker.update()]
        self.findings += findings
        self._findings_by_rule.update(finding.rule for finding in findings)
        self.context_by_rule |= {rule: list(self._recent) for rule in {finding.rule for finding in findings}}
        if findings:
            self.timeline.add(now, findings=len(findings))
        return [*findings, *self._report_blocks(now, final=final)]

    def stats(self, now: float) -> AuditStats:
        """Return the verdict, counts and latencies as of the last `evaluate`."""
        tally, doubts = self.checker.tally(), self.checker.doubts(needs_transactions=False)
        silence_s = 0.0 if self.last is None else max(self._silence_s, now - self.last.at)
        return AuditStats(
            verdict=verdict_of(self._findings_by_rule, doubts),
            doubts=doubts,
            seconds=round(now - self.started_at, 1),
            blocks=tally.blocks,
            flashblocks=tally.flashblocks,
            transactions=tally.honoured + tally.broken,
            preconfirmations=tally.seen,
            honoured=tally.honoured,
            broken=tally.broken,
            unchecked=tally.unchecked,
            not_in_block=tally.lost + tally.moved,
            came_later=tally.moved,
            moved=tally.reordered,
            changed=tally.changed,
            found=dict(self._findings_by_rule),
            interval=self._interval.quantiles(),
            until_sealed=self._until_sealed.quantiles(),
            longest_silence_ms=round(silence_s * 1000, 1),
            disconnected_s=round(self._disconnected_s + now - (self._disconnected_at or now), 1),
            tells_hashes=self.last is not None and self.last.block_hash != "",
            connections=self._counts["connections"],
            unreadable=self._counts[UNREADABLE],
            unanswered=self._counts["unanswered"],
            rpc_error=self.rpc_error,
            stream_error=self.stream_error,
            unjudged=tally.unchecked_flashblocks,
            unread_receipts=tally.unread_receipts,
        )

    def _on_connection_change(self, event: ConnectionChanged) -> None:
        self._add_to_context(event)
        self._live_from = event.at + REPLAY_WINDOW_S if event.up else float("inf")
        self._counts["connections"] += event.up
        self._disconnected_s += event.at - (self._disconnected_at or event.at)
        self._disconnected_at = None if event.up else event.at

    def _on_flashblock(self, event: FlashblockSeen) -> None:
        waited_s = 0.0 if self.last is None else event.at - self.last.at
        if self.last is not None and self.last.at >= self._live_from:
            self._interval.add(waited_s * 1000)
        self._silence_s = max(self._silence_s, waited_s)
        self.timeline.add(event.at, flashblocks=1, longest_ms=waited_s * 1000)
        self._arrivals.append((event.number, event.at, event.at >= self._live_from))
        self._add_to_context(msgspec.structs.replace(event, transactions=(), receipts=()))
        self.has_streamed_receipts |= bool(event.receipts)
        self.last = event

    def _report_blocks(self, now: float, *, final: bool) -> list[CheckedBlock]:
        """Return the sealed blocks for which no more flashblocks are expected, each once and in order."""
        blocks = []
        for outcome in self.checker.outcomes():
            number, tally = outcome.number, outcome.tally
            if number <= self._reported_up_to:
                continue
            sealed_at = self._sealed_at.get(number)
            is_streaming = self.last is not None and self.last.number == number
            if not tally.blocks or (
                self.last and is_streaming and now - self.last.at < LATE_FLASHBLOCK_GRACE_S and not final
            ):
                break
            arrivals = []
            while self._arrivals and self._arrivals[0][0] <= number:
                arrivals.append(self._arrivals.popleft())
            waits = [((sealed_at - at) * 1000, live) for each, at, live in arrivals if sealed_at and each == number]
            for wait_ms in (wait_ms for wait_ms, live in waits if live):
                self._until_sealed.add(wait_ms)
            counts = tally.flashblocks, tally.seen, tally.lost + tally.moved, tally.reordered
            sealed_ms = round(waits[0][0], 1) if waits else None
            blocks.append(CheckedBlock(now, number, *counts, sealed_ms, tally.changed))
            self._reported_up_to = number
        return blocks

    def _add_to_context(self, event: FlashblockSeen | ConnectionChanged) -> None:
        self._recent.append(event)
        while event.at - self._recent[0].at > FINDING_CONTEXT_S:
            self._recent.popleft()
