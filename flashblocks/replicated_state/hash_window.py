"""An immutable list of block hashes that shares most of its memory with the list from which it was made.

A conductor's story keeps hundreds of successive states. With a tuple of up to 40,960 hashes in each, they would take
over 100 MB of memory, and ten times as much in an incident file.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

import msgspec

CHUNK_HASHES: Final = 128


class HashChunk(msgspec.Struct, frozen=True):
    """Consecutive hashes. Unlike a bare tuple, a story file has it only once."""

    hashes: tuple[bytes, ...]


class HashWindow(msgspec.Struct, frozen=True, eq=False):
    """The hashes of `chunks` without the first `skipped`. Every chunk but the last is full."""

    chunks: tuple[HashChunk, ...] = ()
    skipped: int = 0

    @classmethod
    def of(cls, hashes: Iterable[bytes]) -> HashWindow:
        """Return a window with these hashes."""
        flat = tuple(hashes)
        return cls(tuple(HashChunk(flat[at : at + CHUNK_HASHES]) for at in range(0, len(flat), CHUNK_HASHES)))

    def extended(self, hashes: Sequence[bytes], length_max: int) -> HashWindow:
        """Return a window with these further hashes, and without the oldest ones beyond `length_max`."""
        full = (self.skipped + len(self)) // CHUNK_HASHES
        tail = self.chunks[full].hashes if full < len(self.chunks) else ()
        chunks = self.chunks[:full] + HashWindow.of((*tail, *hashes)).chunks
        dropped, skipped = divmod(self.skipped + max(0, len(self) + len(hashes) - length_max), CHUNK_HASHES)
        return HashWindow(chunks[dropped:], skipped)

    def without_last(self, count: int) -> HashWindow:
        """Return a window without the newest `count` hashes."""
        if count >= len(self):
            return HashWindow()
        chunk, last = divmod(self.skipped + len(self) - count - 1, CHUNK_HASHES)
        return HashWindow((*self.chunks[:chunk], HashChunk(self.chunks[chunk].hashes[: last + 1])), self.skipped)

    def __len__(self) -> int:
        return (len(self.chunks) - 1) * CHUNK_HASHES + len(self.chunks[-1].hashes) - self.skipped if self.chunks else 0

    def __getitem__(self, index: int) -> bytes:
        chunk, at = divmod(self.skipped + range(len(self))[index], CHUNK_HASHES)
        return self.chunks[chunk].hashes[at]

    def __iter__(self) -> Iterator[bytes]:
        return islice(chain.from_iterable(each.hashes for each in self.chunks), self.skipped, None)

    def __eq__(self, other: object) -> bool:
        """Compare the hashes, because a member that restored a snapshot has other chunks."""
        return self is other or (isinstance(other, HashWindow | tuple) and tuple(self) == tuple(other))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(tuple(self))
