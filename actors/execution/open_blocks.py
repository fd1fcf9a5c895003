"""Which of the blocks that an execution client follows by flashblocks may still be sealed."""

from typing import NamedTuple

from flashblocks.actors.execution.eras import Eras
from flashblocks.execution.chain.chain import Chain, HeadChange
from flashblocks.execution.chain.flashblock_executor import FlashblockExecutor, FollowedBlock
from flashblocks.wire.payload_id import payload_era


class _Tip(NamedTuple):
    """The last flashblock of a followed block."""

    payload_id: bytes
    last_index: int


class OpenBlocks:
    """The executor's blocks above the head, without those that a rewind or a reorg has discarded.

    The executor keeps discarded blocks, because the head may return to their branch. A block that a reorg has discarded
    is open again once it gets another flashblock, or the head advances.
    """

    def __init__(self, chain: Chain, executor: FlashblockExecutor, eras: Eras) -> None:
        self._chain = chain
        self._executor = executor
        self._eras = eras
        self._discarded_tips: set[_Tip] = set()

    def on_head_change(self, change: HeadChange) -> None:
        """Discard every followed block if the change has removed blocks from the chain."""
        discarded = self._executor.blocks() if change.removed else ()
        self._discarded_tips = {_Tip(followed.payload_id, followed.last_index) for followed in discarded}

    def all(self) -> list[FollowedBlock]:
        """Return the open blocks of all branches, newest last."""
        return [
            followed
            for followed in self._executor.blocks()
            if followed.number > self._chain.head.number
            and payload_era(followed.payload_id) == self._eras.current
            and (followed.payload_id, followed.last_index) not in self._discarded_tips
        ]

    def pending(self) -> list[FollowedBlock]:
        """Return the newest payload on top of the head, and its descendants: flashblocks can arrive before a seal."""
        by_parent = {followed.parent_hash: followed for followed in self.all() if followed.steps}
        blocks = []
        parent_hash = self._chain.head.hash
        while (followed := by_parent.pop(parent_hash, None)) is not None:
            blocks.append(followed)
            parent_hash = followed.steps[-1].block_hash
        return blocks
