"""The state after any block since genesis, made anew out of what each block changed.

The log has every block's changes, so history costs no disk of its own: the changes since the nearest state that is kept
– genesis, a snapshot, a state made lately – are put together, later ones over earlier, and written at once. Old
snapshots are kept as far apart as bounds that work and their size alike (`ChainKeeper`).
"""

from collections.abc import Generator, Iterable

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.snapshot import Snapshot, SnapshotMark, load_snapshot, snapshots_on_disk
from flashblocks.execution.chain.store import ChainStore, StoreError
from flashblocks.execution.errors import ExecutionError, MissingState
from flashblocks.execution.state.changes import Changes
from flashblocks.execution.state.world import WorldState

STATES_KEPT = 8
BLOCKS_PER_STEP = 16


class PastStates:
    """States of canonical blocks that the chain has let go of. Safe to use in several threads."""

    def __init__(self, store: ChainStore, genesis: Snapshot) -> None:
        self._store, self._genesis = store, genesis
        self._kept: dict[bytes, Snapshot] = {}  # by block hash, the one used last at the end

    def known(self, block_hash: bytes) -> WorldState | None:
        """The state after a block, if it was made lately."""
        made = self._kept.get(block_hash)
        return None if made is None else made.state

    def steps(self, chain: Chain, block: ChainBlock) -> Generator[None, None, WorldState]:
        """The state after `block`, with pauses. Raises MissingState, StoreError."""
        if chain.canonical_hash(block.number) != block.hash:
            raise MissingState(f"block {block.number} 0x{block.hash.hex()} is on an abandoned branch")
        near = self._nearest(chain, block.number)
        yield
        changes = Changes()
        for number in range(near.mark.number + 1, block.number + 1):
            block_hash = chain.canonical_hash(number)
            stored = None if block_hash is None else self._store.read_block(block_hash)
            if stored is None:
                raise MissingState(f"block {number} is not in the log")
            changes.add(stored.diff)
            if number % BLOCKS_PER_STEP == 0:
                yield
        root = block.header.state_root
        state = near.state.apply_diff(changes.between(near.state.root, root))
        self._keep(Snapshot(SnapshotMark(block.number, block.hash, root), state))
        return state

    def _nearest(self, chain: Chain, number: int) -> Snapshot:
        def usable(kept: Iterable[Snapshot]) -> list[Snapshot]:
            return [
                one
                for one in kept
                if one.mark.number <= number and chain.canonical_hash(one.mark.number) == one.mark.block_hash
            ]

        best = max([self._genesis, *usable(list(self._kept.values()))], key=lambda one: one.mark.number)
        for at, path in reversed(snapshots_on_disk(self._store.directory)):
            if best.mark.number < at <= number:
                try:
                    loaded = usable([load_snapshot(path)])
                except (StoreError, ExecutionError, OSError):
                    continue  # an older one gives the same state, with more work
                if loaded:
                    self._keep(loaded[0])
                    return loaded[0]
        return best

    def _keep(self, made: Snapshot) -> None:
        self._kept.pop(made.mark.block_hash, None)
        self._kept[made.mark.block_hash] = made
        while len(self._kept) > STATES_KEPT:
            self._kept.pop(next(iter(self._kept)), None)
