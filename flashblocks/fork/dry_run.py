"""Dry-run transactions to discover which fork state they need."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec

from flashblocks.execution.block.base_time import read_millis_part
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.system_calls import run_system_calls
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction, OutOfTime
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.block_state import BlockHashes, BlockState, Environment
from flashblocks.execution.state.world import ForkStateSource, WorldState
from flashblocks.wire.base_time import BLOCK_TIME_MS, encode_base_time

BLOCK_TIME_S_DEFAULT = 2  # for a block whose distance to its parent says nothing about the next one


@dataclass(frozen=True, slots=True)
class DryRunBlock:
    """A block's environment and its state so far, on which transactions can run now or as if in a later block.

    `block_time_s` is ignored on a chain with 200 ms blocks.
    """

    spec: ChainSpec
    header: Header
    state: WorldState
    block_hashes: BlockHashes
    block_time_s: int

    @staticmethod
    def from_open_block(block: OpenBlock) -> DryRunBlock:
        """Take a snapshot of an open block, which another thread may use while the block is extended."""
        hashes = block.state.environment.block_hash
        return DryRunBlock(block.spec, block.header, block.state.world_state(), hashes, block.seconds_since_parent)

    def blocks_in(self, seconds: int) -> int:
        """Return the number of blocks in this time, at least one."""
        return max(1, seconds * 1000 // self._block_time_ms)

    def run(
        self,
        transactions: Sequence[Transaction],
        fork_source: ForkStateSource,
        blocks_ahead: int,
        deadline: float,
        clock: Callable[[], float],
    ) -> None:
        """Execute the transactions `blocks_ahead` blocks later, reading fork state through `fork_source`.

        Only the number and time of a later block are predictable. Its other values are those of this block.
        """
        state = self.state.with_fork_source(fork_source)
        has_millis = self.spec.is_denim(self.header.timestamp)
        offset_ms = (read_millis_part(state) if has_millis else 0) + blocks_ahead * self._block_time_ms
        header = msgspec.structs.replace(
            self.header, number=self.header.number + blocks_ahead, timestamp=self.header.timestamp + offset_ms // 1000
        )
        working = BlockState(state, Environment.from_header(self.spec, header, self.block_hashes))
        if blocks_ahead:
            run_system_calls(working, header.parent_hash, header.parent_beacon_root)
            if has_millis:
                transactions = [decode_transaction(encode_base_time(header.number, offset_ms % 1000)), *transactions]
        block = OpenBlock(self.spec, header, working, only_deposits=False, expected_time=None)
        _execute(block, transactions, deadline, clock)

    @property
    def _block_time_ms(self) -> int:
        return BLOCK_TIME_MS if self.spec.is_denim(self.header.timestamp) else 1000 * max(1, self.block_time_s)


def dry_run(
    spec: ChainSpec,
    parent: Header,
    state: WorldState,
    transactions: Sequence[Transaction],
    fork_source: ForkStateSource,
) -> None:
    """Execute the transactions in a throwaway block on `parent`, reading fork state through `fork_source`."""
    header = msgspec.structs.replace(
        parent,
        parent_hash=parent.hash,
        number=parent.number + 1,
        timestamp=parent.timestamp + 1,
        gas_used=0,
        blob_gas_used=0,
    )
    block = OpenBlock.from_header(spec, parent, header, state.with_fork_source(fork_source))
    _execute(block, transactions, None, None)


def _execute(
    block: OpenBlock, transactions: Sequence[Transaction], deadline: float | None, clock: Callable[[], float] | None
) -> None:
    """Append the transactions, skipping those that are invalid or run out of time."""
    block.is_dry_run = True
    for transaction in transactions:
        try:
            block.append(transaction, deadline=deadline, clock=clock)
        except InvalidTransaction, OutOfTime:
            continue
