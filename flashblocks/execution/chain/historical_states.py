"""Rebuild the state after any canonical block from the state diffs in the block log.

The log holds every block's diff, so history needs no extra disk. The diffs since the nearest available state (genesis,
a snapshot or a recently rebuilt state) are merged, later over earlier, and applied at once. `ChainPersistence` spaces
old snapshots so that both this work and their total size stay bounded.
"""

from collections.abc import Generator, Iterable

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.snapshot import Snapshot, SnapshotMetadata, load_snapshot, snapshots_on_disk
from flashblocks.execution.chain.store import ChainStore, StoreError
from flashblocks.execution.errors import ExecutionError, MissingState
from flashblocks.execution.state.diff_accumulator import DiffAccumulator
from flashblocks.execution.state.world import WorldState

CACHED_STATES_MAX = 8
BLOCKS_PER_STEP = 16


class HistoricalStates:
    """Rebuilds and caches the pruned states of canonical blocks. Thread-safe."""

    def __init__(self, store: ChainStore, genesis: Snapshot) -> None:
        self._store = store
        self._genesis = genesis
        self._cache: dict[bytes, Snapshot] = {}  # by block hash, most recently used last

    def cached(self, block_hash: bytes) -> WorldState | None:
        """Return the state after a block if it was rebuilt recently, else None."""
        snapshot = self._cache.get(block_hash)
        return None if snapshot is None else snapshot.state

    def rebuild_steps(self, chain: Chain, block: ChainBlock) -> Generator[None, None, WorldState]:
        """Rebuild the state after `block`, yielding between steps. Raises MissingState or StoreError."""
        if chain.canonical_hash(block.number) != block.hash:
            raise MissingState(f"block {block.number} 0x{block.hash.hex()} is on an abandoned branch")
        near = self._nearest_snapshot(chain, block.number)
        yield
        changes = DiffAccumulator()
        for number in range(near.metadata.number + 1, block.number + 1):
            block_hash = chain.canonical_hash(number)
            stored = None if block_hash is None else self._store.read_block(block_hash)
            if stored is None:
                raise MissingState(f"block {number} is missing from the block log")
            changes.add(stored.diff)
            if number % BLOCKS_PER_STEP == 0:
                yield
        root = block.header.state_root
        state = near.state.apply_diff(changes.to_diff(near.state.root, root))
        self._add_to_cache(Snapshot(SnapshotMetadata(block.number, block.hash, root), state))
        return state

    def _nearest_snapshot(self, chain: Chain, number: int) -> Snapshot:
        def usable(kept: Iterable[Snapshot]) -> list[Snapshot]:
            return [
                one
                for one in kept
                if one.metadata.number <= number
                and chain.canonical_hash(one.metadata.number) == one.metadata.block_hash
            ]

        best = max([self._genesis, *usable(list(self._cache.values()))], key=lambda one: one.metadata.number)
        for at, path in reversed(snapshots_on_disk(self._store.directory)):
            if best.metadata.number < at <= number:
                try:
                    loaded = usable([load_snapshot(path)])
                except (StoreError, ExecutionError, OSError):
                    continue  # an older snapshot gives the same state, with more work
                if loaded:
                    self._add_to_cache(loaded[0])
                    return loaded[0]
        return best

    def _add_to_cache(self, snapshot: Snapshot) -> None:
        self._cache.pop(snapshot.metadata.block_hash, None)
        self._cache[snapshot.metadata.block_hash] = snapshot
        while len(self._cache) > CACHED_STATES_MAX:
            self._cache.pop(next(iter(self._cache)), None)
