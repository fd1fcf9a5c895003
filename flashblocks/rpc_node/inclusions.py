"""Reports each transaction's inclusion once, whether it arrives in a flashblock or only in a sealed block.

A transaction has no flashblock with 200 ms blocks, with the builder disabled, or during an outage of the stream.
"""

from collections.abc import Sequence

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.rpc_node.chain_updates import (
    BlockInvalidated,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
    InclusionChanged,
)
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.wire.bounded_dict import BoundedDict

REMEMBERED_BLOCKS_MAX = 8
"""The newest blocks are retracted as they were reported. Older ones are retracted with their sealed hash."""


class InclusionTracker:
    """Derives `InclusionChanged` from the other chain updates. Transactions that leave the chain are retracted."""

    def __init__(self) -> None:
        self._open: PendingSnapshot | None = None
        # What was reported, by block hash
        self._sealed = BoundedDict[bytes, list[InclusionChanged]](REMEMBERED_BLOCKS_MAX)

    def on_update(self, update: ChainUpdate) -> list[InclusionChanged]:
        """Return the changes that an update implies, retractions first."""
        changes: list[InclusionChanged] = []
        if isinstance(update, FlashblockAppended):
            snapshot = self._open = update.snapshot
            changes = [InclusionChanged(snapshot, range(snapshot.first_new_position, snapshot.transaction_count))]
        elif isinstance(update, BlockInvalidated):  # a sealed block is retracted when the head changes
            if self._open is not None and self._open.number >= update.invalidation.number:
                changes = self._retract_open_block()
        elif isinstance(update, HeadChanged):
            changes = self._retract_open_block() if update.removed else []
            for block in update.removed:
                reported = self._sealed.pop(block.hash, [InclusionChanged(block, range(block.transaction_count))])
                changes += [InclusionChanged(each.block, each.positions, removed=True) for each in reported]
            for block in update.added:
                changes += self._on_sealed(block)
        return changes

    def _retract_open_block(self) -> list[InclusionChanged]:
        snapshot = self._open
        self._open = None
        return [] if snapshot is None else [InclusionChanged(snapshot, range(snapshot.transaction_count), removed=True)]

    def _on_sealed(self, block: ChainBlock) -> list[InclusionChanged]:
        snapshot = self._open
        self._open = None
        if snapshot is None or snapshot.number != block.number:  # a state sync skips blocks, and refutes none
            return [InclusionChanged(block, range(block.transaction_count))]
        kept, lost, new = _compare(snapshot, block)
        self._sealed[block.hash] = [InclusionChanged(snapshot, kept), InclusionChanged(block, new)]
        changes = InclusionChanged(snapshot, lost, removed=True), InclusionChanged(block, new)
        return [each for each in changes if each.positions]


def _compare(snapshot: PendingSnapshot, block: ChainBlock) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
    """Return the snapshot's positions that the sealed block keeps and loses, and the block's positions that are new.

    A transaction whose logs differ is both lost and new.
    """
    if snapshot.header.hash == block.hash:
        return range(snapshot.transaction_count), (), ()
    kept = set()
    new = []
    for position, (transaction, receipt) in enumerate(zip(block.transactions, block.receipts, strict=True)):
        before = snapshot.find(transaction.hash)
        if before is not None and snapshot.receipts[before].logs == receipt.logs:
            kept.add(before)
        else:
            new.append(position)
    return sorted(kept), [each for each in range(snapshot.transaction_count) if each not in kept], new
