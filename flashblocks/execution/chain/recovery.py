"""Open a chain's files: create the database if it is missing, and bring it up to the end of the block log.

After a restart that is a few blocks. It is the whole chain after damage to the database, and for data formats 1 to 3,
which have the same log and no database. The work is checkpointed, so it resumes after an interruption.
"""

from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.checkpoints import (
    RETAIN_EVERY_BLOCKS,
    REWIND_BLOCKS_MAX,
    ChainFiles,
    Checkpoint,
    Manifest,
    Retention,
    read_manifest,
)
from flashblocks.execution.chain.database import (
    CANONICAL,
    DATABASE_FILE,
    MANIFEST,
    Database,
    delete_database,
    number_key,
)
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.genesis_state import ImportedState
from flashblocks.execution.chain.historical_states import apply_diffs
from flashblocks.execution.chain.state_store import StateStore
from flashblocks.execution.chain.store import (
    NO_FORKCHOICE,
    ChainStore,
    Progress,
    StoreCorrupt,
    StoredBlock,
    StoredForkchoice,
    StoreError,
)
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.state.world import StateDiff, WorldState

INDEX_ENTRIES_MAX = 100_000  # in memory, while a long log is indexed
REPLAY_CHANGES_MAX = 16_384  # between two checkpoints
OBSOLETE_FILES = ("snapshot-*.bin", "snapshot-*.tmp", "transactions.db*")


class RecoveredHead(NamedTuple):
    """The head in the block log, with the state and the blocks since the last checkpoint."""

    forkchoice: StoredForkchoice
    state: WorldState
    canonical: dict[int, bytes]  # the head and its ancestors since the last checkpoint
    changes: int  # accounts and slots written since the last checkpoint


def open_files(
    log: ChainStore, genesis: Block, state: WorldState, retention: Retention, progress: Progress
) -> ChainFiles:
    """Open the database that belongs to a log, or create it from the genesis state.

    Raises:
        StoreError: If the store belongs to another chain or is damaged, or if the disk fails.
    """
    path = log.directory / DATABASE_FILE
    database = Database(path) if path.exists() else None
    try:
        manifest = None if database is None else read_manifest(database)
        if database is None or manifest is None:
            if database is not None:
                database.close()
            _start_log(log, genesis)
            database = _create_database(path, state, progress)
            manifest = initialize(database, genesis, genesis.header, {})
        else:
            _check_genesis(log, Block.from_rlp(manifest.genesis).hash, genesis)
            if manifest.log_start < log.start:
                raise StoreCorrupt(f"{log.directory}: the first segments of the block log are missing")
            if manifest.log_indexed:
                log.truncate_torn_tail(manifest.log_indexed)
            else:  # even the genesis record may be lost
                _start_log(log, genesis)
        return ChainFiles(log, database, manifest, retention)
    except BaseException as error:
        if database is not None:
            database.close()
        if isinstance(error, ExecutionError):
            raise StoreCorrupt(f"{path}: {error}") from error
        raise


def initialize(database: Database, genesis: Block, first: Header, ancestors: Mapping[int, bytes]) -> Manifest:
    """Complete a database that holds the state after `first`, the oldest block of the chain, as version 0.

    Args:
        ancestors: The hashes of the blocks before `first` that BLOCKHASH can reach, by number.
    """
    checkpoint = Checkpoint(0, first.number, first.hash, first.state_root)
    manifest = Manifest(
        genesis=genesis.rlp(),
        earliest=first.number,
        log_indexed=0,
        forkchoice=replace(NO_FORKCHOICE, head=first.hash),
        recent=(checkpoint,),
        retained=checkpoint,
    )
    canonical = {**ancestors, genesis.header.number: genesis.hash, first.number: first.hash}
    rows = [(CANONICAL + number_key(number), block_hash) for number, block_hash in canonical.items()]
    database.write([*rows, *checkpoint.retained_rows(), (MANIFEST, msgspec.msgpack.encode(manifest))])
    return manifest


def recover_head(files: ChainFiles, progress: Progress) -> RecoveredHead:
    """Index the end of the log and rebuild the state of its head. Raises StoreError."""
    forkchoice = _index_log(files, progress)
    try:
        head = _replay(files, forkchoice, progress)
    except ExecutionError as error:
        raise StoreCorrupt(f"{files.log.directory}: the state of the head cannot be rebuilt: {error}") from error
    files.log.write_format()
    for pattern in OBSOLETE_FILES:
        for path in files.log.directory.glob(pattern):
            if path.is_file():
                path.unlink()
    return head


