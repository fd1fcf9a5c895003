"""`conductor_overrideLeader`: let this group lead without a quorum, and rejoin the quorum afterwards.

While an override is active, this node uses a standalone copy of the state machine. Flashblocks and blocks are validated
by the same rules and published in the last quorum's epoch, continuing the stream, so any later leader's claim fences
them. They have no durability guarantee, because only this process has them.

When a quorum returns, its leader transfers leadership to this node before claiming an epoch (`epoch_claim`), and the
standalone blocks are committed under this node's claim (`rejoin`). If another node claims anyway, the quorum wins.

    OFF -> STARTING -> ACTIVE                           the operator sets it; back to OFF if there is a quorum
    ACTIVE -> STOPPING -> OFF                           the operator clears it; the standalone blocks are kept
    [ACTIVE -> STOPPING ->] OFF -> REJOINING -> OFF     a quorum has accepted this node's claim
    REJOINING -> ACTIVE                                 the quorum is lost again, and the override was active
    any -> OFF                                          a quorum has committed something else
"""

from collections import deque
from enum import Enum, auto

from flashblocks.conductor.actions import (
    CompleteOperatorRequestAction,
    OpenStandaloneAction,
    OverrideTransition,
    SelectStateAction,
    StopSequencerAction,
)
from flashblocks.conductor.adoption import AdoptionEvent
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import (
    OverrideRequestedEvent,
    QuorumChangedEvent,
    StandaloneOpenedEvent,
    StopSequencerResultEvent,
)
from flashblocks.conductor.rejoin import QuorumRejoin, RejoinResult
from flashblocks.replicated_state.commands import ChainRewound, EpochClaimed, StateChange


class OverrideState(Enum):
    """Where a leader override stands. The control loop runs only in OFF and ACTIVE."""

    OFF = auto()
    STARTING = auto()
    ACTIVE = auto()
    STOPPING = auto()
    REJOINING = auto()


class LeaderOverride:
    """One conductor's leader override. An operator's request waits while the state is changing."""

    def __init__(self, context: StepContext) -> None:
        self.state = OverrideState.OFF
        self.is_set = False
        """The operator's last setting, until the override ends. With a quorum, it changes only what the RPC reports."""
        self._context = context
        self._slot: RequestSlot[OpenStandaloneAction | StopSequencerAction] = RequestSlot(context)
        self._requests: deque[OverrideRequestedEvent] = deque()
        self._token: int | None = None  # of the request that is being carried out
        self._claim: EpochClaimed | None = None  # this node's, in which the standalone blocks are to be committed
        self._is_interrupted = False  # whether it was active until that claim
        self.rejoin = QuorumRejoin(context)

    @property
    def holds_control_loop(self) -> bool:
        """Whether the sequencer must be left alone: the state is changing, or a quorum is about to return."""
        raft_status = self._context.raft_status
        is_settled = self.state in (OverrideState.OFF, OverrideState.ACTIVE)
        return not is_settled or (raft_status.standalone and raft_status.is_raft_leader)

    def on_requested(self, request: OverrideRequestedEvent) -> None:
        """Queue an operator's request."""
        self._requests.append(request)

    def advance(self) -> bool:
        """Take the next step that need not wait, and return whether it has changed the state in effect."""
        if self._claim is not None and self.state is OverrideState.ACTIVE:
            self._is_interrupted = True
            self._stop()
        elif self._claim is not None and self.state is OverrideState.OFF:
            self.state = OverrideState.REJOINING
            self.rejoin.start()
        if self.state is OverrideState.REJOINING and self._on_rejoin_result(self.rejoin.advance()):
            return True
        while self._requests and self.state in (OverrideState.OFF, OverrideState.ACTIVE) and self._claim is None:
            self._begin(self._requests.popleft())
        return False

    def _begin(self, request: OverrideRequestedEvent) -> None:
        self._token = request.token
        self.is_set = request.is_set
        if request.is_set and self.state is OverrideState.OFF:
            self.state = OverrideState.STARTING
            self._slot.send(OpenStandaloneAction())
        elif not request.is_set and self.state is OverrideState.ACTIVE:
            self._stop()
        else:
            self._respond()

    def _stop(self) -> None:
        self.state = OverrideState.STOPPING
        self._slot.send(StopSequencerAction())

    def _respond(self, error: str | None = None) -> None:
        if self._token is not None:
            self._context.emit(CompleteOperatorRequestAction(self._token, error))
            self._token = None

    # Each of the following methods that returns True has changed the state in effect, which ends the step.

    def on_result(self, event: StandaloneOpenedEvent | StopSequencerResultEvent) -> bool:
        """Continue after the standalone state was opened, or the sequencer stopped, if this part asked for that."""
        if not self._slot.complete(event.request):
            return False
        self.state = OverrideState.OFF
        if isinstance(event, StopSequencerResultEvent):
            self._respond()
            self._context.emit(SelectStateAction(OverrideTransition.SUSPENDED))
            return True
        self._respond(event.error)
        return event.ok and self._lead_standalone()

    def _lead_standalone(self) -> bool:
        context = self._context
        standalone = context.raft_status.standalone_chain
        if standalone is None:
            return False
        self.state = OverrideState.ACTIVE
        state = standalone.state
        claim: StateChange = EpochClaimed(state.epoch, context.node)
        if state.rewind_count > context.raft_status.replicated_state.rewind_count:  # at the end of this node's log
            rewind = state.rewinds[-1]
            claim = ChainRewound(state.epoch, context.node, rewind.number, rewind.block_hash, rewind.reason)
        context.emit(SelectStateAction(OverrideTransition.STARTED, claim))
        return True

    def on_quorum_changed(self, event: QuorumChangedEvent) -> bool:
        """Handle a change that Raft committed. The standalone state covers it, unless the quorum has diverged."""
        standalone = self._context.raft_status.standalone_chain
        assert standalone is not None
        change = event.change
        if not self.rejoin.on_committed(change):
            return self._end(SelectStateAction(OverrideTransition.OUTVOTED, change, event.replayed))
        is_new_epoch = isinstance(change, EpochClaimed | ChainRewound) and change.epoch > standalone.state.epoch
        if is_new_epoch and not event.replayed:
            self._claim = EpochClaimed(change.epoch, change.node)
        return False

    def on_rejoin_event(self, event: AdoptionEvent) -> bool:
        """Continue after an event that `rejoin` awaits."""
        return self._on_rejoin_result(self.rejoin.on_result(event))

    def _on_rejoin_result(self, result: RejoinResult) -> bool:
        if result is RejoinResult.UNDECIDED:
            return False
        if result is RejoinResult.FINISHED:
            return self._end(SelectStateAction(OverrideTransition.REJOINED, self._claim))
        was_active, self._is_interrupted = self._is_interrupted, False
        self.state = OverrideState.OFF
        self._claim = None
        return was_active and self._lead_standalone()

    def _end(self, action: SelectStateAction) -> bool:
        self._slot.abandon()
        self.rejoin = QuorumRejoin(self._context)
        self._respond()
        self.state = OverrideState.OFF
        self.is_set = self._is_interrupted = False
        self._claim = None
        self._context.emit(action)
        return True
