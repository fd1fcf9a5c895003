"""The history of a load that is not part of a drill, and the checker's verdict on it."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any

from flashblocks.chaos.checking.checker import check
from flashblocks.chaos.checking.evaluation import check_accepted_included
from flashblocks.chaos.checking.evidence import verdict_of
from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, RecordingEnded, RewindAnnounced

VIOLATIONS_LISTED_MAX = 100


class LoadHistory:
    """Collects the events of one load, whose transactions can only be in blocks after `first_head`."""

    def __init__(self, first_head: int, *, has_stream: bool) -> None:
        self._first_head = first_head
        self._has_stream = has_stream
        self._events: list[HistoryEvent] = []
        self._epoch = 0
        self._rewound_at: int | None = None  # the position in `_events`

    def record(self, event: HistoryEvent) -> None:
        """Take one observation."""
        if isinstance(event, FlashblockSeen):
            self._epoch = event.epoch
            if event.number <= self._first_head:
                return
        elif isinstance(event, RewindAnnounced) and 0 < self._epoch < event.epoch and self._rewound_at is None:
            self._rewound_at = len(self._events)  # the load does not read the replaced blocks again
        self._events.append(event)

    def conclude(self, doubts: Sequence[str], node_error: str) -> dict[str, Any]:
        """Return the verdict's fields of a `LoadReport`. `doubts` are the load's own.

        `node_error` is why the last attempt to read the new blocks failed, if it did.
        """
        forgotten = check_accepted_included(self._events, math.inf)
        # After the last sealed transaction, the stream goes on with blocks that are no part of the load.
        report = check([*self._events[: self._rewound_at], *([RecordingEnded(time.time())] if forgotten else [])])
        if forgotten and node_error:
            forgotten, doubts = [], [*doubts, f"the node no longer serves its blocks: {node_error}"]
        violations = forgotten + [f"{each.rule}: {each.text}" for each in report.violations]
        doubts = [*doubts, *(report.doubts if self._has_stream and not doubts and not forgotten else [])]
        if self._rewound_at is not None:
            doubts.append("the chain was rewound, and the blocks after that were not checked")
        return {
            "verdict": verdict_of(violations, doubts),
            "violations": tuple(violations[:VIOLATIONS_LISTED_MAX]),
            "doubts": tuple(doubts),
            "preconfirmations": report.tally.seen,
            "honoured": report.tally.honoured,
            "broken": report.tally.broken,
            "unchecked": report.tally.unchecked,
        }
