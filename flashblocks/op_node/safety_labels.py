"""Safe and finalized heads of a chain without a batcher, based on how deep a block's L1 origin is.

On a real chain a block is safe once its batch is on L1, and finalized once that L1 block is finalized. The simulated L1
assumes that batches are posted, so both labels depend only on the depth of the origin. In fact, blocks here are final
as soon as they are committed.
"""

from collections import deque
from typing import Final

from flashblocks.op_node.references import L2BlockRef

SAFE_DEPTH_L1_BLOCKS: Final = 2
FINALIZED_DEPTH_L1_BLOCKS: Final = 64
ORIGINS_TRACKED_MAX: Final = 256


class SafetyLabels:
    """Tracks the safe and finalized blocks as the head advances. Neither decreases except in a rewind."""

    def __init__(self, genesis: L2BlockRef) -> None:
        self.safe = genesis
        self.finalized = genesis
        self._recent: deque[L2BlockRef] = deque(maxlen=ORIGINS_TRACKED_MAX)  # the last L2 block of each L1 origin

    def restore(self, safe: L2BlockRef | None, finalized: L2BlockRef | None) -> None:
        """Restore the labels that the execution client stored before a restart."""
        if safe is not None and safe.number > self.safe.number:
            self.safe = safe
        if finalized is not None and finalized.number > self.finalized.number:
            self.finalized = finalized

    def rewind_to(self, head: L2BlockRef) -> None:
        """Cap both labels at `head` after a rewind."""
        self.safe = min(self.safe, head, key=lambda block: block.number)
        self.finalized = min(self.finalized, head, key=lambda block: block.number)

    def on_head(self, head: L2BlockRef, l1_head_number: int) -> None:
        """Record a new head, which replaces any earlier head at that height, and advance the labels."""
        recent = self._recent
        while recent and (recent[-1].number >= head.number or recent[-1].l1_origin == head.l1_origin):
            recent.pop()
        self._recent.append(head)
        self.safe = self._newest(self.safe, l1_head_number - SAFE_DEPTH_L1_BLOCKS)
        self.finalized = self._newest(self.finalized, l1_head_number - FINALIZED_DEPTH_L1_BLOCKS)

    def _newest(self, current: L2BlockRef, origin_max: int) -> L2BlockRef:
        for block in reversed(self._recent):
            if block.number <= current.number:
                break
            if block.l1_origin.number <= origin_max:
                return block
        return current
