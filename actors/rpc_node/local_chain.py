"""The rpc-node's own copy of the chain, and the thread that executes transactions and modifies it."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flashblocks.actors.execution.store.chain_loader import Genesis, open_chain
from flashblocks.actors.execution.warm_up import load_interpreter_when_idle, warm_up
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.lineage_file import LineageFile
from flashblocks.execution.chain.chain import HeadChange, ImportResult, UnknownBlock
from flashblocks.execution.chain.execution_result import ExecutionResult
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, ValidationResult, run_to_completion
from flashblocks.execution.chain.persistence import REWOUND_BELOW_OLDEST_STATE
from flashblocks.execution.chain.sync_mark import SyncMark
from flashblocks.execution.errors import InvalidTransaction, MissingState
from flashblocks.execution.pool.pool import LONG_RUNNING_GAS_MIN
from flashblocks.execution.primitives.header import ZERO_HASH, Block
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.rpc_node.events import BlockRef, FlashblockEvent
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.rpc_node.protected_blocks import ProtectedBlocks
from flashblocks.tracing.logs import Logger
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.lineage import Lineage

CACHED_TRANSACTIONS_MAX = 10_000  # high, because clients query this node for receipts and logs of older blocks
PROTECTED_FILE = "protected"
"""Holds `ProtectedBlocks.number`. A lost update only protects fewer blocks, until the clients have reported again."""
BRIEF_GAS_MAX = 300_000
"""A block up to this size is executed and stored on the event loop, because waking the thread would take as long."""


class LocalChain:
    """Executes flashblocks, imports blocks and moves the head, one job at a time. All but brief jobs run in a thread.

    The event loop may read `chain` at any time. It sees a new head slightly before `set_head` returns.

    Args:
        data_dir: None keeps the chain in memory only.
        archive: Whether the state after every block can be rebuilt.
        keep_blocks: Prune the blocks that are further behind the head; 0 keeps all.
        use_thread: Whether to write checkpoints in the background.
        known_transaction: Returns an already decoded transaction by hash, which saves recovering its sender.
    """

    def __init__(
        self,
        genesis: Genesis,
        data_dir: Path | None,
        log: Logger,
        *,
        archive: bool,
        keep_blocks: int = 0,
        use_thread: bool = True,
        known_transaction: Callable[[bytes], Transaction | None],
    ) -> None:
        self.persistence, self.chain = open_chain(
            genesis, data_dir, log, archive=archive, keep_blocks=keep_blocks, use_thread=use_thread
        )
        self.chain.decoded_transactions_max = CACHED_TRANSACTIONS_MAX
        self.historical_states = None if self.persistence is None else self.persistence.historical_states
        self._known_transaction = known_transaction
        self._payloads = FlashblockExecutor(self.chain, hashes_optional=True)
        self._safe = self._stored_label(self.chain.safe_hash)
        self._finalized = self._stored_label(self.chain.finalized_hash)
        self._evm_thread = ThreadPoolExecutor(1, thread_name_prefix="evm")
        self._submitted_jobs = self._finished_job = 0
        self._lineage_file = None
        self.lineage: Lineage | None = Lineage()
        """The rewinds that the chain reflects; None if it was stored without them. See `store_lineage`."""
        if data_dir is not None and self.persistence is not None:
            self._lineage_file = LineageFile(data_dir, self.persistence.store, log)
            if self._lineage_file.stored is not None or self.chain.head.number > self.chain.genesis_number:
                self.lineage = self._lineage_file.stored
        self.protected = ProtectedBlocks(0, self.chain.canonical_hash, self.chain.__contains__)
        self._protected_mark = None if data_dir is None else SyncMark(data_dir / PROTECTED_FILE)
        if self._protected_mark is not None:
            self.protected.number = min(self._protected_mark.position, self.chain.head.number)
            self._protected_mark.write(self.protected.number)

    async def store_lineage(self) -> None:
        """Write `lineage` to disk if it has changed, and `protected.number` if it has fallen."""
        file, lineage, mark = self._lineage_file, self.lineage, self._protected_mark
        if file is not None and lineage is not None and file.is_behind(lineage):
            await self.run_in_chain_thread(lambda: self._write_lineage(file, lineage))
        elif mark is not None and self.protected.number < mark.position:
            await self.run_in_chain_thread(lambda: mark.write(self.protected.number))

    def _write_lineage(self, file: LineageFile, lineage: Lineage) -> None:
        if self._protected_mark is not None:  # first, because a restarted node ignores the rewinds in `file`
            self._protected_mark.write(self.protected.number)
        file.write(lineage)

    def store_protected_number(self) -> None:
        """Write `protected.number` if it has grown. A lower one must be synced, so `store_lineage` writes it."""
        if self._protected_mark is not None and self.protected.number > self._protected_mark.position:
            self._protected_mark.write(self.protected.number)

    async def warm_up(self, platform: Platform) -> None:
        """Load the EVM now, and the interpreter for traces once the process is idle."""
        await self.run_in_chain_thread(lambda: warm_up(self.chain, platform))
        await load_interpreter_when_idle(platform)

    def close(self) -> None:
        """Release the EVM thread and the chain's files. Idempotent."""
        self._evm_thread.shutdown(wait=True, cancel_futures=True)
        if self.persistence is not None:
            if self._lineage_file and self.lineage and self._lineage_file.is_behind(self.lineage):
                self._write_lineage(self._lineage_file, self.lineage)
            self.persistence.close()
            self.persistence = None

    # Flashblocks

    def is_long_running(self, flashblock: Flashblock) -> bool:
        """Return whether the flashblock has a transaction that may take long to execute."""
        return self._payloads.max_transaction_gas(flashblock) >= LONG_RUNNING_GAS_MIN

    async def execute(
        self, arrival: FlashblockEvent, shared_result: ExecutionResult, before: PendingSnapshot | None
    ) -> tuple[ValidationResult, PendingSnapshot | None]:
        """Execute a flashblock, and return the result and the open block after it.

        There is no snapshot if the flashblock is not valid, or if it is an entire 200 ms block.

        Args:
            shared_result: An execution client's result for this flashblock, or `EMPTY_RESULT`.
            before: The previous snapshot, of any block.
        """
        flashblock = arrival.flashblock
        assert flashblock is not None
        known = [self._known_transaction(tx_hash) for tx_hash in arrival.transactions]

        def work() -> tuple[ValidationResult, PendingSnapshot | None]:
            if flashblock.index == 0:  # a quorum builds an outvoted override's block again under the same payload id
                self._payloads.forget(flashblock.payload_id)
            decoded = _decode_transactions(flashblock.diff.transactions, known)
            result = run_to_completion(
                self._payloads.apply_steps(
                    flashblock, committed=arrival.epoch > 0, decoded=decoded, shared_result=shared_result
                )
            )
            followed = self._payloads.followed_block(flashblock.payload_id)
            if result.status not in ("VALID", "DUPLICATE") or followed is None or flashblock.is_subsecond:
                return result, None
            return result, PendingSnapshot(followed, flashblock.index, before)

        is_small = not arrival.transactions or flashblock.diff.gas_used <= BRIEF_GAS_MAX
        is_validated = arrival.epoch > 0  # another stream may understate the gas
        return await self._run(work, is_brief=is_small and is_validated and arrival.parent_hash == self.chain.head.hash)

    # Blocks

    async def can_build_on(self, block_hash: bytes) -> bool:
        """Return whether the state after this block is available, so that its child can be imported."""
        return await self.run_in_chain_thread(
            lambda: self.chain.state(block_hash) is not None or self._payloads.insert_into_chain(block_hash)
        )

    async def restore_state(self, block_hash: bytes) -> None:
        """Rebuild the state of an old block, so that its child can be imported. Raises MissingState."""
        await self.run_in_chain_thread(lambda: self._restore_state(block_hash))

    async def import_block(self, block: Block) -> ImportResult:
        """Execute and store a sealed block, without moving the head."""
        return await self.run_in_chain_thread(lambda: self._payloads.import_block(block))

    async def set_head(self, block_hash: bytes) -> HeadChange:
        """Make an executed or imported block the head, store the safe and finalized labels, and run maintenance."""

        def work() -> HeadChange:
            self._payloads.insert_into_chain(block_hash)
            self._restore_state(block_hash)
            change = self.chain.set_head(block_hash, self._safe.hash, self._finalized.hash)
            self._payloads.prune_below(self.chain.head.number)
            if self.persistence is not None:
                self.persistence.maintain(self.chain)
            return change

        return await self._run(work, is_brief=self._is_idle and self._is_small_child_of_head(block_hash))

    def _is_small_child_of_head(self, block_hash: bytes) -> bool:
        return any(
            block.parent_hash == self.chain.head.hash
            and block.steps[-1].block_hash == block_hash
            and block.steps[-1].flashblock.diff.gas_used <= BRIEF_GAS_MAX
            for block in self._payloads.blocks()
        )

    async def jump(self, install: Callable[[], HeadChange]) -> HeadChange:
        """Run `install`, which makes a downloaded block the head, and drop the blocks followed before."""

        def work() -> HeadChange:
            change = install()
            self._payloads.prune_below(self.chain.head.number)
            return change

        self._safe = self._finalized = BlockRef(-1, ZERO_HASH)
        return await self.run_in_chain_thread(work)

    async def rewind(self, target: BlockRef) -> HeadChange:
        """Make the target of a committed rewind the head.

        Raises:
            StoreCorrupt: If the store lacks the target's state. The next start then syncs from the execution clients.
        """
        if self._safe.number >= target.number:
            self._safe = target
        if self._finalized.number >= target.number:
            self._finalized = target
        try:
            return await self.set_head(target.hash)
        except (MissingState, UnknownBlock) as error:
            if self.persistence is None or target.number >= self.chain.oldest_state_number():
                raise
            raise self.persistence.request_repair(REWOUND_BELOW_OLDEST_STATE) from error

    def _restore_state(self, block_hash: bytes) -> None:
        known = self.chain.block(block_hash)
        states = self.historical_states
        if known is not None and self.chain.state(block_hash) is None and states is not None:
            self.chain.restore_state(known, run_to_completion(states.rewind_steps(self.chain, known)))

    async def run_in_chain_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread that executes blocks and changes the chain."""
        job = self._submitted_jobs = self._submitted_jobs + 1

        def run() -> T:
            try:
                return work()
            finally:
                self._finished_job = job

        return await asyncio.get_running_loop().run_in_executor(self._evm_thread, run)

    @property
    def _is_idle(self) -> bool:
        return self._finished_job == self._submitted_jobs

    async def _run[T](self, work: Callable[[], T], *, is_brief: bool) -> T:
        if is_brief:
            await asyncio.sleep(0)  # a backlog of brief jobs must not block the event loop
        return work() if is_brief and self._is_idle else await self.run_in_chain_thread(work)

    # The safe and finalized labels, which take effect with the next `set_head`

    def advance_labels(self, safe: BlockRef | None, finalized: BlockRef | None) -> bool:
        """Adopt a client's labels unless they are older or not canonical, and return whether either changed."""
        before = (self._safe, self._finalized)
        self._safe = self._newer_label(self._safe, safe)
        self._finalized = self._newer_label(self._finalized, finalized)
        return (self._safe, self._finalized) != before

    def _stored_label(self, block_hash: bytes) -> BlockRef:
        block = self.chain.block(block_hash)
        return BlockRef(-1 if block is None else block.number, block_hash)

    def _newer_label(self, old: BlockRef, new: BlockRef | None) -> BlockRef:
        if new is None or new.number < old.number or self.chain.canonical_hash(new.number) != new.hash:
            return old
        return new


def _decode_transactions(raws: Sequence[bytes], known: Sequence[Transaction | None]) -> list[Transaction] | None:
    """Decode the transactions not in `known`. Return None if one is malformed; execution then reports the error."""
    try:
        return [tx or decode_transaction(raw) for raw, tx in zip(raws, known, strict=True)]
    except InvalidTransaction:
        return None
