"""Chain persistence: store every inserted block, and recover the same chain from the store at startup.

Recovery loads the newest intact snapshot that the stored head descends from, applies the state diffs of the later
blocks, and checks each resulting root against the block's header. Without a usable snapshot it starts at genesis.
"""

import os
from collections.abc import Collection, Generator, Iterator
from contextlib import suppress
from zlib import crc32

from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.chain import STATES_IN_MEMORY_MAX, Chain
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.chain.snapshot import (
    Snapshot,
    SnapshotMetadata,
    SnapshotWriter,
    load_snapshots,
    remove_temporary_files,
    snapshots_on_disk,
)
from flashblocks.execution.chain.store import (
    ChainStore,
    StoreCorrupt,
    StoredBlock,
    StoredForkchoice,
    StoreError,
)
from flashblocks.execution.chain.transaction_index import IndexEntry, TransactionIndex
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.state.world import StateDiff, WorldState

SNAPSHOT_EVERY_BLOCKS = 512
SNAPSHOT_DEPTH_BLOCKS = 32  # behind the head, beyond the reach of a reorg
RECENT_SNAPSHOTS_KEPT = 2
LOG_TO_SNAPSHOT_SIZE_RATIO = 4  # bytes of log per byte of the snapshots that an archive node keeps
INDEX_BATCH_BLOCKS_MIN = 12  # larger batches cost less per block; the chain's in-memory index covers the wait
INDEX_BATCH_BLOCKS_MAX = 32
STARTUP_INDEX_BATCHES_MAX = 64  # an empty index catches up with the rest in the background


