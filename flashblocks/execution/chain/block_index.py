"""The index of the block log: where a block is, and which blocks have a transaction or the logs of a contract.

It covers the blocks of all branches, so a reorg does not change it; callers check its block numbers against the
canonical blocks. Entries wait in memory until the next checkpoint writes them, and are read from the log again after a
crash.
"""

import heapq
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import groupby

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.database import BLOCKS, LOGS, TRANSACTIONS, WRITE_ROWS_MAX, Database, number_key

BLOCK_KEY_BYTES = 16
HINT_KEY_BYTES = 8
ANY_ADDRESS = bytes(HINT_KEY_BYTES)


@dataclass(slots=True)
class IndexBatch:
    """Entries that are not in the database yet."""

    positions: dict[bytes, int] = field(default_factory=dict)  # by `block_key`
    numbers: dict[bytes, tuple[int, ...]] = field(default_factory=dict)  # by the key of a transaction or an address


class BlockIndex:
    """One thread adds blocks, another may write them, and any may read."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._batches: tuple[IndexBatch, ...] = (IndexBatch(),)  # only the last one grows

    @property
    def unwritten_entries(self) -> int:
        """The number of entries since the last `seal`."""
        return len(self._batches[-1].positions) + len(self._batches[-1].numbers)

    def add(self, block: ChainBlock, position: int) -> None:
        """Index a block that is at `position` in the log."""
        batch = self._batches[-1]
        numbers = batch.numbers
        number = (block.number,)
        for key in _hint_keys(block):
            numbers[key] = numbers.get(key, ()) + number
        batch.positions[_block_key(block.hash)] = position

    def seal(self) -> tuple[IndexBatch, ...]:
        """Return the unwritten entries. They stay readable until `release`."""
        sealed = self._batches
        self._batches = (*sealed, IndexBatch())
        return sealed

    def write(self, batches: tuple[IndexBatch, ...], pause: Callable[[], None] = lambda: None) -> None:
        """Write sealed entries, in key order so that each page is written once. Raises StoreError."""
        for batch in batches:
            keys = sorted([*batch.positions, *batch.numbers])
            for at in range(0, len(keys), WRITE_ROWS_MAX):
                chunk = keys[at : at + WRITE_ROWS_MAX]
                rows = [(key, number_key(batch.positions[key])) for key in chunk if key in batch.positions]
                rows += [(key + number_key(each), b"") for key in chunk for each in set(batch.numbers.get(key, ()))]
                self._database.write(rows)
                pause()

    def release(self) -> None:
        """Drop the sealed entries from memory, after they were written."""
        self._batches = self._batches[-1:]

    def position_of(self, block_hash: bytes) -> int | None:
        """Return the position of a block in the log, or None."""
        key = _block_key(block_hash)
        for batch in self._batches:
            if key in batch.positions:
                return batch.positions[key]
        found = self._database.get(key)
        return None if found is None else int.from_bytes(found)

    def find_transaction(self, tx_hash: bytes) -> Iterator[int]:
        """Yield the numbers of the blocks that may contain a transaction, recent blocks first."""
        key = TRANSACTIONS + tx_hash[:HINT_KEY_BYTES]
        for batch in self._batches:
            yield from batch.numbers.get(key, ())
        yield from self._stored_numbers(key, 0)

    def heights_with_logs(self, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""
        keys = {_address_key(address) for address in emitters} or {LOGS + ANY_ADDRESS}
        recent = [n for batch in self._batches for key in keys for n in batch.numbers.get(key, ()) if n >= first]
        for number, _ in groupby(heapq.merge(sorted(recent), *(self._stored_numbers(key, first) for key in keys))):
            if number > last:
                return
            yield number

    def _stored_numbers(self, key: bytes, first: int) -> Iterator[int]:
        return (int.from_bytes(row[len(key) :]) for row, _ in self._database.scan(key, number_key(first)))


def index_keys(block: ChainBlock) -> list[bytes]:
    """Return the keys of all rows that index a block."""
    return [_block_key(block.hash), *(key + number_key(block.number) for key in _hint_keys(block))]


def _hint_keys(block: ChainBlock) -> list[bytes]:
    keys = [TRANSACTIONS + tx_hash[:HINT_KEY_BYTES] for tx_hash in block.transaction_hashes()]
    if addresses := block.log_addresses():
        keys += {LOGS + ANY_ADDRESS, *map(_address_key, addresses)}
    return keys


def _block_key(block_hash: bytes) -> bytes:
    return BLOCKS + block_hash[:BLOCK_KEY_BYTES]


def _address_key(address: bytes) -> bytes:
    return LOGS + address[-HINT_KEY_BYTES:]  # well-known contracts share their first bytes
