"""Live status of the cluster's guarantees, from the checker that the drills and the audit use."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from flashblocks.chaos.checking.checker import RULES_BY_GUARANTEE
from flashblocks.chaos.checking.rolling import RollingChecker
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, ObservedBlock, PendingRead
from flashblocks.page.events import GuaranteeEvent

SILENCE_S_MAX: Final = 10.0
"""Longest time without a flashblock while a quorum is alive; beyond it, a failure has cost whole blocks."""
EVIDENCE_AGE_S_MAX: Final = 20.0
"""A guarantee counts as unchecked once nothing that bears on it has been observed for this long."""
LIVENESS_GUARANTEE = 7
BAD_INPUT_GUARANTEE = 8
_GUARANTEE_OF_RULE: Final = {rule: number for number, rules in RULES_BY_GUARANTEE.items() for rule in rules}
_EVIDENCE: Final = {
    FlashblockSeen: ((1, 2, 4, 5, LIVENESS_GUARANTEE), "no flashblock is arriving"),
    ObservedBlock: ((2, 3), "no node is serving new blocks"),
    PendingRead: ((6, BAD_INPUT_GUARANTEE), "no rpc-node is responding"),
}
"""For each kind of observation, the guarantees that need it, and what its absence means."""


class GuaranteeTracker:
    """Tracks whether each guarantee holds, is violated or cannot be checked. A violated guarantee stays violated."""

    def __init__(self) -> None:
        self._reported: dict[int, tuple[bool, str]] = {}
        self._observed_at: dict[type, float] = {}
        self._first_at = self._last_at = 0.0
        self.reset()

    def reset(self) -> None:
        """Discard all observations, after a rewind or a pause in the monitoring."""
        self._checker = RollingChecker()
        self.first = self.newest = 0  # first and newest block number seen in the stream
        self.read_up_to: dict[str, int] = {}  # last sealed block fetched, by node

    def record(self, event: HistoryEvent) -> None:
        """Record one observation."""
        self._checker.record(event)
        if isinstance(event, ObservedBlock):
            self.read_up_to[event.source] = event.number
        if isinstance(event, FlashblockSeen):
            self.first = self.first or event.number
            self.newest = max(self.newest, event.number)
            self._first_at = self._first_at or event.at
            self._last_at = event.at
        self._observed_at[type(event)] = getattr(event, "at", self._last_at)

    def evaluate(self, at: float, *, majority: bool, internal_errors: int) -> Iterator[GuaranteeEvent]:
        """Yield an event for each guarantee when it is first evaluated, and again when its state changes.

        Args:
            at: The current time in Unix seconds.
            majority: Whether a quorum of conductors is alive.
            internal_errors: Number of RPC calls that failed with an internal error.
        """
        if not self._last_at:
            return
        broken: dict[int, str] = {}
        for violation in self._checker.update():
            broken.setdefault(_GUARANTEE_OF_RULE[violation.rule], f"{violation.rule}: {violation.text}")
        if majority and at - self._last_at > SILENCE_S_MAX:
            broken[LIVENESS_GUARANTEE] = f"no flashblock for {at - self._last_at:.0f} s although a quorum is alive"
        if internal_errors:
            broken[BAD_INPUT_GUARANTEE] = f"{internal_errors} calls to the rpc-node failed with an internal error"
        doubts = {} if self._checker.tally().honoured else {2: "no transaction has been sealed yet"}
        for kind, (numbers, text) in _EVIDENCE.items():
            if at - self._observed_at.get(kind, -EVIDENCE_AGE_S_MAX - 1) > EVIDENCE_AGE_S_MAX:
                doubts |= dict.fromkeys(numbers, text)
        for number in (*RULES_BY_GUARANTEE, LIVENESS_GUARANTEE, BAD_INPUT_GUARANTEE):
            kept, text = state = number not in broken, broken.get(number, doubts.get(number, ""))
            before = self._reported.get(number)
            if before is None or (before[0] and before != state):
                self._reported[number] = state
                yield GuaranteeEvent(at, number, kept, text, self._first_at)
