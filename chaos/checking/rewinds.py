"""The rewinds in a history and the subscribers notified of them. Only an unannounced rewind counts as a loss.

A flashblock is rewound if its epoch is older than a rewind's and its block is above the rewind's target. Receipts,
`pending` reads and streams without epochs are matched by time and block number instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flashblocks.chaos.history import ConnectionChanged, FlashblockSeen, HistoryEvent, PendingRead, RewindAnnounced

NOTIFY_DELAY_S_MAX = 5.0
"""How long after the first subscriber an rpc-node may learn of a rewind."""

StreamEvent = FlashblockSeen | RewindAnnounced | ConnectionChanged


class RewindIndex:
    """The distinct rewinds of a history, each with the highest block that any subscriber saw before it."""

    def __init__(self, events: Sequence[HistoryEvent]) -> None:
        first: dict[int, RewindAnnounced] = {}
        for event in events:
            if isinstance(event, RewindAnnounced):
                first.setdefault(event.epoch, event)
        self._rewinds = list(first.values())
        self._highest_seen = {
            rewind.epoch: max(_numbers_seen_before(events, rewind), default=rewind.number) for rewind in self._rewinds
        }
        self._streams: dict[str, list[StreamEvent]] = {}
        announced_epochs: dict[str, int] = {}
        for event in events:
            if isinstance(event, RewindAnnounced) and event.epoch <= announced_epochs.get(event.source, 0):
                continue  # the announcement is repeated on reconnect; count each epoch's rewind once
            if isinstance(event, RewindAnnounced):
                announced_epochs[event.source] = event.epoch
            if isinstance(event, StreamEvent):
                self._streams.setdefault(event.source, []).append(event)

    def stream_of(self, source: str) -> list[StreamEvent]:
        """Return one subscriber's flashblocks, rewind announcements and connections, in order."""
        return self._streams.get(source, [])

    def not_rewound(self, seen: Iterable[FlashblockSeen]) -> list[FlashblockSeen]:
        """Return the flashblocks that no later rewind removed."""
        return [event for event in seen if not (self._rewinds and self._is_rewound(event))]

    def _is_rewound(self, event: FlashblockSeen) -> bool:
        if event.epoch:
            return any(event.epoch < rewind.epoch and event.number > rewind.number for rewind in self._rewinds)
        announcements = (each for each in self.stream_of(event.source) if isinstance(each, RewindAnnounced))
        return any(event.at <= each.at and event.number > each.number for each in announcements)

    def was_block_rewound(self, number: int, at: float) -> bool:
        """Return whether an RPC response about block `number` at time `at` was invalidated by a rewind."""
        return any(
            rewind.number < number <= self._highest_seen[rewind.epoch] and at <= rewind.at + NOTIFY_DELAY_S_MAX
            for rewind in self._rewinds
        )


def _numbers_seen_before(events: Sequence[HistoryEvent], rewind: RewindAnnounced) -> Iterable[int]:
    for event in events:
        if isinstance(event, FlashblockSeen) and event.epoch < rewind.epoch:
            yield event.number
        elif isinstance(event, PendingRead) and event.at <= rewind.at:  # a block need not have been streamed
            yield event.number or event.latest
