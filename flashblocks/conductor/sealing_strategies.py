"""The rules of the commit path that depend on the kind of rollup-boost.

| | Ours | Upstream's |
|---|---|---|
| a flashblock | is validated, and has the open block's next index | is not executed, and any build starts at index 0 |
| a payload | is exactly the committed flashblocks | may add transactions, or be the fallback EL's block |
| after a failover | resumes the open block | starts a new build, so the conductor finishes the open block |
| a block without flashblocks | is announced | is not, and sets the health status to 206 |
| a block's size | is bounded by its gas | is bounded by the calls that carry it |

Behind upstream's, flashblocks are published only while the conductor could have them rebuilt and hand the result to the
op-node. Later ones wait for the op-node's payload. If that has them, the op-node has the block and gossips it, so they
are published. Otherwise the block is sealed with the streamed transactions that fit.

Once a builder's flashblocks have been withdrawn, its next ones wait for the payload too, until it has built a valid
block. It would otherwise repeat its error in every attempt at that height, and the chain would stand still.
"""

from collections import deque
from typing import Final

from flashblocks.conductor.actions import Payload, QueryRollupBoostAction
from flashblocks.conductor.block_size import OP_NODE_BODY_BYTES_MAX, ROLLUP_BOOST_BODY_BYTES_MAX, count_fitting, fits
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import RollupBoostHealthEvent
from flashblocks.conductor.external_build import (
    PartialBlock,
    added_transactions,
    confirms_results,
    extend,
    from_payload,
    has_same_results,
    next_frame,
    repeats_open_block,
)
from flashblocks.conductor.flashblock_router import FlashblockRouter
from flashblocks.conductor.health import ROLLUP_BOOST_HEALTHY
from flashblocks.conductor.op_node_sync import OpNodeSync
from flashblocks.conductor.upstream_health import UpstreamHealth
from flashblocks.replicated_state.state import CommittedFlashblocks
from flashblocks.replicated_state.state_machine import FLASHBLOCKS_PER_BLOCK_MAX
from flashblocks.wire.dialects import is_resumable
from flashblocks.wire.engine import envelope_from_bytes, has_only_deposits
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

WAITING_FLASHBLOCKS_MAX: Final = 16
"""Beyond this the oldest is dropped. That loses no transaction, because the next flashblock then includes it."""
STREAMED_FLASHBLOCKS_MAX: Final = FLASHBLOCKS_PER_BLOCK_MAX - 16
"""Leaves room for the flashblocks that complete the block."""
DISTRUST_S: Final = 60.0
"""How long flashblocks are withheld once rollup-boost has passed over the builder's block.

A block that equals the stream does not end `dry_run` at once, because both clients may have built the same.
"""


class BuiltInStrategy:
    """The rules for our rollup-boost. The class also documents the interface."""

    may_extend = False
    """Whether a payload need only begin with the committed transactions. The rest becomes a last flashblock."""
    builder_resumes = False
    """Whether the builder continues an open block that the conductor finishes, instead of it being sealed at once."""
    streamed_bytes = 0
    """The size of the transactions that were streamed for the next block, whether they are committed or not."""

    def __init__(self, router: FlashblockRouter) -> None:
        self._router = router
        self.is_stream_idle = False
        """Whether no flashblock is expected before the next block is sealed."""

    def on_health(self, event: RollupBoostHealthEvent) -> None:
        """Note what a health report says about the stream."""
        if event.request is None:
            self.is_stream_idle = event.no_flashblocks

    def on_flashblock(self, frame: FlashblockFrame, epoch: int | None, finalized_number: int) -> bool:
        """Handle a flashblock from rollup-boost, and return whether it waits for `next_flashblock`.

        `epoch` is the one in which it may be committed, or None.
        """
        self._router.on_submitted(frame, finalized_number, rewinding=epoch is None)
        return False

    def next_flashblock(self, epoch: int) -> FlashblockFrame | None:
        """Return a waiting flashblock, fitted to the open block. Ours never wait."""
        return None

    def on_payload(self, payload: Payload) -> None:
        """Note a payload that rollup-boost has returned to the op-node, once its flashblocks have arrived."""

    def on_withdrawal(self, block: CommittedFlashblocks) -> None:
        """Note that the open block is being withdrawn."""

    def has_streamed(self, payload: Payload) -> bool:
        """Return whether no flashblock of this payload is still on its way."""
        return True

    def can_hand_over(self, payload: Payload) -> bool:
        """Return whether a block that the conductor has had built is small enough to reach the op-node."""
        return True

    def fitting_transactions(self) -> tuple[bytes, ...]:
        """Return the transactions that still fit into the open block, if the streamed block is too large."""
        return ()

    def is_trusted(self, payload: Payload, block: CommittedFlashblocks | None, epoch: int | None) -> bool:
        """Return whether comparing the op-node's payload with the open block is enough.

        If so, an equal payload is valid, and after the rejection of another the op-node submits the open block.
        """
        if block is None or block.number != payload.number:
            return False
        # An earlier leader's rollup-boost may be upstream's.
        return block.entries[0].epoch == epoch or block.block_hash != payload.block_hash

    def can_resume(self, block: CommittedFlashblocks) -> bool:
        """Return whether a sequencer that starts now would continue the open block."""
        return is_resumable(block.block_hash)


