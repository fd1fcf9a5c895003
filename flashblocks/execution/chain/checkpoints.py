"""Checkpoints: the blocks whose state is in the database. Any other state is a checkpoint plus diffs from the log.

The recent checkpoints cover the blocks that a call or a rewind can reach. Retained ones stay until they are pruned: the
first block's, and on an archive node one every so often. A checkpoint first writes rows that nothing refers to yet, and
then the manifest, so a crash at any point leaves the previous checkpoint intact.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from flashblocks.execution.chain.block_index import BlockIndex
from flashblocks.execution.chain.database import (
    CANONICAL,
    MANIFEST,
    RETAINED,
    RETAINED_BY_HASH,
    Database,
    Row,
    number_key,
)
from flashblocks.execution.chain.state_store import StateStore
from flashblocks.execution.chain.store import BlockKey, ChainStore, StoreCorrupt, StoredBlock, StoredForkchoice
from flashblocks.execution.state.world import WorldState

RECENT_BLOCKS_MIN = 160  # the 128 states that a call can reach, and time for running calls to finish
RECENT_CHECKPOINTS_MAX = 256  # a chain that is rewound again and again never gets far enough to expire any
REWIND_BLOCKS_MAX = 4_096  # a deeper rewind starts from a retained checkpoint, if there is one
RETAINED_PAGE_ROWS = 4  # most scans end at the first rows
RETAIN_EVERY_BLOCKS = 1_024
RETAIN_EVERY_CHANGES = 32_768
"""An archive node retains a checkpoint after this many blocks or changes, which bounds the work to rebuild a state."""


class Retention(NamedTuple):
    """What a store keeps: with `archive` the state after every block, with `keep_blocks` only that many blocks."""

    archive: bool = False
    keep_blocks: int = 0


class Checkpoint(msgspec.Struct, frozen=True):
    """A version of the state in the database, and the block that it belongs to."""

    version: int
    number: int
    hash: bytes
    root: bytes

    def retained_rows(self) -> list[Row]:
        """Return the rows that mark this checkpoint as retained."""
        value = msgspec.msgpack.encode(self)
        return [(RETAINED + number_key(self.version), value), (RETAINED_BY_HASH + self.hash, value)]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The row that says what the database holds. Fields may be added, with a default."""

    genesis: bytes  # the block's RLP
    earliest: int  # the number of the oldest available block, other than genesis
    log_start: int = 0  # the log before this position is pruned
    log_indexed: int  # the log before this position is indexed
    forkchoice: StoredForkchoice  # at `log_indexed`
    recent: tuple[Checkpoint, ...]  # oldest first; the canonical hashes in the database lead to the last one
    retained: Checkpoint  # the newest checkpoint that was retained
    changes_since_retained: int = 0


