"""Open a client's chain: wait for the previous process to release the lock, and repair a damaged store.

Damage must not prevent a restart. A damaged database is rebuilt from the block log. If that fails too, the store is
moved aside for diagnosis, and its content is fetched from other clients.
"""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from flashblocks.actors.component.startup_progress import component_progress
from flashblocks.actors.execution.store.fault_points import StoreFaultPoints
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.database import DATABASE_FILE
from flashblocks.execution.chain.persistence import DAMAGE_FILE, Background, ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreCorrupt, StoreLocked
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.state.world import WorldState
from flashblocks.tracing.logs import Logger

CHAIN_DIRECTORY = "chain"
DAMAGED_DIRECTORY = "chain.damaged"
LOCK_WAIT_S_MAX = 5.0
LOCK_RETRY_S = 0.05
CHECKPOINT_PAUSE_S = 0.001  # about as long as the work between two pauses, so the event loop rarely waits for the GIL

Genesis = tuple[ChainSpec, Block, WorldState]


def open_chain(
    genesis: Genesis,
    data_dir: Path | None,
    log: Logger,
    *,
    archive: bool = False,
    keep_blocks: int = 0,
    has_peers: bool = True,
    use_thread: bool = True,
) -> tuple[ChainPersistence | None, Chain]:
    """Open the chain under `data_dir` at its stored head, or start a new one if it is missing or beyond repair.

    Args:
        data_dir: None keeps the chain in memory only.
        archive: Whether the state after every block can be rebuilt.
        keep_blocks: Prune the blocks that are further behind the head; 0 keeps all.
        has_peers: Whether other clients can replace blocks that turn out to be damaged.
        use_thread: Whether to write checkpoints in the background.

    Raises:
        StoreLocked: If another process keeps the store open.
        StoreError: If the store belongs to another chain or a newer release, or if the disk fails.
    """
    if data_dir is None:
        spec, block, state = genesis
        return None, Chain(spec, ChainBlock(block.header, (), (), state))
    directory = data_dir / CHAIN_DIRECTORY
    fault_points = StoreFaultPoints(data_dir)

    def attempt(*, rebuild: bool) -> tuple[ChainPersistence, Chain]:
        store = _open_store(directory)
        background = Background(ThreadPoolExecutor(1, "checkpoints"), partial(time.sleep, CHECKPOINT_PAUSE_S))
        persistence = ChainPersistence(
            store,
            archive=archive,
            keep_blocks=keep_blocks,
            background=background if use_thread else None,
            has_peers=has_peers,
            on_error=lambda error: log.warning("failed to write a checkpoint", error=str(error)),
            on_step=fault_points.reach,
            is_checkpoint_requested=fault_points.is_checkpoint_requested,
        )
        try:
            if rebuild:
                (directory / DATABASE_FILE).unlink(missing_ok=True)
                (directory / DAMAGE_FILE).unlink(missing_ok=True)
            elif (directory / DAMAGE_FILE).exists():
                raise StoreCorrupt((directory / DAMAGE_FILE).read_text(errors="replace").strip())
            with component_progress(data_dir, log) as progress:
                return persistence, persistence.open(*genesis, partial(fault_points.report_progress, progress))
        except BaseException:
            persistence.close()
            raise
        finally:
            if store.loss is not None:
                log.error("block log is damaged; the lost blocks must come from peers", error=store.loss)

    try:
        try:
            return attempt(rebuild=False)
        except StoreCorrupt as error:
            log.error("chain store is damaged; rebuilding its database from the block log", error=str(error))
        return attempt(rebuild=True)
    except StoreCorrupt as error:
        backup = data_dir / DAMAGED_DIRECTORY
        shutil.rmtree(backup, ignore_errors=True)
        directory.rename(backup)
        log.error("chain store is corrupt; moved it aside and restarting from genesis", error=str(error))
    return attempt(rebuild=False)


def _open_store(directory: Path) -> ChainStore:
    deadline = time.monotonic() + LOCK_WAIT_S_MAX
    while True:
        try:
            return ChainStore(directory)
        except StoreLocked:
            if time.monotonic() > deadline:
                raise
            time.sleep(LOCK_RETRY_S)