class UpstreamStrategy:
    """The rules for upstream's rollup-boost. `BuiltInStrategy` documents the interface."""

    may_extend = True
    builder_resumes = True

    def __init__(self, context: StepContext, health: UpstreamHealth, sync: OpNodeSync) -> None:
        self._context = context
        self._health = health
        self._sync = sync
        self._streamed: PartialBlock | None = None
        self._epoch: int | None = None
        """The epoch in which the streamed build began. A build from before a failover or a rewind is stale."""
        self._waiting: deque[PartialBlock] = deque(maxlen=WAITING_FLASHBLOCKS_MAX)
        self._fitted_index: int | None = None
        """The index in the open block of the streamed build's first proposed flashblock."""
        self._oversized_on: bytes | None = None
        """The parent of the streamed block, once that is too large to be published."""
        self._submitted: tuple[bytes, ...] = ()
        """The transactions of the op-node's payload, if that has all streamed ones."""
        self._verdict_query: RequestSlot[QueryRollupBoostAction] = RequestSlot(context)
        self.execution_mode = ""
        """What rollup-boost's debug port reports; empty if unknown."""
        self._fallback_preferred_at: float | None = None
        """When rollup-boost last returned the fallback EL's block although it had a valid one from the builder."""
        self.is_builder_faulty = False
        """Whether flashblocks of this group's builder were withdrawn, and it has built no valid block since."""

    @property
    def withholds_flashblocks(self) -> bool:
        """Whether the builder's blocks are not used, so that only sealed blocks are published."""
        is_passed_over = self._fallback_preferred_at is not None or self.execution_mode not in ("", "enabled")
        return is_passed_over or self.is_builder_faulty

    @property
    def is_stream_idle(self) -> bool:
        """Whether the current build has no committed flashblock, as with `noTxPool`, or has no room for more."""
        state = self._context.raft_status.replicated_state
        first = self._fitted_index if self._epoch == state.epoch else None  # a build of an earlier epoch has ended
        is_streaming = state.open_block is not None and first is not None and state.open_block.last_index >= first
        return self.withholds_flashblocks or self._is_oversized or not is_streaming

    @property
    def streamed_bytes(self) -> int:
        """The size of the streamed block's transactions."""
        block = self._streamed
        if block is None or block.base.parent_hash != self._context.raft_status.replicated_state.head_hash:
            return 0
        return sum(map(len, block.payload_transactions))

    @property
    def _is_oversized(self) -> bool:
        return self._oversized_on == self._context.raft_status.replicated_state.head_hash

    @property
    def _body_bytes_max(self) -> int:
        return OP_NODE_BODY_BYTES_MAX if self._sync.pushes_are_queued else ROLLUP_BOOST_BODY_BYTES_MAX

    def _may_publish(self, block: PartialBlock) -> bool:
        is_submitted = self._submitted[: len(block.diff.transactions)] == block.diff.transactions
        return is_submitted or fits(block.payload_transactions, self._body_bytes_max)

    def on_execution_mode(self, mode: str) -> None:
        """Record a new execution mode."""
        self.execution_mode = mode
        self._fallback_preferred_at = None

    def on_health(self, event: RollupBoostHealthEvent) -> None:
        """Note why rollup-boost has returned another block than the streamed one."""
        if event.request is not None and self._verdict_query.complete(event.request):
            if event.status == ROLLUP_BOOST_HEALTHY:
                self._fallback_preferred_at = self._context.now
            else:
                self._health.trust_partial()

    def on_payload(self, payload: Payload) -> None:
        """Compare the payload with the stream, which shows whether the builder works and is used."""
        context = self._context
        if payload.parent_hash != context.raft_status.replicated_state.head_hash:
            return  # a retry, after the conductor has sealed another block
        envelope = envelope_from_bytes(payload.body)
        transactions = envelope.payload.transactions
        block = self._streamed
        if block is not None and self.is_builder_faulty:
            self.is_builder_faulty = not _shows_working_builder(block, from_payload(envelope))
        is_streamed = block is not None and block.base.parent_hash == payload.parent_hash
        streamed = block.diff.transactions if block is not None and is_streamed else ()
        has_stream = transactions[: len(streamed)] == streamed
        self._submitted = transactions if has_stream else ()
        if self._is_oversized:
            return  # the size explains another block, so the builder is not at fault
        if not has_stream:
            self._verdict_query.send(QueryRollupBoostAction())  # 200 means that getPayload had the builder's block
        elif not is_streamed and not has_only_deposits(transactions):
            self._health.trust_partial()
            context.emit(QueryRollupBoostAction())  # until the next poll, the stream would stay silent
        elif not has_only_deposits(streamed) and context.now - (self._fallback_preferred_at or 0.0) > DISTRUST_S:
            self._fallback_preferred_at = None

    def on_withdrawal(self, block: CommittedFlashblocks) -> None:
        """Distrust the builder, unless the withdrawn flashblocks are all an earlier leader's."""
        if block.entries[-1].epoch == self._epoch:
            self.is_builder_faulty = True
            self._health.trust_partial()
            self._context.emit(QueryRollupBoostAction())

    def on_flashblock(self, frame: FlashblockFrame, epoch: int | None, finalized_number: int) -> bool:
        """Add a flashblock to the streamed block, and queue the result."""
        if frame.index == 0:
            self._epoch = epoch
            self._fitted_index = self._oversized_on = None
            self._submitted = ()
            self._waiting.clear()
        is_current = epoch is not None and epoch == self._epoch
        try:
            self._streamed = extend(self._streamed, decode_body(frame.body)) if is_current else None
        except WireError:  # it is too large; the payload decides what becomes of the block
            self._streamed = None
        if self._streamed is not None and not self.withholds_flashblocks:
            self._waiting.append(self._streamed)
            if not self._may_publish(self._streamed):
                self._oversized_on = self._streamed.base.parent_hash
        return bool(self._waiting)

    def next_flashblock(self, epoch: int) -> FlashblockFrame | None:
        """Return what the oldest waiting block adds to the open block. Blocks that do not continue it are dropped."""
        state = self._context.raft_status.replicated_state
        while self._waiting and self._may_publish(self._waiting[0]):
            block = self._waiting.popleft()
            is_wanted = epoch == self._epoch and not repeats_open_block(state, block)
            is_consistent = state.open_block is None or confirms_results(state.open_block, block)
            frame = next_frame(state, block) if is_wanted and is_consistent else None
            if frame is not None and frame.index < STREAMED_FLASHBLOCKS_MAX:
                self._fitted_index = frame.index if self._fitted_index is None else self._fitted_index
                return frame
        return None

    def has_streamed(self, payload: Payload) -> bool:
        """Return whether the stream has brought as many transactions as the payload has."""
        block = self._streamed
        if block is None or block.base.parent_hash != payload.parent_hash:
            return False
        return len(block.payload_transactions) >= payload.transaction_count

    def can_hand_over(self, payload: Payload) -> bool:
        """Return whether the payload is within the bound on published flashblocks."""
        return fits(envelope_from_bytes(payload.body).payload.transactions, self._body_bytes_max)

    def fitting_transactions(self) -> tuple[bytes, ...]:
        """Return the next streamed transactions. If a flashblock never fits, they would otherwise stay in the pool."""
        block, open_block = self._streamed, self._context.raft_status.replicated_state.open_block
        if block is None or open_block is None or not self._is_oversized or self._may_publish(block):
            return ()
        added = added_transactions(open_block, block)
        if not added or block.diff.post_exec_tx is not None:  # refunds are valid only for a whole flashblock
            return ()
        transactions = block.diff.transactions
        return transactions[len(transactions) - len(added) : count_fitting(transactions, self._body_bytes_max)]

    def is_trusted(self, payload: Payload, block: CommittedFlashblocks | None, epoch: int | None) -> bool:
        """Return False: this rollup-boost validates no flashblock, and does not know which were committed."""
        return False

    def can_resume(self, block: CommittedFlashblocks) -> bool:
        """Return False: every build starts with the op-node's attributes alone."""
        return False


def _shows_working_builder(streamed: PartialBlock, returned: PartialBlock) -> bool:
    """Return whether the client has confirmed the results of streamed transactions from the builder's pool."""
    first, *later = *streamed.earlier_diffs, streamed.diff
    return any(
        first.transactions != diff.transactions == returned.diff.transactions and has_same_results(diff, returned.diff)
        for diff in later
    )


SealingStrategy = BuiltInStrategy | UpstreamStrategy
