"""Bounded buffer of flashblocks that cannot be executed yet, by block number and index."""

from flashblocks.rpc_node.events import FlashblockEvent

MAX_BUFFERED_BLOCKS = 160  # about half a minute of 200 ms blocks
MAX_BUFFERED_PER_BLOCK = 64


class ReorderBuffer:
    """Holds at most one flashblock per (block number, index), preferring the newer epoch, then the later arrival."""

    def __init__(self) -> None:
        self._blocks: dict[int, dict[int, FlashblockEvent]] = {}

    def put(self, arrival: FlashblockEvent) -> str | None:
        """Buffer a flashblock and return None, or return the drop reason (a metric label) if it is not kept."""
        slots = self._blocks.get(arrival.number, {})
        present = slots.get(arrival.index)
        if present is not None and present.digest == arrival.digest:
            return "duplicate"
        if present is not None and present.epoch > arrival.epoch:
            return "replaced"
        if present is None and len(slots) >= MAX_BUFFERED_PER_BLOCK:
            highest = max(slots)  # evict the one needed last; it is requested again when it is due
            if arrival.index > highest:
                return "too_far_ahead"
            slots = {index: other for index, other in slots.items() if index != highest}
        if arrival.number not in self._blocks and len(self._blocks) >= MAX_BUFFERED_BLOCKS:
            # Evict the lowest block first: it will be sealed, and can be backfilled, by the time this node catches up.
            lowest = min(self._blocks)
            if arrival.number < lowest:
                return "too_far_ahead"
            del self._blocks[lowest]
        if arrival.index == 0:
            slots = {index: other for index, other in slots.items() if other.payload_id == arrival.payload_id}
        self._blocks[arrival.number] = {**slots, arrival.index: arrival}
        return None

    def get(self, number: int, index: int) -> FlashblockEvent | None:
        """Return the flashblock buffered at this position, or None."""
        return self._blocks.get(number, {}).get(index)

    def is_continued_by_newer_epoch(self, arrival: FlashblockEvent) -> bool:
        """Return whether a newer epoch has a later index of the same payload, which proves `arrival` was committed."""
        return any(
            other.payload_id == arrival.payload_id and other.epoch > arrival.epoch and index > arrival.index
            for index, other in self._blocks.get(arrival.number, {}).items()
        )

    def remove(self, arrival: FlashblockEvent) -> None:
        """Remove a flashblock that is about to be executed."""
        slots = self._blocks.get(arrival.number, {})
        slots.pop(arrival.index, None)
        if not slots:
            self._blocks.pop(arrival.number, None)

    def parent_hash(self, number: int) -> bytes:
        """Return the parent hash that the buffered flashblocks of this block name."""
        slots = self._blocks[number]
        return slots[min(slots)].parent_hash

    def numbers(self) -> list[int]:
        """Return the numbers of the blocks with buffered flashblocks, ascending."""
        return sorted(self._blocks)

    def discard_block(self, number: int) -> None:
        """Discard the flashblocks of one block."""
        self._blocks.pop(number, None)

    def discard_up_to(self, number: int) -> None:
        """Discard the flashblocks of this block and all lower ones."""
        for lower in [n for n in self._blocks if n <= number]:
            del self._blocks[lower]

    def discard_older_epochs(self, epoch: int) -> None:
        """Discard the flashblocks of epochs before `epoch`."""
        kept = {
            number: {index: arrival for index, arrival in slots.items() if arrival.epoch >= epoch}
            for number, slots in self._blocks.items()
        }
        self._blocks = {number: slots for number, slots in kept.items() if slots}

    def check(self) -> None:
        """Assert the invariants. An AssertionError is a bug in the buffer."""
        assert len(self._blocks) <= MAX_BUFFERED_BLOCKS
        for number, slots in self._blocks.items():
            assert slots
            assert len(slots) <= MAX_BUFFERED_PER_BLOCK
            assert all((arrival.number, arrival.index) == (number, index) for index, arrival in slots.items())
