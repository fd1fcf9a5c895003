"""What a majority withdrew in a history, and who was told: an announced withdrawal is no loss, a silent one is.

A flashblock of an older epoch that lay above the block to which a rewind went back is withdrawn. Receipts, reads and
streams without epochs are judged by their time and height.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flashblocks.chaos.history import FlashblockSeen, HistoryEvent, RewindAnnounced

NOTIFY_DELAY_S_MAX = 5.0
"""How much later than the first subscriber an rpc-node may hear of it."""


class RewindIndex:
    """All rewinds of a history, each once, with the highest block that anybody had seen before it."""

    def __init__(self, events: Sequence[HistoryEvent]) -> None:
        first: dict[int, RewindAnnounced] = {}
        for event in events:
            if isinstance(event, RewindAnnounced):
                first.setdefault(event.epoch, event)
        self._rewinds = list(first.values())
        self._highest_seen = {
            rewind.epoch: max((one.number for one in _seen_before(events, rewind)), default=rewind.number)
            for rewind in self._rewinds
        }
        self._streams: dict[str, list[FlashblockSeen | RewindAnnounced]] = {}
        announced_epochs: dict[str, int] = {}
        for event in events:
            if isinstance(event, RewindAnnounced) and event.epoch <= announced_epochs.get(event.source, 0):
                continue  # said again to who connects again: an epoch's counts once
            if isinstance(event, RewindAnnounced):
                announced_epochs[event.source] = event.epoch
            if isinstance(event, FlashblockSeen | RewindAnnounced):
                self._streams.setdefault(event.source, []).append(event)

    def stream_of(self, source: str) -> list[FlashblockSeen | RewindAnnounced]:
        """What one subscriber was shown, and told of rewinds, in order."""
        return self._streams.get(source, [])

    def not_rewound(self, seen: Iterable[FlashblockSeen]) -> list[FlashblockSeen]:
        """What was not withdrawn afterwards."""
        return [event for event in seen if not self._is_rewound(event)]

    def _is_rewound(self, event: FlashblockSeen) -> bool:
        if event.epoch:
            return any(event.epoch < rewind.epoch and event.number > rewind.number for rewind in self._rewinds)
        announcements = (each for each in self.stream_of(event.source) if isinstance(each, RewindAnnounced))
        return any(event.at <= each.at and event.number > each.number for each in announcements)

    def was_block_rewound(self, number: int, at: float) -> bool:
        """Whether what somebody was answered of this block at that time was withdrawn, then or later."""
        return any(
            rewind.number < number <= self._highest_seen[rewind.epoch] and at <= rewind.at + NOTIFY_DELAY_S_MAX
            for rewind in self._rewinds
        )


def _seen_before(events: Sequence[HistoryEvent], rewind: RewindAnnounced) -> Iterable[FlashblockSeen]:
    return (event for event in events if isinstance(event, FlashblockSeen) and event.epoch < rewind.epoch)
