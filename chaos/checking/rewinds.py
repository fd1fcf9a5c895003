"""The rewinds in a history and the subscribers notified of them. Only an unannounced rewind counts as a loss.

A rewind discards what is above its target and older than its epoch. Streams without epochs are matched by time, and so
are an rpc-node's responses, unless the history says which rewinds the node had received.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from flashblocks.chaos.history import (
    ConnectionChanged,
    FlashblockSeen,
    HistoryEvent,
    PendingRead,
    PreconfirmationInvalidated,
    RewindAnnounced,
    TransactionPreconfirmed,
)

NOTIFY_DELAY_S_MAX = 5.0
"""How long before or after the first subscriber an rpc-node may learn of a rewind."""
KEPT = 0
"""In place of a rewind's epoch, for what no rewind has discarded."""

StreamEvent = FlashblockSeen | RewindAnnounced | ConnectionChanged


class RewindIndex:
    """The distinct rewinds of a history, each as it was first announced."""

    def __init__(self, events: Sequence[HistoryEvent]) -> None:
        first: dict[int, RewindAnnounced] = {}
        self._streams: dict[str, list[StreamEvent]] = {}
        announced_epochs: dict[str, int] = {}
        for event in events:
            if isinstance(event, RewindAnnounced):
                first.setdefault(event.epoch, event)
                if event.epoch <= announced_epochs.get(event.source, 0):
                    continue  # the announcement is repeated on reconnect; count each epoch's rewind once
                announced_epochs[event.source] = event.epoch
            if isinstance(event, StreamEvent):
                self._streams.setdefault(event.source, []).append(event)
        self._rewinds = [first[epoch] for epoch in sorted(first)]

    def stream_of(self, source: str) -> list[StreamEvent]:
        """Return one subscriber's flashblocks, rewind announcements and connections, in order."""
        return self._streams.get(source, [])

    def by_discarding_rewind(self, seen: Iterable[FlashblockSeen]) -> dict[int, list[FlashblockSeen]]:
        """Group flashblocks by the epoch of the first rewind that discarded them, or under `KEPT`."""
        groups: dict[int, list[FlashblockSeen]] = defaultdict(list)
        for event in seen:
            groups[self._discarded_in(event) if self._rewinds else KEPT].append(event)
        return groups

    def _discarded_in(self, event: FlashblockSeen) -> int:
        if event.epoch:
            later = [each for each in self._rewinds if event.epoch < each.epoch]
        else:
            own = self.stream_of(event.source)
            later = [each for each in own if isinstance(each, RewindAnnounced) and event.at <= each.at]
        return next((each.epoch for each in later if event.number > each.number), KEPT)

    def discarding(self, response: PendingRead | TransactionPreconfirmed, number: int) -> list[RewindAnnounced]:
        """Return the rewinds that discard block `number`, and that the node may not have known when it responded."""
        epoch = response.rewind_epoch
        return [
            each
            for each in self._rewinds
            if each.number < number
            and (response.at <= each.at + NOTIFY_DELAY_S_MAX if epoch is None else epoch < each.epoch)
        ]

    def explains_regress(self, before: PendingRead, after: PendingRead) -> bool:
        """Return whether a rewind may have discarded the earlier read's block before the later read."""
        rewinds = self.discarding(before, before.number or before.latest)
        lead_s = NOTIFY_DELAY_S_MAX if after.rewind_epoch is None else 0.0  # the history has the node's own notice
        return any(each.at <= after.at + lead_s for each in rewinds)

    def explains_invalidation(self, event: PreconfirmationInvalidated) -> bool:
        """Return whether a rewind discarded the block at about that time."""
        return any(
            each.number < event.number and abs(event.at - each.at) <= NOTIFY_DELAY_S_MAX for each in self._rewinds
        )
