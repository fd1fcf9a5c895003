"""The pending block that the rpc-node serves, and the notification of listeners about chain updates."""

import time
from collections.abc import Callable

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import HeadChange
from flashblocks.rpc_node.actions import InvalidateAction
from flashblocks.rpc_node.chain_updates import BlockInvalidated, ChainUpdate, FlashblockAppended, HeadChanged
from flashblocks.rpc_node.events import FlashblockEvent
from flashblocks.rpc_node.inclusions import InclusionTracker
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.tracing.rpc_node_spans import PendingTrace


class UpdatePublisher:
    """Holds the newest snapshot of an open block, and passes chain updates to `listeners`, in order."""

    def __init__(self, trace: PendingTrace) -> None:
        self.listeners: list[Callable[[ChainUpdate], None]] = []
        self.snapshot: PendingSnapshot | None = None
        self._inclusions = InclusionTracker()
        self._trace = trace

    def publish(self, update: ChainUpdate) -> None:
        """Pass an update to every listener, after the inclusions and retractions that it implies."""
        for each in (*self._inclusions.on_update(update), update):
            for listener in list(self.listeners):
                listener(each)

    def publish_flashblock(self, arrival: FlashblockEvent) -> None:
        """Announce an executed flashblock, if `snapshot` ends with it."""
        snapshot = self.snapshot
        self._trace.on_applied(
            arrival.traceparent,
            arrival.digest,
            arrival.number,
            arrival.index,
            arrival.payload_id,
            arrival.transactions,
            time.time(),
            arrival.epoch,
            0 if snapshot is None else snapshot.header.base_fee_per_gas,
            () if snapshot is None else snapshot.transactions[snapshot.first_new_position :],
        )
        if snapshot is None or (snapshot.payload_id, snapshot.index) != (arrival.payload_id, arrival.index):
            return
        self.publish(FlashblockAppended(snapshot))

    def publish_head_change(self, change: HeadChange, head: ChainBlock) -> None:
        """Announce that `head` became the head, unless it already was."""
        if change.added or change.removed:
            self.publish(HeadChanged(change.removed, change.added, None if change.added else head))
            for block in change.added:
                self._trace.on_sealed(block.number, block.transaction_hashes(), time.time())

    def publish_invalidation(self, invalidation: InvalidateAction) -> None:
        """Stop serving a replaced block as `pending`, and announce that it was replaced."""
        if self.snapshot is not None and self.snapshot.number >= invalidation.number:
            self.snapshot = None
        self.publish(BlockInvalidated(invalidation))
