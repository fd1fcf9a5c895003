"""Download the blocks that a state sync skipped, newest first, with their receipts and state diffs.

Nothing is executed. The blocks are appended to the log like any other, and the manifest's oldest block moves down. The
blocks from before the sync stay on disk, and are served again once the gap above them is closed.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.checkpoints import ChainFiles, Checkpoint
from flashblocks.execution.chain.database import CANONICAL, HISTORY_GAP, Row, number_key
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.state_download import InvalidChunk
from flashblocks.execution.chain.store import StoreCorrupt, StoredBlock
from flashblocks.execution.state.ordered_trie import ordered_root

CHUNK_BLOCKS_MAX = 128
CHUNK_BYTES = 256 << 10
BYTES_PER_CHANGE = 80  # of an account or a slot in a state diff


class _Gap(msgspec.Struct, frozen=True):
    """What the store held before the sync: the blocks from `earliest` to `last`, unless the log was pruned since."""

    earliest: int
    last: Checkpoint
    log_start: int


def gap_rows(files: ChainFiles) -> list[Row]:
    """Return the rows that start a history download, to be written with a pivot. An unfinished one continues."""
    manifest = files.manifest
    gap = _read_gap(files) or _Gap(manifest.earliest, manifest.recent[-1], manifest.log_start)
    return [(HISTORY_GAP, msgspec.msgpack.encode(gap))]


def read_blocks(files: ChainFiles, block_hash: bytes, count: int) -> Iterator[StoredBlock]:
    """Yield a block and its ancestors, up to `count` blocks or a full chunk. Raises StoreError."""
    size = 0
    for _ in range(min(count, CHUNK_BLOCKS_MAX)):
        block = files.read_block(block_hash)
        if block is None or size >= CHUNK_BYTES:
            return
        size += len(block.block) + sum(map(len, block.receipts)) + BYTES_PER_CHANGE * block.diff.change_count
        block_hash = block.parent_hash
        yield block


def verify_block(stored: StoredBlock, block_hash: bytes) -> ChainBlock:
    """Decode a peer's block, and check its transactions and receipts against its hash. Raises InvalidChunk.

    A state diff is checked against the state root whenever it is applied.
    """
    try:
        block = ChainBlock.from_stored(stored)
        header = block.header
        expected = (block_hash, header.number, header.parent_hash, header.state_root)
        if (stored.hash, stored.number, stored.parent_hash, stored.diff.root) != expected:
            raise InvalidChunk(f"block {stored.number} is not block 0x{block_hash.hex()}")
        transactions_root = ordered_root([tx.raw for tx in block.transactions])
        receipts_root = ordered_root([receipt.consensus_rlp() for receipt in block.receipts])
    except StoreCorrupt as error:
        raise InvalidChunk(str(error)) from None
    if (transactions_root, receipts_root) != (header.transactions_root, header.receipts_root):
        raise InvalidChunk(f"the transactions or receipts of block {stored.number} do not match its header")
    return block


def verify_blocks(chunk: Sequence[StoredBlock], block_hash: bytes) -> list[tuple[ChainBlock, StoredBlock]]:
    """Verify a block and its ancestors, newest first, and pair them with their decoded forms. Raises InvalidChunk."""
    hashes = [block_hash, *(each.parent_hash for each in chunk)]
    return [(verify_block(stored, expected), stored) for stored, expected in zip(chunk, hashes, strict=False)]


class HistoryDownload:
    """Tracks the gap below the oldest block. Call its methods in the thread that changes the chain."""

    def __init__(self, persistence: ChainPersistence, chain: Chain) -> None:
        self._persistence = persistence
        self._files = persistence.files
        self._chain = chain

    def missing_blocks(self) -> int | None:
        """Return how many blocks remain, or None if there is no gap. With 0, call `finish`."""
        gap = _read_gap(self._files)
        if gap is None:
            return None
        earliest = self._chain.earliest_number
        if self._files.retention.keep_blocks:
            return max(0, earliest - max(self._persistence.needed_from(self._chain), self._chain.genesis_number + 1))
        if self._has_reached(gap):
            return 0
        return earliest - 1 - (gap.last.number if earliest - 1 > gap.last.number else self._chain.genesis_number)

    def next_hash(self) -> bytes:
        """Return the hash of the newest missing block. Raises StoreError."""
        oldest = self._chain.by_number(self._chain.earliest_number)
        assert oldest is not None
        return oldest.header.parent_hash

    def append(self, blocks: Sequence[tuple[ChainBlock, StoredBlock]]) -> Callable[[], None]:
        """Append verified blocks to the log, and return the function that makes them available, in any thread.

        Checkpoints must be suspended until that function returns. Both raise StoreError.
        """
        files = self._files
        for block, stored in blocks:
            files.index.add(block, files.log.append_block(stored))
        rows = [(CANONICAL + number_key(block.number), block.hash) for block, _ in blocks]
        return self._prepare_commit(self._chain.earliest_number - len(blocks), rows, deleted_keys=[])

    def finish(self) -> Callable[[], None]:
        """Like `append`, but end the download, and make the stored blocks below the closed gap available."""
        gap = _read_gap(self._files)
        assert gap is not None
        earliest = self._chain.earliest_number
        if earliest - 1 == self._chain.genesis_number:
            earliest = self._chain.genesis_number
        elif self._has_reached(gap):
            earliest = gap.earliest
        return self._prepare_commit(earliest, rows=[], deleted_keys=[HISTORY_GAP])

    def _prepare_commit(self, earliest: int, rows: list[Row], deleted_keys: list[bytes]) -> Callable[[], None]:
        manifest, flush_index = self._persistence.seal_index(self._chain)

        def commit() -> None:
            flush_index()
            self._files.write_manifest(replace(manifest, earliest=earliest), rows, deleted_keys)
            self._files.index.release()

        return commit

    def _has_reached(self, gap: _Gap) -> bool:
        """Return whether the next block is the last one from before the sync, and those are all still there."""
        files = self._files
        is_kept = not files.retention.keep_blocks and files.manifest.log_start == gap.log_start
        return is_kept and self.next_hash() == gap.last.hash


def _read_gap(files: ChainFiles) -> _Gap | None:
    found = files.database.get(HISTORY_GAP)
    return None if found is None else msgspec.msgpack.decode(found, type=_Gap)
