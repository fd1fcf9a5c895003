"""Dry-run transactions to discover which fork state they need."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction, OutOfTime
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.block_state import BlockHashes
from flashblocks.execution.state.world import ForkStateSource, WorldState


def dry_run(
    spec: ChainSpec,
    parent: Header,
    state: WorldState,
    transactions: Sequence[Transaction],
    fork_source: ForkStateSource,
    *,
    block_hashes: BlockHashes | None = None,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
) -> None:
    """Execute the transactions in a throwaway block on `parent`, reading fork state through `fork_source`.

    A transaction that is invalid or runs out of time is skipped.
    """
    header = msgspec.structs.replace(
        parent,
        parent_hash=parent.hash,
        number=parent.number + 1,
        timestamp=parent.timestamp + 1,
        gas_used=0,
        blob_gas_used=0,
    )
    block = OpenBlock.from_header(spec, parent, header, state.with_fork_source(fork_source), block_hashes=block_hashes)
    block.is_dry_run = True
    for transaction in transactions:
        try:
            block.append(transaction, deadline=deadline, clock=clock)
        except (InvalidTransaction, OutOfTime):
            continue
