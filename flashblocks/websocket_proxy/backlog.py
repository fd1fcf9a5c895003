"""Recent flashblocks for new subscribers, who get the open block from index 0 or resume at a given position.

The backlog keeps the open block and the blocks before it, bounded in blocks and bytes. Its items are opaque.
"""

from collections import deque
from typing import NamedTuple

REWIND_RETENTION_FACTOR = 8
"""The first block after a rewind's target is kept this many times as long.

A subscriber that missed the rewind resumes there, however short its absence was, and the chain is rebuilt quickly.
"""


class CatchUp[Item](NamedTuple):
    """The items that a new subscriber gets first. `missing` is its requested position, if that is no longer kept."""

    items: list[Item]
    missing: tuple[int, int] | None = None


class Backlog[Item]:
    """The most recent flashblocks of the stream, in order. The open block is always kept in full."""

    def __init__(self, *, blocks_max: int, bytes_max: int, flashblocks_min: int = 0) -> None:
        """Set the bounds. At least `flashblocks_min` are kept despite `blocks_max`, for single-flashblock blocks."""
        assert blocks_max >= 1
        self._blocks_max = blocks_max
        self._flashblocks_min = flashblocks_min
        self._bytes_max = bytes_max
        self._entries: deque[tuple[tuple[int, int], int, Item]] = deque()
        self._bytes = 0
        self._first_rebuilt: int | None = None

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def oldest(self) -> tuple[int, int] | None:
        """The (block number, index) of the oldest kept flashblock, or None."""
        return self._entries[0][0] if self._entries else None

    @property
    def size_bytes(self) -> int:
        """The total size of the kept flashblocks."""
        return self._bytes

    def add(self, number: int, index: int, size_bytes: int, item: Item) -> None:
        """Append the newest flashblock, evicting from the oldest blocks when a bound is exceeded."""
        assert not self._entries or (number, index) > self._entries[-1][0]
        self._entries.append(((number, index), size_bytes, item))
        self._bytes += size_bytes
        while (oldest := self._entries[0][0][0]) < number:
            factor = REWIND_RETENTION_FACTOR if oldest == self._first_rebuilt else 1
            is_old = oldest <= number - factor * self._blocks_max and len(self) > factor * self._flashblocks_min
            if not is_old and self._bytes <= self._bytes_max:
                break
            self._bytes -= self._entries.popleft()[1]

    def truncate_after(self, number: int) -> None:
        """Discard the flashblocks after block `number`, following a rewind."""
        self._first_rebuilt = number + 1
        while self._entries and self._entries[-1][0][0] > number:
            self._bytes -= self._entries.pop()[1]

    def clear(self) -> None:
        """Discard all flashblocks, following a restart of the chain."""
        self._entries.clear()
        self._bytes = 0

    def prepend(self, older: list[tuple[tuple[int, int], int, Item]]) -> None:
        """Insert older flashblocks, each (position, size in bytes, item), at the front as far as the bounds allow."""
        if not self._entries:
            return
        newest = self._entries[-1][0][0]
        for key, size_bytes, item in reversed(older):
            assert key < self._entries[0][0]
            too_old = key[0] <= newest - self._blocks_max and len(self._entries) >= self._flashblocks_min
            if too_old or self._bytes + size_bytes > self._bytes_max:
                break
            self._entries.appendleft((key, size_bytes, item))
            self._bytes += size_bytes

    def catch_up_from(self, start: tuple[int, int] | None) -> CatchUp[Item]:
        """Return the flashblocks that a new subscriber gets first.

        Without `start`, that is the open block. With it, everything kept from that position on; `missing` is set if the
        position is older than the backlog.
        """
        if not self._entries:  # after a rewind, the stream continues with the block above its target
            is_missing = start is not None and self._first_rebuilt is not None and start < (self._first_rebuilt, 0)
            return CatchUp([], start if is_missing else None)
        oldest = self._entries[0][0]
        newest = self._entries[-1][0]
        if start is None:
            start = (newest[0], 0)
        elif start < oldest:
            return CatchUp([item for _, _, item in self._entries], start)
        return CatchUp([item for key, _, item in self._entries if key >= start])
