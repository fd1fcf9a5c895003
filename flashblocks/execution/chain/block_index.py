"""Two compact in-memory block indexes that cost tens of bytes per block, where a dict costs hundreds.

A week of two-second blocks is 302,400 blocks, and an execution client keeps them all on disk. To find them it needs the
canonical hash of each number (32 bytes) and the log position of each hash (24 to 48 bytes).
"""

from array import array
from collections.abc import Callable, Iterable

HASH_BYTES = 32
KEY_BYTES = 8
INITIAL_CAPACITY = 1 << 10  # slots; a power of two
LOAD_FACTOR_NUMERATOR, LOAD_FACTOR_DENOMINATOR = 2, 3  # grow when more than this fraction of the slots is used
REHASH_BATCH_SLOTS = 64  # rehashing all at once would stall every client for a second, at the same block


Table = tuple["array[int]", "array[int]"]


class BlockPositionIndex:
    """Block hash → position in the log, by open addressing on the first eight bytes of the hash.

    Only those bytes are stored. `hash_at(position)` reads the full hash to tell apart hashes with the same prefix.
    """

    def __init__(self, hash_at: Callable[[int], bytes]) -> None:
        self._hash_at = hash_at
        # Each table is (keys, positions + 1), where 0 marks an empty slot. While rehashing, the smaller old table comes
        # second. The tuple is replaced atomically because other threads read it.
        self._tables: tuple[Table, ...] = (_empty_table(INITIAL_CAPACITY),)
        self._count = self._rehashed = 0

    def __len__(self) -> int:
        return self._count

    def get(self, block_hash: bytes) -> int | None:
        """Return the log position of a block hash, or None."""
        key = int.from_bytes(block_hash[:KEY_BYTES], "big")
        for keys, positions in self._tables:
            mask = len(keys) - 1
            slot = key & mask
            while position := positions[slot]:
                if keys[slot] == key and self._hash_at(position - 1) == block_hash:
                    return position - 1
                slot = (slot + 1) & mask
        return None

    def __contains__(self, block_hash: bytes) -> bool:
        return self.get(block_hash) is not None

    def add(self, block_hash: bytes, position: int) -> None:
        """Add a new hash. Its record must already be readable."""
        newest = self._tables[0]
        if (self._count + 1) * LOAD_FACTOR_DENOMINATOR > len(newest[0]) * LOAD_FACTOR_NUMERATOR:
            newest = _empty_table(2 * len(newest[0]))
            self._tables = (newest, self._tables[0])
            self._rehashed = 0
        _put(newest, int.from_bytes(block_hash[:KEY_BYTES], "big"), position + 1)
        self._count += 1
        if len(self._tables) > 1:
            self._rehash_batch(newest, self._tables[1])

    def _rehash_batch(self, larger: Table, smaller: Table) -> None:
        begin = self._rehashed
        self._rehashed += REHASH_BATCH_SLOTS
        for key, position in zip(smaller[0][begin : self._rehashed], smaller[1][begin : self._rehashed], strict=True):
            if position:
                _put(larger, key, position)
        if self._rehashed >= len(smaller[0]):
            self._tables = (larger,)

    @property
    def size_bytes(self) -> int:
        """The memory used by the tables."""
        return sum(2 * KEY_BYTES * len(keys) for keys, _ in self._tables)


def _empty_table(slots: int) -> Table:
    return array("Q", (0,)) * slots, array("Q", (0,)) * slots


def _put(table: Table, key: int, position: int) -> None:
    keys, positions = table
    mask = len(keys) - 1
    slot = key & mask
    while positions[slot]:
        slot = (slot + 1) & mask
    keys[slot] = key
    positions[slot] = position  # written last: a concurrent reader sees an empty slot until then


class CanonicalHashes:
    """Block number → hash of the canonical chain, as one contiguous byte array.

    The array grows and shrinks at its end. It is extended at its start only once, when the chain is opened.
    """

    def __init__(self, number: int, block_hash: bytes) -> None:
        self._first = number
        self._hashes = bytearray(block_hash)

    @property
    def first(self) -> int:
        """The lowest block number."""
        return self._first

    @property
    def last(self) -> int:
        """The highest block number."""
        return self._first + len(self._hashes) // HASH_BYTES - 1

    def get(self, number: int) -> bytes | None:
        """Return the hash of this block number, or None if it is out of range."""
        if not self._first <= number <= self.last:
            return None
        at = (number - self._first) * HASH_BYTES
        return bytes(self._hashes[at : at + HASH_BYTES])

    def append(self, number: int, block_hash: bytes) -> None:
        """Append the hash of the next block number."""
        assert number == self.last + 1 and len(block_hash) == HASH_BYTES
        self._hashes += block_hash

    def truncate_to(self, number: int) -> None:
        """Remove all hashes above this block number."""
        assert self._first <= number <= self.last
        del self._hashes[(number - self._first + 1) * HASH_BYTES :]

    def prepend(self, ancestors: Iterable[tuple[int, bytes]]) -> None:
        """Add the contiguous (number, hash) pairs below the first number, newest first."""
        backwards = bytearray()
        for number, block_hash in ancestors:
            assert number == self._first - 1
            self._first = number
            backwards += block_hash[::-1]
        backwards.reverse()  # each hash was appended reversed, so this restores its byte order too
        self._hashes = backwards + self._hashes
