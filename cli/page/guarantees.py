"""Live status of the cluster's guarantees. The checker of the drills and the audit decides 1 to 6."""

import math
from collections.abc import Iterator
from typing import Final

from flashblocks.chaos.checking.checker import RULES_BY_GUARANTEE
from flashblocks.chaos.checking.rolling import RollingChecker
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, ObservedBlock, PendingRead
from flashblocks.page.events import GuaranteeEvent

STALL_S_MAX: Final = 10.0
"""Longest time without progress while a quorum is alive; beyond it, a failure has cost whole blocks."""
OBSERVATION_GAP_S_MAX: Final = 3.0
"""After a longer time between two observations, the page itself has stalled, and may have missed the progress."""
EVIDENCE_AGE_S_MAX: Final = 10.0
"""A guarantee counts as unchecked once nothing that bears on it has been observed for this long.

This limit and `STALL_S_MAX` are at least two block times.
"""
LIVENESS_GUARANTEE = 7
BAD_INPUT_GUARANTEE = 8
_GUARANTEE_OF_RULE: Final = {rule: number for number, rules in RULES_BY_GUARANTEE.items() for rule in rules}
_EVIDENCE: Final = {
    "conductor": ((1, 4), "no conductor's stream is arriving"),
    "block": ((2, 3), "no node is serving new blocks"),
    "stream": ((1, 2, 4, 5), "no flashblock is arriving"),
    "pending": ((6, BAD_INPUT_GUARANTEE), "no rpc-node is responding"),
    "progress": ((LIVENESS_GUARANTEE,), "the chain is not advancing"),
}
"""For each kind of observation, the guarantees that need it, and what its absence means."""


class GuaranteeTracker:
    """Tracks whether each guarantee holds, is violated or cannot be checked. A violated guarantee stays violated."""

    def __init__(self) -> None:
        self._violations: dict[int, str] = {}
        self._reported: dict[int, tuple[bool, str]] = {}
        self.resets = 0
        self.start(0.0)

    def start(self, at: float, block_time_s: float = 0.0) -> None:
        """Begin a period of monitoring. Of earlier periods, only the violations remain."""
        self._reported = {number: state for number, state in self._reported.items() if not state[0]}
        self._stall_s_max = max(STALL_S_MAX, 2 * block_time_s)
        self._evidence_age_s_max = max(EVIDENCE_AGE_S_MAX, 2 * block_time_s)
        self._observed_at: dict[str, float] = {}  # by the keys of `_EVIDENCE`
        self._started_at = at
        self._reason_to_stall = ""
        self._quorum_observed_at = self._must_advance_since = -math.inf
        self.reset()

    def reset(self) -> None:
        """Discard the observed blocks, after a rewind."""
        self._checker = RollingChecker()
        self.resets += 1
        self.first = self.newest = 0  # first and newest block number seen in the public stream
        self.read_up_to: dict[str, int] = {}  # last sealed block fetched, by node

    def record(self, event: HistoryEvent) -> None:
        """Record one observation."""
        if isinstance(event, FlashblockSeen) and not event.edge and not 0 < self.first <= event.number:
            return  # a conductor first sends its backlog, which may be much older than the public stream's
        self._checker.record(event)
        if isinstance(event, ObservedBlock):
            self.read_up_to[event.source] = event.number
            self._observed_at["block"] = self._observed_at.get("stream", -math.inf)
        elif isinstance(event, PendingRead):
            self._observed_at["pending"] = event.at
        elif isinstance(event, FlashblockSeen):
            self._observed_at["stream" if event.edge else "conductor"] = event.at
            self.record_progress(event.at)
            if event.edge:
                self.first = self.first or event.number
                self.newest = max(self.newest, event.number)

    def record_progress(self, at: float) -> None:
        """Record that the chain has advanced, which it also does without flashblocks or proxies."""
        self._observed_at["progress"] = self._must_advance_since = at

    def record_quorum(self, at: float, reason_to_stall: str) -> None:
        """Record why the chain may stand still now, or "" if a quorum is alive and must advance it."""
        if reason_to_stall or self._reason_to_stall or at - self._quorum_observed_at > OBSERVATION_GAP_S_MAX:
            self._must_advance_since = at
        self._reason_to_stall = reason_to_stall
        self._quorum_observed_at = at
        if at - self._must_advance_since > self._stall_s_max:
            text = f"no flashblock or block for {self._stall_s_max:.0f} s although a quorum is alive"
            self._violations.setdefault(LIVENESS_GUARANTEE, text)

    def record_internal_errors(self, count: int) -> None:
        """Record that `count` more calls to an rpc-node have failed with an internal error."""
        if count > 0:
            text = f"{count} calls to the rpc-node failed with an internal error"
            self._violations.setdefault(BAD_INPUT_GUARANTEE, text)

    def evaluate(self, at: float) -> Iterator[GuaranteeEvent]:
        """Yield an event for each guarantee when it is first evaluated, and again when its state changes."""
        for violation in self._checker.update():
            self._violations.setdefault(_GUARANTEE_OF_RULE[violation.rule], f"{violation.rule}: {violation.text}")
        doubts = {} if self._checker.tally().honoured else {2: "no transaction has been sealed yet"}
        for kind, (numbers, text) in _EVIDENCE.items():
            if at - self._observed_at.get(kind, self._started_at) > self._evidence_age_s_max:
                doubts |= dict.fromkeys(numbers, text)
            elif kind not in self._observed_at:
                doubts = dict.fromkeys(numbers, "not checked yet") | doubts
        if self._reason_to_stall:
            doubts[LIVENESS_GUARANTEE] = self._reason_to_stall
        for number in (*RULES_BY_GUARANTEE, LIVENESS_GUARANTEE, BAD_INPUT_GUARANTEE):
            state = number not in self._violations, self._violations.get(number, doubts.get(number, ""))
            if self._reported.get(number) != state:
                self._reported[number] = state
                yield GuaranteeEvent(at, number, *state, self._started_at)
