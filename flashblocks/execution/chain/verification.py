"""Verify a copy of a chain store: every record and row, the links between its blocks, and the state of its head."""

from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.checkpoints import ChainFiles, Retention, read_manifest
from flashblocks.execution.chain.database import DATABASE_FILE, Database
from flashblocks.execution.chain.recovery import RecoveredHead, recover_head
from flashblocks.execution.chain.store import ChainStore, Progress, StoreCorrupt, StoreError
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.state import trie
from flashblocks.execution.state.world import Account

PROGRESS_DIGITS = 4  # of a key, which shows how far a walk of the trie is


class VerifiedStore(NamedTuple):
    """What a store holds. `earliest` is its oldest block, and `is_archive` whether it has checkpoints of old states."""

    genesis: Header
    head: Header
    earliest: int
    is_archive: bool


def verify_store(directory: Path, progress: Progress, database_path: Path | None = None) -> VerifiedStore:
    """Read a whole store that no client uses, after truncating a torn record at the end of its log.

    The blocks that a state sync skipped are not damage: the store begins at `earliest`, like a pruned one.

    Args:
        database_path: The store's database, if it is not in `directory`.

    Raises:
        StoreError: If anything is damaged or missing.
    """
    with (
        closing(ChainStore(directory)) as log,
        closing(Database(database_path or directory / DATABASE_FILE)) as database,
    ):
        manifest = read_manifest(database)
        if manifest is None:
            raise StoreError("the client is still migrating its chain")
        log.truncate_torn_tail(manifest.log_indexed)
        _check_checksums(log, manifest.log_start, database, progress)
        genesis = Block.from_rlp(manifest.genesis).header
        try:
            files = ChainFiles(log, database, manifest, Retention())
            recovered = recover_head(files, progress)
            stored = files.read_block(recovered.forkchoice.head)
            head = genesis if stored is None else ChainBlock.from_stored(stored).header
            _check_links(files, recovered, head, genesis, progress)
            _check_state(files, recovered, head, progress)
        except ExecutionError as error:
            raise StoreCorrupt(f"{directory}: the state is incomplete: {error}") from error
        return VerifiedStore(genesis, head, manifest.earliest, manifest.retained.version > 0)


def _check_checksums(log: ChainStore, log_start: int, database: Database, progress: Progress) -> None:
    total = log.size_before(log.end)
    for position, _ in log.records_from(log_start):
        progress("verifying the block log", log.size_before(position), total)
    total = database.row_count()
    for count, _ in enumerate(database.scan(b"")):
        database.release_pages()
        progress("verifying the database", count, total)


def _check_links(
    files: ChainFiles, recovered: RecoveredHead, head: Header, genesis: Header, progress: Progress
) -> None:
    earliest = files.manifest.earliest
    block_hash = recovered.forkchoice.head
    for number in range(head.number, max(earliest - 1, genesis.number), -1):
        found = files.read_key(block_hash)
        if found is None or block_hash != (recovered.canonical.get(number) or files.canonical_hash(number)):
            raise StoreCorrupt(f"{files.log.directory}: block {number} is missing")
        block_hash = found[1].parent_hash
        progress("verifying the blocks", head.number - number, head.number - earliest)
    if earliest == genesis.number and block_hash != genesis.hash:
        raise StoreCorrupt(f"{files.log.directory}: the blocks do not descend from the genesis block")


def _check_state(files: ChainFiles, recovered: RecoveredHead, head: Header, progress: Progress) -> None:
    if recovered.state.root != head.state_root:
        raise StoreCorrupt(f"{files.log.directory}: the stored state is not that of the stored head")
    for key, account in trie.items(recovered.state.node):
        slots = trie.items(account.storage if isinstance(account, Account) else None)
        for _ in chain([account], slots):
            files.database.release_pages()
            progress("verifying the state", int(key[:PROGRESS_DIGITS], 16), 16**PROGRESS_DIGITS)
