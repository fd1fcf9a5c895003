"""What was before the first flashblock a proxy delivered, so that subscribers can resume over the proxy's restart."""

import msgspec

from flashblocks.websocket_proxy.ordering import AnnounceGapAction, DeliverAction, FlashblockEvent, StreamMerger


class HistoryCollector:
    """Collects an upstream's replay of the blocks before `first` until `first` follows; only an unbroken run counts."""

    def __init__(self, first: FlashblockEvent, blocks: int) -> None:
        self._first = first
        self._collected: list[FlashblockEvent] = []
        self._ordering = StreamMerger(start=self.start_before(first, blocks))
        self.complete = False
        self.failed = False
        """True when the replay has come to `first` and nothing before it leads there."""

    @staticmethod
    def start_before(first: FlashblockEvent, blocks: int) -> tuple[int, int]:
        """Where a replay of so many blocks before `first` begins."""
        return max(0, first.number - blocks), 0

    @property
    def start(self) -> tuple[int, int]:
        """What to ask an upstream for."""
        return self._ordering.next_position or (0, 0)

    @property
    def arrivals(self) -> list[FlashblockEvent]:
        """The flashblocks before `first`, in order; nothing as long as they do not lead to it.

        A replay carries the epoch of today, which may be later than that of `first`: epochs must not fall on the way.
        """
        return [self._clamp_epoch(arrival) for arrival in self._collected] if self.complete else []

    def add(self, arrival: FlashblockEvent) -> bool:
        """Take one flashblock of the replay; True when the history leads to `first` and nothing more is needed."""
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
