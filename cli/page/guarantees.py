"""Live status of the cluster's guarantees, from running the drill checker repeatedly over the last 30 seconds."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from flashblocks.chaos.checking.checker import NOTHING_SEEN, RULES_BY_GUARANTEE, check
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, ObservedBlock, PendingRead
from flashblocks.page.events import GuaranteeEvent

WINDOW_S: Final = 30.0
EVENTS_MAX: Final = 20_000
SILENCE_S_MAX: Final = 10.0
"""Longest time without a flashblock while a quorum is alive; beyond it, a failure has cost whole blocks."""
LIVENESS_GUARANTEE = 7
BAD_INPUT_GUARANTEE = 8


class GuaranteeTracker:
    """Tracks whether each guarantee has held since monitoring began. A violated guarantee stays violated."""

    def __init__(self) -> None:
        self._events: deque[HistoryEvent] = deque(maxlen=EVENTS_MAX)
        self._reported: dict[int, bool] = {}
        self._last_at = 0.0
        self.reset()

    def reset(self) -> None:
        """Discard all observations after a rewind, because block numbers will repeat."""
        self._events.clear()
        self.first = self.newest = 0  # first and newest block number seen in the stream
        self.read_up_to: dict[str, int] = {}  # last sealed block fetched, by node

    def record(self, event: HistoryEvent) -> None:
        """Record one observation."""
        self._events.append(event)
        if isinstance(event, ObservedBlock):
            self.read_up_to[event.source] = event.number
        if isinstance(event, FlashblockSeen):
            self.first = self.first or event.number
            self.newest = max(self.newest, event.number)
            self._last_at = event.at

    def first_block_within(self, seconds: float) -> int:
        """Return the number of the first block seen in the stream within the last `seconds`."""
        seen = (event for event in self._events if isinstance(event, FlashblockSeen))
        return next((event.number for event in seen if event.at >= self._last_at - seconds), self.newest)

    def evaluate(self, at: float, *, majority: bool, internal_errors: int) -> Iterator[GuaranteeEvent]:
        """Yield an event for each guarantee when it is first evaluated, and again when it becomes violated.

        Args:
            at: The current time in Unix seconds.
            majority: Whether a quorum of conductors is alive.
            internal_errors: Number of RPC calls that failed with an internal error.
        """
        if not self._last_at:
            return
        self._prune()
        broken: dict[int, str] = {}
        for violation in check(self._events).violations:
            if violation.rule != NOTHING_SEEN:
                number = next(number for number, rules in RULES_BY_GUARANTEE.items() if violation.rule in rules)
                broken.setdefault(number, f"{violation.rule}: {violation.text}")
        if majority and at - self._last_at > SILENCE_S_MAX:
            broken[LIVENESS_GUARANTEE] = f"no flashblock for {at - self._last_at:.0f} s although a quorum is alive"
        if internal_errors:
            broken[BAD_INPUT_GUARANTEE] = f"{internal_errors} calls to the rpc-node failed with an internal error"
        for number in (*RULES_BY_GUARANTEE, LIVENESS_GUARANTEE, BAD_INPUT_GUARANTEE):
            if self._reported.get(number) is None or (number in broken and self._reported[number]):
                self._reported[number] = number not in broken
                yield GuaranteeEvent(at, number, self._reported[number], broken.get(number, ""))

    def _prune(self) -> None:
        """Drop old observations block by block, keeping a block's flashblocks, sealed form and RPC reads together."""
        sealed = {event.number for event in self._events if isinstance(event, ObservedBlock)}
        oldest = max(sealed, default=0)
        while oldest - 1 in sealed:  # blocks before one that could not be fetched cannot be checked
            oldest -= 1
        oldest = max(oldest, self.first_block_within(WINDOW_S))

        def number(event: HistoryEvent) -> int:
            if isinstance(event, FlashblockSeen | ObservedBlock):
                return event.number
            return event.latest if isinstance(event, PendingRead) else self.newest

        self._events = deque((event for event in self._events if number(event) >= oldest), maxlen=EVENTS_MAX)
