"""The flashblocks before a proxy's first delivered one, which let subscribers resume across a proxy restart."""

import msgspec

from flashblocks.websocket_proxy.actions import AnnounceGapAction, DeliverAction
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import StreamMerger


class HistoryCollector:
    """Collects an upstream's replay of the blocks before `first`. Only a gapless run that leads to `first` counts."""

    def __init__(self, first: FlashblockEvent, blocks: int) -> None:
        self._first = first
        self._collected: list[FlashblockEvent] = []
        self._ordering = StreamMerger(start=self.start_before(first, blocks))
        self.complete = False
        self.failed = False
        """Whether the replay reached `first` without a run that connects to it."""

    @staticmethod
    def start_before(first: FlashblockEvent, blocks: int) -> tuple[int, int]:
        """Return the position at which a replay of `blocks` blocks before `first` starts."""
        return max(0, first.number - blocks), 0

    @property
    def start(self) -> tuple[int, int]:
        """The position to request from an upstream."""
        return self._ordering.next_position or (0, 0)

    @property
    def arrivals(self) -> list[FlashblockEvent]:
        """The flashblocks before `first`, in order; empty until they connect to it.

        A replay carries the current epoch, which may be later than that of `first`. Epochs are clamped so that they
        never decrease along the stream.
        """
        return [self._clamp_epoch(arrival) for arrival in self._collected] if self.complete else []

    def add(self, arrival: FlashblockEvent) -> bool:
        """Add one replayed flashblock, and return whether the history is complete up to `first`."""
        if self.complete:
            return True
        if arrival.key >= self._first.key:
            self.failed = True
            return False
        for action in self._ordering.on_flashblock(arrival, 0.0):
            if isinstance(action, AnnounceGapAction):
                self._collected = []
            elif isinstance(action, DeliverAction):
                self._collected.append(action.arrival)
        self.complete = self._ordering.last is not None and self._ordering.is_next(self._first)
        return self.complete

    def _clamp_epoch(self, arrival: FlashblockEvent) -> FlashblockEvent:
        latest = self._first.epoch
        if latest is None or arrival.epoch is None or arrival.epoch <= latest:
            return arrival
        return msgspec.structs.replace(arrival, epoch=latest)
