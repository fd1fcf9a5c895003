"""The pending block that the rpc-node serves, and the notification of listeners about chain updates."""

from __future__ import annotations

import time
from collections.abc import Callable

from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import HeadChange
from flashblocks.rpc_node.actions import InvalidateAction
from flashblocks.rpc_node.chain_updates import BlockInvalidated, ChainUpdate, FlashblockAppended, HeadChanged
from flashblocks.rpc_node.events import FlashblockEvent
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.tracing.rpc_node_spans import PendingTrace

PUBLISHED_SNAPSHOTS_MAX = 8


class UpdatePublisher:
    """Holds the newest snapshot of an open block, and passes chain updates to `listeners`, in order.

    The last published snapshot of each recent block is kept, so that its logs can be retracted if it is replaced.
    """

    def __init__(self, trace: PendingTrace) -> None:
        self.listeners: list[Callable[[ChainUpdate], None]] = []
        self.snapshot: PendingSnapshot | None = None
        self._published: dict[int, PendingSnapshot] = {}
        self._trace = trace

    def publish(self, update: ChainUpdate) -> None:
        """Pass an update to every listener."""
        for listener in list(self.listeners):
            listener(update)

    def publish_flashblock(self, arrival: FlashblockEvent) -> None:
        """Announce an executed flashblock, if `snapshot` ends with it."""
        self._trace.on_applied(
            arrival.traceparent,
            arrival.digest,
            arrival.number,
            arrival.index,
            arrival.payload_id,
            arrival.transactions,
            time.time(),
        )
        snapshot = self.snapshot
        if snapshot is None or (snapshot.payload_id, snapshot.index) != (arrival.payload_id, arrival.index):
            return
        self._published.pop(snapshot.number, None)
        self._published[snapshot.number] = snapshot
        while len(self._published) > PUBLISHED_SNAPSHOTS_MAX:
            del self._published[next(iter(self._published))]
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
        self.publish(BlockInvalidated(invalidation, self._published.pop(invalidation.number, None)))
