"""Open a client's chain: wait for the previous process to release the lock, and move a corrupt store aside.

A store's content can be fetched from other clients, so corruption must not prevent a restart. The corrupt store is kept
next to the new one for diagnosis.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt, StoreLocked
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.state.world import WorldState
from flashblocks.tracing.logs import Logger

CHAIN_DIRECTORY = "chain"
DAMAGED_DIRECTORY = "chain.damaged"
LOCK_WAIT_S_MAX = 5.0
LOCK_RETRY_S = 0.05

Genesis = tuple[ChainSpec, Block, WorldState]


def open_chain(
    genesis: Genesis, data_dir: Path | None, log: Logger, *, archive: bool = False
) -> tuple[ChainPersistence | None, Chain]:
    """Open the chain under `data_dir` at its stored head, or start a new one if it is missing or corrupt.

    Args:
        data_dir: None keeps the chain in memory only.
        archive: Whether the state after every block can be rebuilt.

    Raises:
        StoreLocked: If another process keeps the store open.
        StoreError: If the store belongs to another chain or the disk fails.
    """
    if data_dir is None:
        spec, block, state = genesis
        return None, Chain(spec, ChainBlock(block.header, (), (), state))
    directory = data_dir / CHAIN_DIRECTORY
    try:
        return _open(directory, genesis, archive)
    except StoreCorrupt as error:
        backup = data_dir / DAMAGED_DIRECTORY
        shutil.rmtree(backup, ignore_errors=True)
        directory.rename(backup)
        log.error("chain store is corrupt; moved it aside and restarting from genesis", error=str(error))
    return _open(directory, genesis, archive)


def _open(directory: Path, genesis: Genesis, archive: bool) -> tuple[ChainPersistence, Chain]:
    persistence = ChainPersistence(_open_store(directory), archive=archive)
    try:
        return persistence, persistence.open(*genesis)
    except BaseException:
        persistence.close()
        raise


def _open_store(directory: Path) -> ChainStore:
    deadline = time.monotonic() + LOCK_WAIT_S_MAX
    while True:
        try:
            return ChainStore(directory)
        except StoreLocked:
            if time.monotonic() > deadline:
                raise
            time.sleep(LOCK_RETRY_S)