class ChainPersistence:
    """The chain's `ChainStorage`: writes blocks to the store, and builds snapshots and indexes in small steps."""

    def __init__(
        self, store: ChainStore, *, snapshot_every_blocks: int = SNAPSHOT_EVERY_BLOCKS, archive: bool = False
    ) -> None:
        self.store = store
        self.transaction_index = TransactionIndex(store.directory)
        self.historical_states: HistoricalStates | None = None
        """Rebuilds the states of old blocks. Set only in archive mode."""
        self.snapshot_number = 0
        self.snapshot_error: str | None = None
        self._snapshot_every_blocks = snapshot_every_blocks
        self._writer: SnapshotWriter | None = None
        self._archive = archive
        self._indexing: Generator[None] | None = None
        # Jitter the batch size, so that the clients on one machine do not all index at the same moment.
        # Only instance/component/chain counts, so that a simulation replays exactly in any data directory.
        jitter = crc32(os.fsencode("/".join(store.directory.parts[-3:])))
        self._index_batch_blocks_min = INDEX_BATCH_BLOCKS_MIN + jitter % INDEX_BATCH_BLOCKS_MIN
        self._indexed_hash: bytes | None = None

    def store_block(self, block: ChainBlock, parent_state: WorldState) -> None:
        """Append the block and its state diff to the log. Raises StoreError."""
        assert block.state is not None
        self.store.append_block(_to_stored_block(block, block.state.diff(parent_state)))

    def store_forkchoice(self, head: bytes, safe: bytes, finalized: bytes) -> None:
        """Append the forkchoice state to the log. Raises StoreError."""
        self.store.append_forkchoice(StoredForkchoice(head, safe, finalized))

    def load_block(self, block_hash: bytes) -> ChainBlock | None:
        """Load a block from the log, without its state. Raises StoreCorrupt."""
        stored = self.store.read_block(block_hash)
        return None if stored is None else _from_stored_block(stored, None)

    def load_body(self, block_hash: bytes) -> EncodedBody:
        """Load an evicted block body from the log. Raises StoreCorrupt."""
        block = self.load_block(block_hash)
        if block is None:
            raise StoreCorrupt(f"{self.store.directory}: block 0x{block_hash.hex()} is missing from the block log")
        return block.body()

    def find_transaction(self, tx_hash: bytes) -> int | None:
        """Return the number of the block that may contain the transaction, however old, or None."""
        return self.transaction_index.find(tx_hash)

    def heights_with_logs(self, chain: Chain, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""
        index = self.transaction_index
        known = range(0)
        if self._indexed_hash is not None and self._indexed_hash == chain.canonical_hash(index.last_indexed):
            known = range(max(first, index.logs_from), min(last, index.last_indexed) + 1)
        if not known:
            yield from range(first, last + 1)
            return
        yield from range(first, known.start)
        try:
            for number in index.heights_with_logs(emitters, known.start, known.stop - 1):
                first = number + 1
                yield number
            first = known.stop
        except StoreError:
            pass  # fall back to scanning every remaining block
        yield from range(max(first, known.start), last + 1)

    def maintain(self, chain: Chain) -> bool:
        """Do a few milliseconds of background indexing or snapshot work. Return False if there is none left."""
        return self._step_index(chain) or self._step_snapshot(chain)

    def close(self) -> None:
        """Abort unfinished background work and close the store."""
        if self._indexing is not None:
            self._indexing.close()
            self._indexing = None
        if self._writer is not None:
            self._writer.abort()
            self._writer = None
        self.transaction_index.close()
        self.store.close()

    def _step_snapshot(self, chain: Chain) -> bool:
        try:
            if self._writer is not None:
                if self._writer.step():
                    self.snapshot_number = self._writer.metadata.number
                    self._writer = None
                    self._prune_snapshots(chain)
                return True
            number = chain.head.number - SNAPSHOT_DEPTH_BLOCKS
            if number < self.snapshot_number + self._snapshot_every_blocks:
                return False
            block = chain.by_number(number)
            if block is None or block.state is None:
                return False
            mark = SnapshotMetadata(number, block.hash, block.header.state_root)
            self._writer = SnapshotWriter(self.store.directory, mark, block.state)
        except StoreError as error:
            # A snapshot only speeds up the next start, so the chain continues without it and retries later.
            self._writer = None
            self.snapshot_number += self._snapshot_every_blocks
            self.snapshot_error = str(error)
            return False
        return True

    def _prune_snapshots(self, chain: Chain) -> None:
        """Delete older snapshots, except those that an archive node needs.

        Between two retained snapshots the log has grown by four times their size. Snapshots therefore take at most a
        quarter of the log's size, and a state between them is rebuilt from diffs only a few times its own size.
        """
        reached = 0
        for number, path in snapshots_on_disk(self.store.directory)[:-RECENT_SNAPSHOTS_KEPT]:
            block_hash = chain.canonical_hash(number)
            log_bytes = None if block_hash is None else self.store.size_before(block_hash)
            try:
                if (
                    self._archive
                    and log_bytes is not None
                    and log_bytes - reached >= LOG_TO_SNAPSHOT_SIZE_RATIO * path.stat().st_size
                ):
                    reached = log_bytes
                else:
                    path.unlink(missing_ok=True)
            except OSError as error:  # the file only takes space, and is tried again after the next snapshot
                self.snapshot_error = f"{path}: {error.strerror}"

    def _step_index(self, chain: Chain) -> bool:
        """Advance the transaction index by one step, once a full batch of blocks is waiting."""
        if self._indexing is None:
            if chain.head.number - self._indexed_upto(chain) < self._index_batch_blocks_min:
                return False
            self._indexing = self._index_batch(chain)
        try:
            next(self._indexing)
        except StopIteration:
            self._indexing = None
        except StoreError:
            self._indexing = None
            return False  # retried later; meanwhile recent transactions are found in memory
        return True

    def _indexed_upto(self, chain: Chain) -> int:
        """Return the block number up to which the index is known to match the canonical chain."""
        upto = self.transaction_index.last_indexed
        if self._indexed_hash == chain.canonical_hash(upto):
            return upto
        # The store was just opened, or a reorg replaced the indexed blocks.
        return max(chain.genesis_number, min(upto, chain.head.number) - STATES_IN_MEMORY_MAX)

    def _index_batch(self, chain: Chain) -> Generator[None]:
        index = self.transaction_index
        index.last_indexed = self._indexed_upto(chain)
        numbers = range(index.last_indexed + 1, min(index.last_indexed + INDEX_BATCH_BLOCKS_MAX, chain.head.number) + 1)
        hashes = [chain.canonical_hash(number) for number in numbers]
        yield from index.add(self._index_entry(chain, *each) for each in zip(numbers, hashes, strict=True))
        self._indexed_hash = hashes[-1]

    def _index_entry(self, chain: Chain, number: int, block_hash: bytes | None) -> IndexEntry:
        assert block_hash is not None, "the canonical chain has no gap"
        with suppress(StoreCorrupt):  # the corruption is reported when the block itself is requested
            block = chain.block_in_memory(block_hash) or self.load_block(block_hash)
            if block is not None:
                return IndexEntry(number, block.transaction_hashes(), block.log_addresses())
        return IndexEntry(number, (), ())

    def open(self, spec: ChainSpec, genesis: Block, genesis_state: WorldState) -> Chain:
        """Recover the chain from the store, or start a new one if the store is empty.

        Raises:
            StoreError: If the store belongs to another chain, or is too damaged to reach the head.
        """
        store = self.store
        remove_temporary_files(store.directory)
        self.snapshot_number = genesis.header.number
        self.transaction_index.last_indexed = max(self.transaction_index.last_indexed, genesis.header.number)
        genesis_snapshot = Snapshot(
            SnapshotMetadata(genesis.header.number, genesis.hash, genesis_state.root), genesis_state
        )
        if self._archive:
            self.historical_states = HistoricalStates(store, genesis_snapshot)
        if len(store) == 0:
            first = ChainBlock(genesis.header, (), (), genesis_state)
            store.append_block(_to_stored_block(first, genesis_state.diff(WorldState())))
            return Chain(spec, first, self)
        if genesis.hash not in store:
            raise StoreError(f"{store.directory}: holds another chain (its genesis is not 0x{genesis.hash.hex()})")
        for snapshot in (*load_snapshots(store.directory), genesis_snapshot):
            chain = self._open_from(spec, snapshot)
            if chain is not None:
                self.snapshot_number = snapshot.metadata.number
                self._load_ancestors(chain)
                return chain
        raise StoreCorrupt(f"{store.directory}: the stored head cannot be reached from any snapshot or from genesis")

    def _open_from(self, spec: ChainSpec, snapshot: Snapshot) -> Chain | None:
        """Replay the log from this snapshot. Return None if the head does not descend from it."""
        position = self.store.position_of(snapshot.metadata.block_hash)
        found = None if position is None else self.store.read_block(snapshot.metadata.block_hash)
        if position is None or found is None:
            return None
        first = _from_stored_block(found, snapshot.state)
        if first.header.state_root != snapshot.state.root:
            return None
        chain = Chain(spec, first, self)
        forkchoice = None
        for record in self.store.records_from(position):
            if isinstance(record, StoredForkchoice):
                forkchoice = record
            elif not _replay(chain, record):
                return None
        if forkchoice is None:
            return chain
        head = chain.block_in_memory(forkchoice.head)
        if head is None:
            # The head is not among the replayed blocks: unless it is the snapshot's own block, it is on another branch.
            return chain if forkchoice.head == first.hash else None
        chain.restore_forkchoice(head, forkchoice.safe, forkchoice.finalized)
        return chain

    def _load_ancestors(self, chain: Chain) -> None:
        """Load the canonical hashes below the chain's first block, and index their remaining transactions."""
        chain.prepend_canonical_hashes(self._ancestors(chain.first))
        with suppress(StoreError):  # retried in the background
            for _ in range(STARTUP_INDEX_BATCHES_MAX):
                if self.transaction_index.last_indexed >= chain.first.number:
                    break
                for _ in self._index_batch(chain):
                    pass

    def _ancestors(self, block: ChainBlock) -> Iterator[tuple[int, bytes]]:
        parent = block.header.parent_hash
        while (link := self.store.parent_link(parent)) is not None:
            yield link.number, parent
            parent = link.parent_hash


def _replay(chain: Chain, record: StoredBlock) -> bool:
    """Apply one block of the log. Return False if its diff does not match the parent's state."""
    parent_state = chain.state(record.parent_hash)
    if parent_state is None or chain.block_in_memory(record.hash) is not None:
        return True  # a branch from below the snapshot, or one whose parent state was already pruned
    try:
        block = _from_stored_block(record, parent_state.apply_diff(record.diff))
    except ExecutionError:
        return False
    if block.state is None or block.header.state_root != block.state.root:
        return False
    chain.restore(block)
    return True


def _to_stored_block(block: ChainBlock, diff: StateDiff) -> StoredBlock:
    raws, receipts = block.body()
    return StoredBlock(
        block.number, block.hash, block.header.parent_hash, Block(block.header, raws).rlp(), receipts, diff
    )


def _from_stored_block(stored: StoredBlock, state: WorldState | None) -> ChainBlock:
    """Decode a stored block. Raises StoreCorrupt if it is malformed or does not match its hash."""
    try:
        block = Block.from_rlp(stored.block)
    except (ExecutionError, ValueError) as error:
        raise StoreCorrupt(f"stored block {stored.number} does not decode: {error}") from error
    if block.hash != stored.hash:
        raise StoreCorrupt(f"stored block {stored.number} does not match its stored hash")
    return ChainBlock.from_encoded(block.header, EncodedBody(block.transactions, stored.receipts), state)
