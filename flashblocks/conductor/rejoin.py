"""Commit the blocks of a leader override once a quorum has accepted this node's claim, in bounded time.

The quorum's log may contradict those blocks although it has not continued the chain. The old leader's last entries are
committed only when it returns, and a rewind that the override has carried out may never be. Subscribers have the
standalone blocks, so a rewind removes the difference first.

Blocks that the quorum keeps refusing, such as those from the future, are withdrawn by a rewind to the committed head.
"""

from enum import Enum, auto
from typing import Final

from flashblocks.conductor.actions import AdoptBlocksAction, ProposeAction
from flashblocks.conductor.adoption import AdoptionEvent, BlockAdopter
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import AdoptBlocksResultEvent, ProposalResultEvent
from flashblocks.conductor.proposals import COMMIT_S_MAX
from flashblocks.replicated_state.commands import (
    Accepted,
    BlockSealed,
    ChainRewound,
    FlashblockAppended,
    Rejected,
    RejectionReason,
    Rewind,
    StateChange,
    UnknownOutcome,
)
from flashblocks.replicated_state.standalone import StandaloneChain

RETRY_S: Final = 0.2
REFUSED_S_MAX: Final = 15.0
"""How long attempts may fail without any progress, and how long blocks from the future are awaited in total."""
CONFLICT_REASON: Final = "the blocks of a leader override are committed in place of the quorum's last entries"
REFUSED_REASON: Final = "the quorum did not accept the later blocks of a leader override"


class RejoinResult(Enum):
    """The effect of a step on the rejoin."""

    UNDECIDED = auto()
    FINISHED = auto()
    """Each standalone block is committed or withdrawn."""
    INTERRUPTED = auto()
    """This node is no longer the Raft leader."""


class QuorumRejoin:
    """The rejoin of one standalone chain. It may be interrupted and started again."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._adopter = BlockAdopter(context)
        self._rewind: RequestSlot[ProposeAction] = RequestSlot(context)
        self._conflict_number: int | None = None  # of the block in which the quorum's log differs
        self._attempt_at: float | None = None
        self._refused_s = 0.0
        self._counted_until = 0.0
        self._has_future_blocks = False

    @property
    def _standalone(self) -> StandaloneChain:
        standalone = self._context.raft_status.standalone_chain
        assert standalone is not None
        return standalone

    def on_committed(self, change: StateChange) -> bool:
        """Record a change that Raft committed, and return whether the standalone blocks can still be adopted."""
        standalone = self._standalone
        if change.node == self._context.node and change.epoch > standalone.state.epoch:
            self._counted_until = self._context.now
            if isinstance(change, ChainRewound):
                self._conflict_number = None
            elif not self._has_future_blocks:
                self._refused_s = 0.0  # an overloaded quorum commits proposals that have timed out
            return True
        if standalone.is_consistent_with(change):
            return True
        if change.epoch > standalone.state.epoch or not isinstance(change, FlashblockAppended | BlockSealed):
            return False
        # A leader without a quorum cannot get beyond one block, so a second block shows that it had one.
        self._conflict_number = self._conflict_number or change.number
        return self._conflict_number == change.number <= standalone.state.head_number

    def start(self) -> None:
        """Begin with the next `advance`. Raft's state must be in effect, in an epoch of this node."""
        self._attempt_at = self._counted_until = self._context.now
        self._refused_s = 0.0

    def advance(self) -> RejoinResult:
        """Make the next attempt if it is due."""
        context = self._context
        if self._attempt_at is None:
            return RejoinResult.UNDECIDED
        if context.now < self._attempt_at:
            context.schedule_tick(self._attempt_at)
            return RejoinResult.UNDECIDED
        self._attempt_at = None
        state = context.raft_status.replicated_state
        standalone = self._standalone
        if self._conflict_number is not None:
            return self._propose_rewind(self._conflict_number - 1, CONFLICT_REASON)
        if standalone.state.rewind_count > state.rewind_count:
            lost = standalone.state.rewinds[-1]
            return self._propose_rewind(lost.number, lost.reason)
        if self._refused_s > REFUSED_S_MAX:
            return self._propose_rewind(state.head_number, REFUSED_REASON)
        return self._on_adopted(self._adopter.start(AdoptBlocksAction(state.epoch, *standalone.state.head), standalone))

    def awaits(self, event: AdoptionEvent) -> bool:
        """Return whether the event is the result of a request in flight."""
        return self._adopter.awaits(event) or event.request is self._rewind.request

    def on_result(self, event: AdoptionEvent) -> RejoinResult:
        """Continue after an event that it `awaits`."""
        if isinstance(event, ProposalResultEvent) and isinstance(event.outcome, Rejected):
            self._has_future_blocks |= event.outcome.reason is RejectionReason.WRONG_CLOCK
        elif isinstance(event, ProposalResultEvent) and isinstance(event.outcome, UnknownOutcome):
            self._counted_until = self._context.now  # a slow link is no refusal
        if not self._rewind.complete(event.request):
            return self._on_adopted(self._adopter.on_result(event))
        assert isinstance(event, ProposalResultEvent)
        if self._refused_s > REFUSED_S_MAX and self._context.raft_status.is_raft_leader:
            return RejoinResult.FINISHED
        if not isinstance(event.outcome, Accepted):
            return self._retry()
        self._attempt_at = self._context.now
        return RejoinResult.UNDECIDED

    def _propose_rewind(self, number: int, reason: str) -> RejoinResult:
        raft_status = self._context.raft_status
        state = raft_status.replicated_state
        number = min(number, state.head_number)
        block_hash = state.hash_at(number) or self._standalone.state.hash_at(number) or b""
        rewind = Rewind(raft_status.epoch_min, self._context.node, number, block_hash, reason)
        self._rewind.send(ProposeAction(rewind, COMMIT_S_MAX))
        return RejoinResult.UNDECIDED

    def _on_adopted(self, result: AdoptBlocksResultEvent | None) -> RejoinResult:
        if result is None:
            return RejoinResult.UNDECIDED
        if result.ok:
            return RejoinResult.FINISHED
        if result.permanent and (open_block := self._context.raft_status.replicated_state.open_block) is not None:
            # Without its flashblocks, as after a restart, the standalone block can only replace the open one.
            is_payload_only = self._standalone.sealed_block(open_block.number) is None
            self._conflict_number = open_block.number if is_payload_only else None
        return self._retry()

    def _retry(self) -> RejoinResult:
        context = self._context
        if not context.raft_status.is_raft_leader:
            return RejoinResult.INTERRUPTED
        self._refused_s += max(RETRY_S, context.now - self._counted_until)
        self._counted_until = context.now
        self._attempt_at = context.now + RETRY_S
        return RejoinResult.UNDECIDED
