"""Rebuild the state after a block from the nearest available state and the state diffs in the block log.

The diffs are merged, later over earlier, and applied at once. The nearest state is one in memory or a checkpoint.
"""

from array import array
from collections.abc import Generator, Iterable
from typing import NamedTuple

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.checkpoints import RETAIN_EVERY_CHANGES, ChainFiles
from flashblocks.execution.errors import MissingState
from flashblocks.execution.state.diff_accumulator import DiffAccumulator
from flashblocks.execution.state.world import StateDiff, WorldState

CACHED_STATES_MAX = 8
CACHED_CHANGES_MAX = RETAIN_EVERY_CHANGES  # each takes about a kilobyte
REBUILD_TRIES_MAX = 3
LONG_STEP_GAS = 1 << 30  # announces a step that should run in a thread

Steps = Generator[int | None, None, WorldState]


class _Rebuilt(NamedTuple):
    state: WorldState
    changes: int  # accounts and slots that are in memory
    is_lasting: bool  # whether it rests on a retained checkpoint, which outlives the recent ones


class HistoricalStates:
    """Rebuilds and caches states that are no longer in memory. Thread-safe."""

    def __init__(self, files: ChainFiles) -> None:
        self._files = files
        self.is_archive = files.retention.archive
        self._cache: dict[bytes, _Rebuilt] = {}  # by block hash, newest last; replaced, never changed
        self._expiries = 0

    def cached(self, block_hash: bytes) -> WorldState | None:
        """Return the state after a block if it was rebuilt recently, else None."""
        found = self._cache.get(block_hash)
        return None if found is None else found.state

    def expire(self, *, everything: bool) -> None:
        """Forget the states whose nodes the next checkpoint may delete."""
        self._expiries += 1
        self._cache = {key: each for key, each in self._cache.items() if each.is_lasting and not everything}

    def oldest_number(self, chain: Chain) -> int:
        """Return the number of the oldest canonical block whose state can be rebuilt. Raises StoreError."""
        manifest = self._files.manifest
        oldest = chain.head.number
        for checkpoints in (manifest.recent, self._files.retained_checkpoints()):
            for each in checkpoints:  # the blocks after a usable checkpoint must all be in the log
                if each.number >= manifest.earliest - 1 and chain.canonical_hash(each.number) == each.hash:
                    oldest = min(oldest, max(each.number, manifest.earliest))
                    break
        return oldest

    def rewind_steps(self, chain: Chain, block: ChainBlock) -> Steps:
        """Like `rebuild_steps`, but at any depth, for a block that is to become the head or a parent."""
        if block.number < chain.earliest_number:  # the genesis block outlives its successors
            raise MissingState(f"block {block.number} is below this node's oldest block, {chain.earliest_number}")
        return (yield from self._rebuild_and_cache(chain, block))

    def rebuild_steps(self, chain: Chain, block: ChainBlock) -> Steps:
        """Rebuild the state after `block`, yielding between steps. Raises MissingState or StoreError."""
        if not chain.is_within_reach(block):
            if not self.is_archive:
                # geth's message: tools match on "missing trie node" to report that the node is not an archive.
                root = block.header.state_root.hex()
                raise MissingState(f"missing trie node {root} (path ) state 0x{root} is not available")
            if not chain.is_canonical(block):
                raise MissingState(f"block {block.number} 0x{block.hash.hex()} is on an abandoned branch")
        return (yield from self._rebuild_and_cache(chain, block))

    def _rebuild_and_cache(self, chain: Chain, block: ChainBlock) -> Steps:
        for _ in range(REBUILD_TRIES_MAX):
            expiries = self._expiries
            rebuilt = yield from self._rebuild(chain, block)
            yield None  # the caller continues in the thread of the next step
            if expiries == self._expiries:
                self._add_to_cache(block.hash, rebuilt)
            if expiries == self._expiries or rebuilt.is_lasting:
                return rebuilt.state
        raise MissingState(f"the state after block {block.number} expired while it was being rebuilt; try again")

    def _rebuild(self, chain: Chain, block: ChainBlock) -> Generator[int | None, None, _Rebuilt]:
        positions = array("Q")
        block_hash = block.hash
        while (base := self._available(chain, block_hash)) is None:
            found = self._files.read_key(block_hash)
            if found is None:
                raise MissingState(f"missing trie node: the state after block {block.number} has been pruned")
            positions.append(found[0])
            block_hash = found[1].parent_hash
            yield None
        diffs = (self._files.log.read_block(position).diff for position in reversed(positions))
        state, changes = yield from apply_diffs(base.state, diffs)
        if state.root != block.header.state_root:
            raise self._files.database.corrupt(f"the state after block {block.number} has the wrong root")
        return _Rebuilt(state, base.changes + changes, base.is_lasting)

    def _available(self, chain: Chain, block_hash: bytes) -> _Rebuilt | None:
        files = self._files
        if (cached := self._cache.get(block_hash)) is not None:
            return cached
        if (retained := files.retained_checkpoint(block_hash)) is not None:
            return _Rebuilt(files.states.state(retained.root), 0, True)
        if (block := chain.block_in_memory(block_hash)) is not None and (state := block.state) is not None:
            return _Rebuilt(state, 0, False)
        if (recent := files.recent_checkpoint(block_hash)) is not None:
            return _Rebuilt(files.states.state(recent.root), 0, False)
        return None

    def _add_to_cache(self, block_hash: bytes, rebuilt: _Rebuilt) -> None:
        entries = [*((key, each) for key, each in self._cache.items() if key != block_hash), (block_hash, rebuilt)]
        entries = entries[-CACHED_STATES_MAX:]
        while len(entries) > 1 and sum(each.changes for _, each in entries) > CACHED_CHANGES_MAX:
            del entries[0]
        self._cache = dict(entries)


def apply_diffs(state: WorldState, diffs: Iterable[StateDiff]) -> Generator[int | None, None, tuple[WorldState, int]]:
    """Return the state after consecutive diffs, and how many accounts and slots changed. Raises ExecutionError."""
    merged = DiffAccumulator()
    root = state.root
    changes = 0
    for diff in diffs:
        if not merged.can_add(diff):
            yield LONG_STEP_GAS
            state = state.apply_diff(merged.to_diff(state.root, root))
            changes += merged.change_count
            merged = DiffAccumulator()
        merged.add(diff)
        root = diff.root
        yield None
    yield LONG_STEP_GAS
    return state.apply_diff(merged.to_diff(state.root, root)), changes + merged.change_count
