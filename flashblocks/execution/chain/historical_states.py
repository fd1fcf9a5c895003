"""The state after any block since genesis, made anew out of what each block changed.

The log has every block's changes, so history costs no disk of its own: the changes since the nearest state that is kept
– genesis, a snapshot, a state made lately – are put together, later ones over earlier, and written at once. Old
snapshots are kept as far apart as bounds that work and their size alike (`ChainKeeper`).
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
    """States of canonical blocks that the chain has let go of. Safe to use in several threads."""

    def __init__(self, store: ChainStore, genesis: Snapshot) -> None:
        self._store, self._genesis = store, genesis
        self._cache: dict[bytes, Snapshot] = {}  # by block hash, the one used last at the end

    def cached(self, block_hash: bytes) -> WorldState | None:
        """The state after a block, if it was made lately."""
        snapshot = self._cache.get(block_hash)
        return None if snapshot is None else snapshot.state

    def rebuild_steps(self, chain: Chain, block: ChainBlock) -> Generator[None, None, WorldState]:
        """The state after `block`, with pauses. Raises MissingState, StoreError."""
        if chain.canonical_hash(block.number) != block.hash:
            raise MissingState(f"block {block.number} 0x{block.hash.hex()} is on an abandoned branch")
        near = self._nearest_snapshot(chain, block.number)
        yield
        changes = DiffAccumulator()
        for number in range(near.metadata.number + 1, block.number + 1):
            block_hash = chain.canonical_hash(number)
            stored = None if block_hash is None else self._store.read_block(block_hash)
            if stored is None:
                raise MissingState(f"block {number} is not in the log")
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
                    continue  # an older one gives the same state, with more work
                if loaded:
                    self._add_to_cache(loaded[0])
                    return loaded[0]
        return best

    def _add_to_cache(self, snapshot: Snapshot) -> None:
        self._cache.pop(snapshot.metadata.block_hash, None)
        self._cache[snapshot.metadata.block_hash] = snapshot
        while len(self._cache) > CACHED_STATES_MAX:
            self._cache.pop(next(iter(self._cache)), None)
