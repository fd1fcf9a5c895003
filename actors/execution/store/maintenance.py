"""The upkeep of a running execution client's store: checkpoints, fsync, its health, and rebuilding old states."""

import asyncio
from contextlib import suppress

from flashblocks.actors.execution.time_slicing import run_in_slices
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import MissingState
from flashblocks.tracing.logs import Logger


class StoreMaintenance:
    """Maintains the store of one chain. Without `persistence`, the chain is in memory only, and needs nothing."""

    def __init__(
        self, chain: Chain, persistence: ChainPersistence | None, log: Logger, *, sync_every_block: bool
    ) -> None:
        self._chain = chain
        self._persistence = persistence
        self._log = log
        self._sync_every_block = sync_every_block
        self._synced_head = chain.head.hash
        self.restore_lock = asyncio.Lock()  # old states are rebuilt one at a time
        self.error: str | None = None
        """Why the last write failed, or None if a block has been stored since."""

    def on_error(self, error: StoreError) -> None:
        """Record a failed write. Only the first of a series is logged."""
        if self.error is None:
            self._log.error("failed to write to the chain store", error=str(error))
        self.error = str(error)

    def on_block_stored(self) -> None:
        """Record that the store works."""
        self.error = None

    def begin_checkpoint(self) -> None:
        """Begin a checkpoint if one is due. Raises StoreCorrupt if the store needs repair."""
        if self._persistence is not None:
            self._persistence.maintain(self._chain)

    async def sync(self) -> None:
        """Fsync the log if the head has moved, and this client syncs every block."""
        head = self._chain.head.hash
        if head != self._synced_head and self._persistence is not None and self._sync_every_block:
            try:
                await asyncio.to_thread(self._persistence.store.sync)
                self._synced_head = head
            except StoreError as error:
                self.on_error(error)

    async def restore_state(self, block_hash: bytes) -> None:
        """Rebuild a block's state from the store, unless it is in memory or too old."""
        if self._persistence is None or self._has_state(block_hash):
            return
        async with self.restore_lock:  # a retry of a slow rewind waits here for the first attempt's result
            known = None if self._has_state(block_hash) else self._chain.block(block_hash)
            if known is not None:
                with suppress(MissingState):  # the caller treats the block as too old
                    steps = self._persistence.historical_states.rewind_steps(self._chain, known)
                    self._chain.restore_state(known, await run_in_slices(steps))

    def _has_state(self, block_hash: bytes) -> bool:
        block = self._chain.block_in_memory(block_hash)
        return block is not None and block.state is not None
