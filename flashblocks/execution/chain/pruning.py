"""Pruning: delete old blocks with their index entries, and the retained states before them.

The manifest moves first and the data is deleted afterwards, so an interrupted run leaves nothing half visible, and the
next run completes it.
"""

from collections.abc import Callable
from itertools import islice, takewhile

from msgspec.structs import replace

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.block_index import index_keys
from flashblocks.execution.chain.checkpoints import ChainFiles, Checkpoint
from flashblocks.execution.chain.database import CANONICAL, RETAINED, RETAINED_BY_HASH, WRITE_ROWS_MAX, number_key
from flashblocks.execution.chain.store import SEGMENT_SIZE_BYTES_MAX, StoredBlock
from flashblocks.execution.state.block_state import BLOCK_HASH_WINDOW_BLOCKS

SEGMENT_SIZE_BYTES_MIN = 64 << 10
SEGMENTS_MIN = 8  # only whole segments can be deleted, so a short log needs small ones
PRUNED_BLOCKS_MAX = 4_096  # in one run, so that enabling pruning on a long chain does not hold up checkpoints


def prune(files: ChainFiles, needed_from: int, genesis_number: int, pause: Callable[[], None]) -> None:
    """Delete the blocks before `needed_from`, except those that a remaining checkpoint needs. Raises StoreError."""
    log = files.log
    log.delete_before(files.manifest.log_start)  # only now, because another thread may have been reading them
    size = log.size_before(log.end) // SEGMENTS_MIN
    log.segment_size_bytes_max = min(SEGMENT_SIZE_BYTES_MAX, max(SEGMENT_SIZE_BYTES_MIN, size))
    _move_earliest(files, min(needed_from, *(each.number for each in files.manifest.recent)))
    pause()
    _delete_blocks(files, pause)
    end = CANONICAL + number_key(max(0, files.manifest.earliest - BLOCK_HASH_WINDOW_BLOCKS))
    hashes = (key for key, _ in files.database.scan(CANONICAL, number_key(genesis_number + 1)))
    files.database.write(deleted=list(islice(takewhile(lambda key: key < end, hashes), PRUNED_BLOCKS_MAX)))


def _move_earliest(files: ChainFiles, earliest: int) -> None:
    """Raise the number of the oldest block, and drop the retained checkpoints before it, oldest version first."""
    dropped: list[Checkpoint] = []
    base_at = None  # of the last canonical one
    for checkpoint in files.retained_checkpoints():
        if files.canonical_hash(checkpoint.number) == checkpoint.hash:
            if checkpoint.number > earliest:
                break
            base_at = len(dropped)
        dropped.append(checkpoint)
    if base_at is None:
        dropped = []
    elif files.retention.archive or dropped[base_at].number == earliest:  # the oldest states are rebuilt from it
        earliest = dropped[base_at].number
        del dropped[base_at:]
    else:
        del dropped[base_at + 1 :]
    deleted = [RETAINED + number_key(each.version) for each in dropped]
    deleted += [RETAINED_BY_HASH + each.hash for each in dropped if files.retained_checkpoint(each.hash) == each]
    if deleted or earliest > files.manifest.earliest:
        files.write_manifest(replace(files.manifest, earliest=max(earliest, files.manifest.earliest)), deleted=deleted)


def _delete_blocks(files: ChainFiles, pause: Callable[[], None]) -> None:
    """Delete the index entries of the oldest blocks, and move the start of the log past them."""
    keys: list[bytes] = []
    start = files.manifest.log_start
    blocks = ((at, record) for at, record in files.log.records_from(start) if isinstance(record, StoredBlock))
    for position, record in islice(blocks, PRUNED_BLOCKS_MAX):
        if files.log.is_self_contained(position):
            start = position
        if record.number >= files.manifest.earliest:
            break
        keys += index_keys(ChainBlock.from_stored(record))
        while len(keys) >= WRITE_ROWS_MAX:
            files.database.write(deleted=keys[-WRITE_ROWS_MAX:])
            del keys[-WRITE_ROWS_MAX:]
        pause()
    files.write_manifest(replace(files.manifest, log_start=start), deleted=keys)
