"""Chain persistence: append every block to the log at once, and write the head's state to the database now and then.

The log makes a block durable. The database makes opening quick, and lets old trie nodes and index entries leave memory.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain.chain import BLOCKS_IN_MEMORY_MAX, Chain
from flashblocks.execution.chain.checkpoints import (
    RECENT_CHECKPOINTS_MAX,
    REWIND_BLOCKS_MAX,
    ChainFiles,
    Manifest,
    Retention,
)
from flashblocks.execution.chain.database import OutOfAddressSpace
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.historical_states import HistoricalStates
from flashblocks.execution.chain.pruning import prune
from flashblocks.execution.chain.recovery import open_files, recover_head
from flashblocks.execution.chain.store import (
    ChainStore,
    Progress,
    StoreCorrupt,
    StoredForkchoice,
    StoreError,
    StoreFull,
)
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.state.world import WorldState

CHECKPOINT_EVERY_BLOCKS = 128
CHECKPOINT_EVERY_CHANGES = 16_384
"""A checkpoint is due after this many blocks, or written accounts and slots. A restart repeats the work since then.

Full blocks write 2,000 each. A checkpoint after each of them would take a fifth of a client's time, because it rewrites
the upper trie nodes and then drops the others from memory.
"""
CHECKPOINT_EVERY_NODES = 32_768  # comes first in a large state, where repeating a change loads more trie nodes
INDEX_ENTRIES_PER_CHANGE = 2  # cost about as much to repeat
PRUNE_EVERY_BLOCKS_MIN = 16
BYTES_PER_CHANGE = 700  # the trie nodes that one changed account or slot adds to a state in memory
FAILED_CHECKPOINTS_MAX = 3  # in a row, on a disk that is not full; the database then counts as damaged
DURING_CHECKPOINT = "during-checkpoint"
DURING_PRUNING = "during-pruning"
DAMAGE_FILE = "DAMAGED"
"""Asks the next opening to check the whole log and to rebuild the database."""
REWOUND_BELOW_OLDEST_STATE = "the chain was rewound to a block below this store's oldest state"


class Background(NamedTuple):
    """The thread that writes checkpoints, and a function with which it briefly lets the other threads run."""

    executor: Executor
    pause: Callable[[], None]


class _Closing(Exception):
    """Ends a checkpoint early, because the store is being closed."""


class ChainPersistence:
    """The chain's `ChainStorage`. Call `open` first, and `maintain` regularly in the thread that changes the chain.

    Args:
        archive: Whether the state after every block can be rebuilt.
        keep_blocks: Prune the blocks that are further behind the head; 0 keeps all.
        background: Without it, `maintain` writes checkpoints itself. `close` shuts its executor down.
        has_peers: Whether peers can supply blocks. If not, a damaged log stays, and only reads of the damage fail.
        on_error: Called when a checkpoint fails. The chain continues from its log, and the next checkpoint tries again.
        on_step: Called in the middle of a checkpoint and of pruning, where drills crash the process.
    """

    files: ChainFiles
    historical_states: HistoricalStates

    def __init__(
        self,
        store: ChainStore,
        *,
        checkpoint_every_blocks: int | None = None,
        archive: bool = False,
        keep_blocks: int = 0,
        background: Background | None = None,
        has_peers: bool = False,
        on_error: Callable[[StoreError], None] = lambda error: None,
        on_step: Callable[[str], None] = lambda step: None,
        is_checkpoint_requested: Callable[[], bool] = lambda: False,
    ) -> None:
        self.store = store
        self.has_peers = has_peers
        self.on_error = on_error
        self.on_step = on_step
        self.is_checkpoint_requested = is_checkpoint_requested
        self.is_serving_state: Callable[[], bool] = lambda: False
        """Whether a peer is downloading a checkpoint or a rewind is imminent, so that none should expire."""
        self.is_suspended = False
        """Whether a state sync is writing the database, so that no checkpoint may begin."""
        self.repair_reason: str | None = None
        """Set by the owner if the store is intact but cannot follow the chain. `maintain` treats that as damage."""
        self._retention = Retention(archive, keep_blocks)
        self._background = background
        checkpoint_every_blocks = checkpoint_every_blocks or CHECKPOINT_EVERY_BLOCKS
        if keep_blocks:
            checkpoint_every_blocks = min(checkpoint_every_blocks, max(PRUNE_EVERY_BLOCKS_MIN, keep_blocks // 4))
        # Jitter the interval, so that the clients on one machine do not all write at the same moment.
        # Only instance/component/chain counts, so that a simulation replays exactly in any data directory.
        share = 1 - crc32(os.fsencode("/".join(store.directory.parts[-3:]))) % 256 / 1024
        self._blocks_max = max(1, round(checkpoint_every_blocks * share))
        self._changes_max = CHECKPOINT_EVERY_CHANGES * share
        self._blocks = self._changes = 0  # since the last checkpoint began
        self._restored_states = 0
        self._failed_checkpoints = 0
        self._writing: Future[None] | None = None
        self._is_open = False

    def open(
        self, spec: ChainSpec, genesis: Block, genesis_state: WorldState, progress: Progress = lambda *_: None
    ) -> Chain:
        """Recover the chain from the store, or start a new one if the store is empty.

        Raises:
            StoreError: If the store belongs to another chain, or is too damaged to reach the head.
        """
        self._genesis = genesis.header
        self.files = open_files(self.store, genesis, genesis_state, self._retention, progress)
        self.historical_states = HistoricalStates(self.files)
        self._is_open = True
        recovered = recover_head(self.files, progress)
        head = self.load_block(recovered.forkchoice.head)
        if head is None or head.header.state_root != recovered.state.root:
            raise StoreCorrupt(f"{self.store.directory}: the stored state is not that of the stored head")
        head.state = recovered.state
        chain = Chain(spec, head, self, genesis.header.number)
        chain.recent_hashes.update(recovered.canonical)
        chain.safe_hash = recovered.forkchoice.safe
        chain.finalized_hash = recovered.forkchoice.finalized
        self._blocks = len(recovered.canonical) - 1
        self._changes = recovered.changes
        # The read that finds the damage may end the process before `maintain` runs, and again after each restart.
        self.files.database.on_damage = self.request_repair
        if self.has_peers:
            self.store.on_damage = self.request_repair
        return chain

    def close(self) -> None:
        """Abort an unfinished checkpoint and close the store. Idempotent."""
        was_open = self._is_open
        self._is_open = False
        if self._background is not None:
            self._background.executor.shutdown()
        if was_open:
            self.files.database.close()
            self.historical_states.expire(everything=True)
        self.store.close()

    # ChainStorage

    @property
    def earliest_number(self) -> int:
        """The number of the oldest block that was not pruned. The genesis block is always available."""
        return self.files.manifest.earliest

    def store_block(self, block: ChainBlock, parent_state: WorldState) -> int:
        """Append the block and its state diff to the log; return the memory that its state adds. Raises StoreError."""
        assert block.state is not None
        diff, block.diff = block.diff or block.state.diff(parent_state), None
        if self.files.index.position_of(block.hash) is None:
            self.files.index.add(block, self.store.append_block(block.to_stored(diff)))
        changes = diff.change_count
        self._blocks += 1
        self._changes += changes
        return changes * BYTES_PER_CHANGE

    def store_forkchoice(self, head: bytes, safe: bytes, finalized: bytes) -> None:
        """Append the forkchoice state to the log. Raises StoreError."""
        self.store.append_forkchoice(StoredForkchoice(head, safe, finalized))

    def load_block(self, block_hash: bytes) -> ChainBlock | None:
        """Load a block from the log, without its state. Raises StoreCorrupt."""
        if block_hash == self._genesis.hash:
            return ChainBlock(self._genesis, (), (), None)
        stored = self.files.read_block(block_hash)
        return None if stored is None else ChainBlock.from_stored(stored)

    def load_body(self, block_hash: bytes) -> EncodedBody:
        """Load an evicted block body from the log. Raises StoreError."""
        block = self.load_block(block_hash)
        if block is None:
            raise StoreError(f"block 0x{block_hash.hex()} has been pruned")
        return block.body()

    def rebuild_state(self, chain: Chain, block: ChainBlock) -> WorldState | None:
        """Rebuild the state after a block, or return None if its checkpoint has expired. Raises StoreError."""
        try:
            return run_to_completion(self.historical_states.rebuild_steps(chain, block))
        except MissingState:
            return None

    def oldest_state_number(self, chain: Chain) -> int:
        """Return the number of the oldest canonical block whose state can be rebuilt. Raises StoreError."""
        return self.historical_states.oldest_number(chain)

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the canonical hash of a block number that the chain no longer has in memory."""
        return self.files.canonical_hash(number)

    def find_transaction(self, tx_hash: bytes) -> Iterable[int]:
        """Return the numbers of the blocks that may contain the transaction."""
        return self.files.index.find_transaction(tx_hash)

    def heights_with_logs(self, chain: Chain, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""
        head = chain.head.number
        yield from self.files.index.heights_with_logs(emitters, first, min(last, head))
        yield from range(max(first, head + 1), last + 1)

    # Checkpoints

    def maintain(self, chain: Chain) -> bool:
        """Complete a checkpoint that has been written, and begin one if it is due. Return whether one began.

        Raises:
            StoreCorrupt: If a read has found damage. Opening the store again repairs it.
            StoreError: If the log could not be flushed, or the address space is exhausted.
        """
        damage = self.repair_reason or self.files.database.damage or (self.store.damage if self.has_peers else None)
        if damage is not None:
            raise self.request_repair(damage)
        if self.store.sync_error is not None:
            raise self.store.sync_error
        self.files.database.release_pages()
        if self._writing is not None and self._writing.done():
            written = self._writing
            self._writing = None
            self._complete_checkpoint(chain, written.result)
        if self._writing is not None or self.is_suspended:
            return False
        if not (self._is_checkpoint_due() or self.is_checkpoint_requested()):
            return False
        write = self._begin_checkpoint(chain)
        if self._background is None:
            self._complete_checkpoint(chain, write)
        else:
            self._writing = self._background.executor.submit(write)
        return True

    def request_repair(self, reason: str) -> StoreCorrupt:
        """Have the next opening rebuild the store or start it afresh, and return the error that ends this process."""
        with suppress(OSError):  # the reason will be found again
            (self.store.directory / DAMAGE_FILE).write_text(reason + "\n")
        return StoreCorrupt(f"{reason}; the next start repairs the store")

    def suspend(self, chain: Chain) -> bool:
        """Set `is_suspended` after a last `maintain`. Return whether no checkpoint is being written any more."""
        self.maintain(chain)
        self.is_suspended = True
        return self._writing is None

    def seal_index(self, chain: Chain) -> tuple[Manifest, Callable[[], None]]:
        """Return a manifest that covers the whole log, and the function that must run before it is written."""
        forkchoice = StoredForkchoice(chain.head.hash, chain.safe_hash, chain.finalized_hash)
        manifest = replace(self.files.manifest, log_indexed=self.store.mark(), forkchoice=forkchoice)
        batches = self.files.index.seal()

        def flush() -> None:
            self.store.sync()
            self.files.index.write(batches, self._pause)

        return manifest, flush

    def _is_checkpoint_due(self) -> bool:
        changes = max(self._changes, self.files.index.unwritten_entries // INDEX_ENTRIES_PER_CHANGE)
        nodes = self._changes * self.files.nodes_per_change
        return self._blocks >= self._blocks_max or changes >= self._changes_max or nodes >= CHECKPOINT_EVERY_NODES

    def _begin_checkpoint(self, chain: Chain) -> Callable[[], None]:
        """Capture the head, and return the function that writes it."""
        files = self.files
        newest = files.manifest.recent[-1]
        if chain.canonical_hash(newest.number) == newest.hash:  # otherwise the head rests on an older checkpoint
            chain.release_states(newest.number, newest.hash)
            if not self.is_serving_state() or len(files.manifest.recent) >= RECENT_CHECKPOINTS_MAX:
                rewindable_from = max(self._finalized_number(chain), chain.head.number - REWIND_BLOCKS_MAX)
                files.manifest = replace(files.manifest, recent=files.unexpired(rewindable_from))
        # A cached state that the chain has built on shares nodes with the checkpoints.
        is_shared = self._restored_states != chain.restored_states
        self.historical_states.expire(everything=is_shared or self._retention.keep_blocks > 0)
        self._restored_states = chain.restored_states
        manifest, flush_index = self.seal_index(chain)
        assert chain.head.state is not None, "the head always has its state"
        pause = partial(self._pause, DURING_CHECKPOINT)
        write_checkpoint = partial(
            files.write_checkpoint, manifest, dict(chain.recent_hashes), chain.head.state, self._changes, pause
        )
        needed_from = self.needed_from(chain) if self._retention.keep_blocks else None
        self._blocks = self._changes = 0

        def write() -> None:
            flush_index()
            write_checkpoint()
            if needed_from is not None:
                prune(files, needed_from, self._genesis.number, partial(self._pause, DURING_PRUNING))

        return write

    def needed_from(self, chain: Chain) -> int:
        """Return the oldest block to keep. Forkchoice can still name any block from the finalized one on."""
        return min(chain.head.number - self._retention.keep_blocks, self._finalized_number(chain))

    def _finalized_number(self, chain: Chain) -> int:
        finalized = chain.number_of(chain.finalized_hash)
        if finalized is None:  # a client that is catching up from its peers has not heard of it yet
            return chain.genesis_number if self.has_peers else chain.head.number
        return finalized

    def _pause(self, step: str = "") -> None:
        self.on_step(step)
        if not self._is_open:
            raise _Closing
        if self._background is not None and not self._is_checkpoint_due():  # otherwise there is no time to lose
            self._background.pause()

    def _complete_checkpoint(self, chain: Chain, result: Callable[[], None]) -> None:
        try:
            result()
        except OutOfAddressSpace:
            raise
        except StoreError as error:
            self.on_error(error)
            self._failed_checkpoints += not isinstance(error, StoreFull)
            if self._failed_checkpoints >= FAILED_CHECKPOINTS_MAX:
                self.files.database.corrupt(f"writes keep failing ({error})")
            return
        self._failed_checkpoints = 0
        self.files.index.release()
        newest = self.files.manifest.recent[-1]
        if chain.canonical_hash(newest.number) == newest.hash:
            for number in [each for each in chain.recent_hashes if each < newest.number - BLOCKS_IN_MEMORY_MAX]:
                del chain.recent_hashes[number]
