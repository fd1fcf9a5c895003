"""The checker's verdict on a load that is not part of a drill. Its memory does not grow with the load's duration."""

import math
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from flashblocks.chaos.checking.evaluation import check_accepted_included
from flashblocks.chaos.checking.evidence import verdict_of
from flashblocks.chaos.checking.rolling import RollingChecker
from flashblocks.chaos.history import (
    FlashblockSeen,
    HistoryEvent,
    ObservedBlock,
    RecordingEnded,
    RewindAnnounced,
    TransactionAcknowledged,
)

VIOLATIONS_LISTED_MAX = 100
CHECK_EVERY_EVENTS = 128
RECENT_BLOCKS_MAX = 64
"""Another load on the same accounts signs the same transactions, so one can be sealed before this load sends it."""


class LoadHistory:
    """Checks the events of one load, whose transactions can only be in blocks after `first_head`."""

    def __init__(self, first_head: int, *, has_stream: bool) -> None:
        self._first_head = first_head
        self._has_stream = has_stream
        self._checker = RollingChecker()
        self._event_count = 0
        self._last_block = -1
        self.is_rewound = False
        """Whether a rewind has returned transactions to the pools."""
        self._violations: list[str] = []
        self._unsealed: dict[str, TransactionAcknowledged] = {}
        self._recent_blocks = deque[frozenset[str]](maxlen=RECENT_BLOCKS_MAX)

    def expect(self, accepted: TransactionAcknowledged) -> None:
        """Require that an accepted transaction is sealed before the load ends."""
        if not any(accepted.transaction in block for block in self._recent_blocks):
            self._unsealed[accepted.transaction] = accepted

    def excuse(self, transaction: str) -> None:
        """Stop requiring a transaction that can no longer be sealed."""
        self._unsealed.pop(transaction, None)

    def record(self, event: HistoryEvent) -> None:
        """Take one observation."""
        if isinstance(event, RewindAnnounced):  # see `forget_above`
            return
        if isinstance(event, FlashblockSeen) and event.number <= self._first_head:
            return
        if isinstance(event, ObservedBlock):
            self._last_block = event.number
            self._recent_blocks.append(frozenset(event.transactions))
            for transaction in event.transactions:
                self._unsealed.pop(transaction, None)
        self._checker.record(event)
        self._event_count += 1
        if self._event_count % CHECK_EVERY_EVENTS == 0:
            self._check()

    def forget_above(self, number: int) -> None:
        """Check the blocks that a rewind has discarded for the last time, and expect others in their place."""
        self._check()
        self._checker.forget_above(number)
        self._first_head = min(self._first_head, number)
        self._last_block = min(self._last_block, number)

    def _check(self) -> None:
        self._violations += [f"{each.rule}: {each.text}" for each in self._checker.update()]
        del self._violations[VIOLATIONS_LISTED_MAX:]

    def conclude(self, doubts: Sequence[str], node_error: str) -> dict[str, Any]:
        """Return the verdict's fields of a `LoadReport`. `doubts` are the load's own.

        `node_error` is why the last attempt to read the new blocks failed, if it did.
        """
        forgotten = check_accepted_included(list(self._unsealed.values()), math.inf)
        # After the last sealed transaction, the stream goes on with blocks that are no part of the load.
        if forgotten:
            self._checker.record(RecordingEnded(time.time()))
        self._check()
        tally = self._checker.tally(self._last_block)
        if forgotten and node_error:
            forgotten, doubts = [], [*doubts, f"the node no longer serves its blocks: {node_error}"]
        violations = forgotten + self._violations
        doubts = [
            *doubts,
            *(self._checker.doubts(self._last_block) if self._has_stream and not doubts and not forgotten else []),
        ]
        if self.is_rewound:
            doubts.append("the chain was rewound, and the transactions of the discarded blocks were not followed")
        return {
            "verdict": verdict_of(violations, doubts),
            "violations": tuple(violations[:VIOLATIONS_LISTED_MAX]),
            "doubts": tuple(doubts),
            "preconfirmations": tally.seen,
            "honoured": tally.honoured,
            "broken": tally.broken,
            "unchecked": tally.unchecked,
        }
