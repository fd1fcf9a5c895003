"""Synthetic block hashes and fork choices for a store, and access to the records that it has written."""

from pathlib import Path

from flashblocks.execution.chain.store import ChainStore, StoredForkchoice
from flashblocks.execution.state.world import StateDiff, WorldState

NO_CHANGE = StateDiff(WorldState().root, WorldState().root, (), {})


def block_hash(number: int, fork: int = 0) -> bytes:
    return bytes((fork,)) + number.to_bytes(31, "big", signed=True)


def forkchoice_at(number: int) -> StoredForkchoice:
    return StoredForkchoice(block_hash(number), block_hash(0), block_hash(0))


def reopen(directory: Path, **options: int) -> ChainStore:
    store = ChainStore(directory, **options)
    store.truncate_torn_tail()
    return store


def records(store: ChainStore, *start) -> list:
    return [record for _, record in store.records_from(*start)]
