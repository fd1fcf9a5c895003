"""The rules of the commit path that depend on the kind of rollup-boost.

| | Ours | Upstream's |
|---|---|---|
| a flashblock | is validated, and has the open block's next index | is not executed, and any build starts at index 0 |
| a payload | is exactly the committed flashblocks | may add transactions, or be the fallback EL's block |
| after a failover | resumes the open block | starts a new build, so the conductor finishes the open block |
"""

from __future__ import annotations

from collections import deque
from typing import Final

from flashblocks.conductor.actions import Payload
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.external_build import PartialBlock, extend, next_frame, repeats_open_block
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.replicated_state.state import OpenBlock
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import FlashblockFrame

WAITING_FLASHBLOCKS_MAX: Final = 16
"""Beyond this the oldest is dropped. That loses no transaction, because the next flashblock then includes it."""


class BuiltInStrategy:
    """The rules for our rollup-boost. The class also documents the interface."""

    may_extend = False
    """Whether a payload need only begin with the committed transactions. The rest becomes a last flashblock."""
    builder_resumes = False
    """Whether the builder continues an open block that the conductor finishes, instead of it being sealed at once."""

    def __init__(self, router: FlashblockRouter) -> None:
        self._router = router

    def on_flashblock(self, frame: FlashblockFrame, epoch: int | None, finalized_number: int) -> bool:
        """Handle a flashblock from rollup-boost, and return whether it waits for `next_flashblock`.

        `epoch` is the one in which it may be committed, or None.
        """
        self._router.on_submitted(frame, finalized_number, rewinding=epoch is None)
        return False

    def next_flashblock(self, epoch: int) -> FlashblockFrame | None:
        """Return a waiting flashblock, fitted to the open block. Ours never wait."""
        return None

    def has_streamed(self, payload: Payload) -> bool:
        """Return whether no flashblock of this payload is still on its way."""
        return True

    def is_trusted(self, payload: Payload, block: OpenBlock | None, epoch: int | None) -> bool:
        """Return whether comparing the op-node's payload with the open block is enough.

        If so, an equal payload is valid, and after the rejection of another the op-node submits the open block.
        """
        if block is None or block.number != payload.number:
            return False
        # An earlier leader's rollup-boost may be upstream's.
        return block.entries[0].epoch == epoch or block.block_hash != payload.block_hash

    def can_resume(self, block: OpenBlock) -> bool:
        """Return whether a sequencer that starts now would continue the open block."""
        return block.block_hash != OMITTED_HASH


class UpstreamStrategy:
    """The rules for upstream's rollup-boost. `BuiltInStrategy` documents the interface."""

    may_extend = True
    builder_resumes = True

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._streamed: PartialBlock | None = None
        self._epoch: int | None = None
        """The epoch in which the streamed build began. A build from before a failover or a rewind is stale."""
        self._waiting: deque[PartialBlock] = deque(maxlen=WAITING_FLASHBLOCKS_MAX)

    def on_flashblock(self, frame: FlashblockFrame, epoch: int | None, finalized_number: int) -> bool:
        """Add a flashblock to the streamed block, and queue the result."""
        if frame.index == 0 and epoch != self._epoch:
            self._epoch = epoch
            self._waiting.clear()
        is_current = epoch is not None and epoch == self._epoch
        self._streamed = extend(self._streamed, decode_body(frame.body)) if is_current else None
        if self._streamed is not None:
            self._waiting.append(self._streamed)
        return bool(self._waiting)

    def next_flashblock(self, epoch: int) -> FlashblockFrame | None:
        """Return what the oldest waiting block adds to the open block. Blocks that do not continue it are dropped."""
        state = self._context.raft_status.replicated_state
        while self._waiting:
            block = self._waiting.popleft()
            is_wanted = epoch == self._epoch and not repeats_open_block(state, block)
            if is_wanted and (frame := next_frame(state, block)) is not None:
                return frame
        return None

    def has_streamed(self, payload: Payload) -> bool:
        """Return whether the stream has brought as many transactions as the payload has."""
        block = self._streamed
        if block is None or block.base.parent_hash != payload.parent_hash:
            return False
        return len(block.diff.transactions) + (block.diff.post_exec_tx is not None) >= payload.transaction_count

    def is_trusted(self, payload: Payload, block: OpenBlock | None, epoch: int | None) -> bool:
        """Return False: this rollup-boost validates no flashblock, and does not know which were committed."""
        return False

    def can_resume(self, block: OpenBlock) -> bool:
        """Return False: every build starts with the op-node's attributes alone."""
        return False


SealingStrategy = BuiltInStrategy | UpstreamStrategy
