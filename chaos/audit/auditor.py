"""Check a network block by block, as each block is sealed, against the rules of the drill checker.

The caller reports flashblocks, sealed blocks and connection changes; `Audit.evaluate` returns the new results. A block
is checked once it is sealed and the stream has moved on to the next one. The block is then discarded. Only counts,
recent findings, and a few seconds of stream around the last finding of each rule are retained.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from flashblocks.chaos.audit.stats import AuditStats, LatencyHistogram, Timeline
from flashblocks.chaos.checking.checker import (
    GAP,
    REORDERED,
    OrderChecker,
    Position,
    Violation,
    check_no_equivocation,
    check_nothing_lost,
    check_single_chain,
)
from flashblocks.chaos.history import ConnectionChanged, FlashblockSeen, HistoryEvent, ObservedBlock

UNREADABLE = "unreadable"
CAME_LATER = "came later"
NOT_CHECKED = "not checked"

LATE_FLASHBLOCK_GRACE_S = 3.0
"""How long to wait for late flashblocks of a sealed block if the next block does not start streaming."""
REPLAY_WINDOW_S = 0.25
"""Flashblocks that arrive this soon after connecting may be replayed history, so latency statistics ignore them."""
BLOCKS_KEPT = 64
PENDING_FLASHBLOCKS_MAX = 4096
LOST_KEPT_MAX = 4096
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


class _PendingFlashblock(NamedTuple):
    """A flashblock whose block has not been checked yet."""

    event: FlashblockSeen
    live: bool  # received in real time, not replayed on connect
    first_on_connection: bool


class Audit:
    """State of one audit. Sans-I/O: times are passed in as Unix seconds."""

    def __init__(self, source: str, now: float) -> None:
        self.source = source
        self.started_at = now
        self.timeline = Timeline(now)
        self.findings: deque[Finding] = deque(maxlen=FINDINGS_KEPT)
        self.context_by_rule: dict[str, list[HistoryEvent]] = {}
        """For each rule, the stream events around its most recent finding."""
        self.last: FlashblockSeen | None = None
        self._recent: deque[HistoryEvent] = deque()
        self._pending: deque[_PendingFlashblock] = deque()
        self._order = OrderChecker(source)
        self._chain: dict[int, ObservedBlock] = {}
        self._sealed_at: dict[int, float] = {}
        self._lost: dict[str, int] = {}
        self._unreported: list[Finding | CheckedBlock] = []
        self._findings_by_rule: Counter[str] = Counter()
        self._counts: Counter[str] = Counter()
        self._interval = LatencyHistogram()
        self._until_sealed = LatencyHistogram()
        self._live_from = now
        self._first_on_connection = True
        self._skip_replay_up_to: Position | None = None
        self._last_checked_block = -1
        self._rpc_error = ""

    # Inputs

    def on_connection_change(self, at: float, up: bool) -> None:
        """Record a stream connect or disconnect.

        Flashblocks missed while disconnected do not count against the network.
        """
        self._add_to_context(ConnectionChanged(at, self.source, up))
        self._live_from = at + REPLAY_WINDOW_S if up else float("inf")
        self._counts["connections"] += up
        self._first_on_connection = True
        self._skip_replay_up_to = None if self.last is None else (self.last.number, self.last.index)

    def on_flashblock(self, event: FlashblockSeen) -> None:
        """Record a flashblock received from the stream."""
        last = self.last
        place = (event.number, event.index)
        if self._skip_replay_up_to is not None and place <= self._skip_replay_up_to:
            return  # a new connection replays flashblocks that the previous one already delivered
        self._skip_replay_up_to = None
        if last is not None and event.number <= last.number - BLOCKS_KEPT:
            text = f"{event.number}/{event.index} came after {last.number}/{last.index}"
            self._record_findings(event.at, [Violation(GAP, text)])
            return
        live = event.at >= self._live_from
        if live and last is not None and last.at >= self._live_from:
            waited_ms = (event.at - last.at) * 1000
            self._interval.add(waited_ms)
            self.timeline.add(event.at, longest_ms=waited_ms)
        self.timeline.add(event.at, flashblocks=1)
        self.last = event
        self._add_to_context(msgspec.structs.replace(event, transactions=()))
        self._pending.append(_PendingFlashblock(event, live, self._first_on_connection))
        self._first_on_connection = False
        if len(self._pending) > PENDING_FLASHBLOCKS_MAX:  # the RPC endpoint is not delivering sealed blocks
            self._pending.popleft()
            self._pending[0] = self._pending[0]._replace(first_on_connection=True)
            self._counts[NOT_CHECKED] += 1

    def on_unreadable_message(self, at: float, error: str) -> None:
        """Record a stream message that could not be decoded as a flashblock."""
        self._counts[UNREADABLE] += 1
        self._record_findings(at, [Violation(UNREADABLE, error)])

    def on_rpc_error(self, error: str) -> None:
        """Record a failed block request. The collector retries it."""
        self._counts["unanswered"] += 1
        self._rpc_error = error

    def on_sealed_block(self, at: float, block: ObservedBlock, *, fresh: bool = True) -> None:
        """Record a sealed block. Pass `fresh=False` for a backfilled block, whose seal time is unknown."""
        known = [self._chain[number] for number in (block.number - 1, block.number) if number in self._chain]
        self._record_findings(at, check_single_chain([*known, block])[1])
        self._chain[block.number] = block
        if fresh:
            self._sealed_at.setdefault(block.number, at)
        self._report_late_inclusions(at, block)
        first = self._pending[0].event.number if self._pending else block.number
        for number in [number for number in self._chain if number < min(first, block.number - BLOCKS_KEPT)]:
            del self._chain[number]
            self._sealed_at.pop(number, None)

    # Results

    def missing_blocks(self, head: int) -> list[int]:
        """Return the numbers of the blocks up to `head` that are needed to check pending flashblocks, oldest first."""
        first = min((pending.event.number for pending in self._pending), default=head + 1)
        if self._pending and 0 <= self._last_checked_block < first - 1:
            first -= 1  # the previous block was not streamed; its content shows whether it should have been
        return [number for number in range(first, head + 1) if number not in self._chain][:BLOCKS_KEPT]

    def evaluate(self, now: float, *, final: bool = False) -> list[Finding | CheckedBlock]:
        """Return the findings and checked blocks that are new since the last call.

        With `final`, also check sealed blocks whose successor has not started streaming.
        """
        self._check_pending(now, final=final)
        results = self._unreported
        self._unreported = []
        return results

    def stats(self, now: float) -> AuditStats:
        """Return all counts and latencies so far."""
        counts = self._counts
        return AuditStats(
            seconds=round(now - self.started_at, 1),
            blocks=counts["blocks"],
            flashblocks=counts["flashblocks"],
            transactions=counts["transactions"],
            not_in_block=counts["lost"],
            came_later=counts[CAME_LATER],
            moved=counts["moved"],
            found=dict(self._findings_by_rule),
            interval=self._interval.quantiles(),
            until_sealed=self._until_sealed.quantiles(),
            tells_hashes=self.last is not None and self.last.block_hash != "",
            connections=counts["connections"],
            unreadable=counts[UNREADABLE],
            unanswered=counts["unanswered"],
            rpc_error=self._rpc_error,
            unjudged=counts[NOT_CHECKED],
        )

    def _check_pending(self, now: float, *, final: bool) -> None:
        while self._pending and (number := self._pending[0].event.number) in self._chain:
            if not final and not self._is_block_complete(number, now):
                return
            flashblocks = []
            while self._pending and self._pending[0].event.number <= number:
                flashblocks.append(self._pending.popleft())
            self._check_block(now, self._chain[number], flashblocks)

    def _is_block_complete(self, number: int, now: float) -> bool:
        """Return whether no more flashblocks of this sealed block are expected."""
        next_block_seen = any(pending.event.number > number for pending in reversed(self._pending))
        return next_block_seen or now - self._sealed_at.get(number, self.started_at) > LATE_FLASHBLOCK_GRACE_S

    def _check_block(self, now: float, block: ObservedBlock, flashblocks: Sequence[_PendingFlashblock]) -> None:
        order_violations: list[Violation] = []
        new: list[_PendingFlashblock] = []
        for pending in flashblocks:
            if pending.first_on_connection:
                self._order.on_reconnect()
            if not self._order.has_seen(pending.event):
                new.append(pending)
            order_violations += self._order.check_next(pending.event, frozenset(), self._chain)
        events = [pending.event for pending in flashblocks]
        loss_violations = check_nothing_lost(events, self._chain)
        self._record_findings(now, [*check_no_equivocation(events), *order_violations, *loss_violations])
        user_transactions = [transaction for event, _, _ in new if event.index for transaction in event.transactions]
        included = set(block.transactions)
        lost = [transaction for transaction in user_transactions if transaction not in included]
        moved = sum(violation.rule == REORDERED for violation in loss_violations)
        sealed_at = self._sealed_at.get(block.number)
        for event, live, _ in new:
            if sealed_at is not None and live:
                self._until_sealed.add((sealed_at - event.at) * 1000)
        self._counts.update(flashblocks=len(new), transactions=len(user_transactions), lost=len(lost), moved=moved)
        if block.number > self._last_checked_block:
            self._last_checked_block = block.number
            self._counts["blocks"] += 1
            sealed_ms = None if sealed_at is None else round((sealed_at - events[0].at) * 1000, 1)
            self._unreported.append(
                CheckedBlock(now, block.number, len(new), len(user_transactions), len(lost), moved, sealed_ms)
            )
        self._lost |= dict.fromkeys(lost, block.number)
        for later in [each for number, each in self._chain.items() if lost and number > block.number]:
            self._report_late_inclusions(now, later)
        while len(self._lost) > LOST_KEPT_MAX:
            del self._lost[next(iter(self._lost))]
        self._order.prune_below(block.number - BLOCKS_KEPT)

    def _report_late_inclusions(self, at: float, block: ObservedBlock) -> None:
        """Report transactions in `block` that were preconfirmed in an earlier block but missing from it."""
        for transaction in [each for each in block.transactions if self._lost.get(each, block.number) < block.number]:
            text = (
                f"{transaction} was preconfirmed in block {self._lost.pop(transaction)} and is in block {block.number}"
            )
            self._counts[CAME_LATER] += 1
            self._record_findings(at, [Violation(CAME_LATER, text)])

    def _record_findings(self, at: float, violations: Sequence[Violation]) -> None:
        for violation in violations:
            finding = Finding(at, violation.rule, violation.text)
            self.findings.append(finding)
            self._unreported.append(finding)
            self._findings_by_rule[violation.rule] += 1
            self.context_by_rule[violation.rule] = list(self._recent)
        if violations:
            self.timeline.add(at, findings=len(violations))

    def _add_to_context(self, event: FlashblockSeen | ConnectionChanged) -> None:
        self._recent.append(event)
        while self._recent and event.at - _event_time(self._recent[0]) > FINDING_CONTEXT_S:
            self._recent.popleft()


def _event_time(event: HistoryEvent) -> float:
    assert isinstance(event, FlashblockSeen | ConnectionChanged)
    return event.at