class ChainFiles:
    """The block log and the database of a chain. Any thread may read; one thread at a time writes the database."""

    def __init__(self, log: ChainStore, database: Database, manifest: Manifest, retention: Retention) -> None:
        self.log = log
        self.database = database
        self.manifest = manifest
        self.retention = retention
        self.nodes_per_change = 0.0  # in the last checkpoint
        self.index = BlockIndex(database)
        self.states = StateStore(database)
        self.states.newest = self.states.state(manifest.recent[-1].root)

    def read_key(self, block_hash: bytes) -> tuple[int, BlockKey] | None:
        """Return a block's position in the log with its number and parent, or None. Raises StoreCorrupt."""
        position = self.index.position_of(block_hash)
        if position is None:
            return None
        key = self.log.read_key(position)
        return (position, key) if key.hash == block_hash and key.number >= self.manifest.earliest else None

    def read_block(self, block_hash: bytes) -> StoredBlock | None:
        """Return a block from the log, or None if it is unknown or pruned. Raises StoreCorrupt."""
        position = self.index.position_of(block_hash)
        if position is None:
            return None
        block = self.log.read_block(position)
        return block if block.hash == block_hash and block.number >= self.manifest.earliest else None

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the hash of the newest checkpoint's ancestor with this number, or None."""
        if number > self.manifest.recent[-1].number:
            return None
        found = self.database.get(CANONICAL + number_key(number))
        if found is None and number >= self.manifest.earliest:
            raise self.database.corrupt(f"the hash of block {number} is missing")
        return found

    def recent_checkpoint(self, block_hash: bytes) -> Checkpoint | None:
        """Return the recent checkpoint at a block, or None."""
        return next((each for each in self.manifest.recent if each.hash == block_hash), None)

    def retained_checkpoint(self, block_hash: bytes) -> Checkpoint | None:
        """Return the retained checkpoint at a block, or None."""
        found = self.database.get(RETAINED_BY_HASH + block_hash)
        return None if found is None else msgspec.msgpack.decode(found, type=Checkpoint)

    def retained_checkpoints(self) -> Iterator[Checkpoint]:
        """Yield the retained checkpoints, oldest version first."""
        for _, value in self.database.scan(RETAINED, page_rows=RETAINED_PAGE_ROWS):
            yield msgspec.msgpack.decode(value, type=Checkpoint)

    def unexpired(self, rewindable_from: int) -> tuple[Checkpoint, ...]:
        """Return the recent checkpoints that calls still need, and rewinds down to block `rewindable_from`.

        An archive node serves rewinds from its retained checkpoints instead.
        """
        recent = self.manifest.recent
        oldest = recent[-1].number - RECENT_BLOCKS_MIN
        if self.retention.archive:
            recent = recent[-RECENT_CHECKPOINTS_MAX:]
        else:
            oldest = min(oldest, rewindable_from)
        for at, each in reversed(list(enumerate(recent))):
            if each.number <= oldest and self.canonical_hash(each.number) == each.hash:
                recent = recent[at:]
                break
        if len(recent) <= RECENT_CHECKPOINTS_MAX:
            return recent
        # Drop the checkpoint whose neighbours are closest, so that the rest stay spread out. The oldest must remain.
        at = min(range(1, len(recent) - 1), key=lambda at: recent[at + 1].number - recent[at - 1].number)
        return recent[:at] + recent[at + 1 :]

    def write_manifest(self, manifest: Manifest, rows: Sequence[Row] = (), deleted: Sequence[bytes] = ()) -> None:
        """Write the manifest together with other changes, atomically. Raises StoreError."""
        self.database.write([*rows, (MANIFEST, msgspec.msgpack.encode(manifest))], deleted)
        self.manifest = manifest

    def write_checkpoint(
        self,
        manifest: Manifest,
        canonical: Mapping[int, bytes],
        state: WorldState,
        changes: int,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        """Write a checkpoint, and delete the nodes that only expired checkpoints need. Raises StoreError.

        Args:
            manifest: The manifest to add the checkpoint to.
            canonical: The hashes of the checkpoint's block, and of its ancestors that the database may lack.
            state: The state after that block.
            changes: The number of accounts and slots written since the last checkpoint.
            pause: Called after every fraction of a millisecond of work.
        """
        number = max(canonical)
        checkpoint = Checkpoint(manifest.recent[-1].version + 1, number, canonical[number], state.root)
        written = self.states.write(state, checkpoint.version, manifest.retained.version, pause)
        rows = written.rows + [(CANONICAL + number_key(each), block_hash) for each, block_hash in canonical.items()]
        self.nodes_per_change = len(written.fresh) / max(1, changes)
        changes += manifest.changes_since_retained
        manifest = replace(manifest, recent=(*manifest.recent, checkpoint), changes_since_retained=changes)
        blocks_max = min(RETAIN_EVERY_BLOCKS, self.retention.keep_blocks or RETAIN_EVERY_BLOCKS)
        is_due = changes >= RETAIN_EVERY_CHANGES or abs(number - manifest.retained.number) >= blocks_max
        if self.retention.archive and is_due:
            rows += checkpoint.retained_rows()
            manifest = replace(manifest, retained=checkpoint, changes_since_retained=0)
        self.write_manifest(manifest, rows)
        self.states.adopt(written)
        self.states.delete_stale(manifest.recent[0].version, pause)


def read_manifest(database: Database) -> Manifest | None:
    """Return the manifest, or None if the database was never completed. Raises StoreCorrupt."""
    found = database.get(MANIFEST)
    try:
        return None if found is None else msgspec.msgpack.decode(found, type=Manifest)
    except msgspec.DecodeError as error:
        raise StoreCorrupt(f"{database.path}: the manifest does not decode: {error}") from error