def _check_genesis(log: ChainStore, stored_hash: bytes, genesis: Block) -> None:
    if stored_hash != genesis.hash:
        raise StoreError(f"{log.directory}: holds another chain (its genesis is not 0x{genesis.hash.hex()})")


def _start_log(log: ChainStore, genesis: Block) -> None:
    """Check that the log begins with the genesis block, or write that block to an empty log."""
    if log.start:
        raise StoreCorrupt(f"{log.directory}: the block log does not begin at genesis, and there is no database")
    log.truncate_torn_tail()
    _, first = next(log.records_from(), (0, None))
    if first is None:
        root = genesis.header.state_root
        log.append_block(ChainBlock(genesis.header, (), (), None).to_stored(StateDiff(root, root, (), {})))
    else:
        _check_genesis(log, first.hash if isinstance(first, StoredBlock) else b"", genesis)


def _create_database(path: Path, state: WorldState, progress: Progress) -> Database:
    delete_database(path)
    if isinstance(state, ImportedState):
        state.copy_to(path, progress)
        return Database(path)
    database = Database(path)
    try:
        StateStore(database).write(state, 0)
    except BaseException:
        database.close()
        raise
    return database


def _index_log(files: ChainFiles, progress: Progress) -> StoredForkchoice:
    """Index the blocks that the database does not cover, and return the last forkchoice."""
    log = files.log
    forkchoice = files.manifest.forkchoice
    done = log.size_before(files.manifest.log_indexed)
    total = log.size_before(log.end)

    def flush(position: int) -> None:
        log.sync()
        files.index.write(files.index.seal(), lambda: progress("indexing blocks", done, total))
        files.write_manifest(replace(files.manifest, log_indexed=position, forkchoice=forkchoice))
        files.index.release()
        files.database.release_pages()

    is_long = False
    for count, (position, record) in enumerate(log.records_from(files.manifest.log_indexed, forkchoice), 1):
        if isinstance(record, StoredForkchoice):
            forkchoice = record
        else:
            if files.index.unwritten_entries >= INDEX_ENTRIES_MAX:
                flush(position)
            files.index.add(ChainBlock.from_stored(record), position)
        if count % RETAIN_EVERY_BLOCKS == 0:
            is_long = True
            done = log.size_before(position)
        progress("indexing blocks", done, total)
    if is_long:
        flush(log.mark())
    return forkchoice


def _replay(files: ChainFiles, forkchoice: StoredForkchoice, progress: Progress) -> RecoveredHead:
    """Apply the diffs from the nearest checkpoint to the head, writing checkpoints if there are many."""
    positions = array("Q")
    block_hash = forkchoice.head
    head_number = None
    while (base := files.recent_checkpoint(block_hash) or files.retained_checkpoint(block_hash)) is None:
        found = files.read_key(block_hash)
        if found is None:
            raise StoreCorrupt(f"{files.log.directory}: the stored head does not descend from a stored state")
        positions.append(found[0])
        block_hash = found[1].parent_hash
        head_number = head_number or found[1].number
        progress("finding the canonical chain", len(positions), head_number - files.manifest.earliest)
    canonical = _diverging_ancestors(files, base)
    state = files.states.state(base.root)
    diffs: list[StateDiff] = []
    changes = 0
    for count, position in enumerate(reversed(positions), 1):
        block = files.log.read_block(position)
        canonical[block.number] = block.hash
        diffs.append(block.diff)
        changes += block.diff.change_count
        progress("writing the state", count, len(positions))
        if changes >= REPLAY_CHANGES_MAX or len(diffs) >= RETAIN_EVERY_BLOCKS:
            state, _ = run_to_completion(apply_diffs(state, diffs))
            files.log.sync()
            recent = files.unexpired(block.number - REWIND_BLOCKS_MAX)
            files.write_checkpoint(replace(files.manifest, recent=recent), canonical, state, changes)
            files.database.release_pages()
            canonical = {block.number: block.hash}
            diffs = []
            changes = 0
    state, _ = run_to_completion(apply_diffs(state, diffs))
    return RecoveredHead(forkchoice, state, canonical, changes)


def _diverging_ancestors(files: ChainFiles, base: Checkpoint) -> dict[int, bytes]:
    """Return the hashes of a checkpoint's block and of its ancestors that the database has on another branch."""
    number = base.number
    hashes = {number: base.hash}
    while files.canonical_hash(number) != hashes[number]:
        found = files.read_key(hashes[number])
        if found is None:
            raise StoreCorrupt(f"{files.log.directory}: block {number} is missing from the block log")
        number -= 1
        hashes[number] = found[1].parent_hash
    return hashes
