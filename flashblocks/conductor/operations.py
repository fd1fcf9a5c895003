"""Run the operations that the control table prescribes: start the sequencer, stop it, and transfer leadership."""

import math
from enum import Enum, auto
from typing import Final

from flashblocks.conductor import actions, events
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.control_table import ControlState, Operation, PlannedOperation
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.op_node_sync import OpNodeSync, SyncPhase, SyncResult
from flashblocks.conductor.sealing import ENGINE_BEHIND, Sealer
from flashblocks.conductor.successors import Successor

ALREADY_RUNNING: Final = "sequencer already running"
NOT_RUNNING: Final = "sequencer not running"
STALE_HEAD_ERRORS: Final = ("block hash does not match", "no prestate", ENGINE_BEHIND)
TRANSFER_S_MAX: Final = 0.5
CONTROL_LOOP_TOKEN: Final = 0
"""The token of leadership transfers that the control loop requests itself."""


class StartPhase(Enum):
    """Progress of a sequencer start. If the op-node is not at the committed head, it is synced and asked once more.

    Each request is preceded by finishing the open block, if the sequencer would not resume it.
    """

    IDLE = auto()
    AWAITING_PUSH = auto()
    """Blocks are on their way to the op-node, so the first request would fail."""
    FIRST_REQUEST = auto()
    AWAITING_SYNC = auto()
    SECOND_REQUEST = auto()


class OperationRunner:
    """Run one control operation at a time and report its outcome to `control`."""

    def __init__(self, context: StepContext, control: ControlState, sync: OpNodeSync, sealer: Sealer) -> None:
        self.transfers = TransferQueue(context)
        self._context = context
        self._control = control
        self._sync = sync
        self._sealer = sealer
        self._start_phase = StartPhase.IDLE
        self._start_slot: RequestSlot[actions.StartSequencerAction] = RequestSlot(context)
        self._stop_slot: RequestSlot[actions.StopSequencerAction] = RequestSlot(context)

    def run_control_table(self, successor: str | None) -> None:
        """Start the operation that the control table prescribes. A transfer never waits for the op-node."""
        control = self._control
        awaits_op_node = self._start_phase is not StartPhase.IDLE or self._stop_slot.in_flight
        awaits_sync = self._start_phase in (StartPhase.AWAITING_PUSH, StartPhase.AWAITING_SYNC)
        if (awaits_op_node and successor is not None) or (
            awaits_sync and control.prescribe(successor).operation is not Operation.START
        ):
            self._abandon()
        if not control.is_steady and (planned := control.next_operation(self._context.now, successor)) is not None:
            self._begin(planned)
            self.advance_transfers()

    def check_invariants(self) -> None:
        """Assert that a start is in progress exactly when the control loop expects one."""
        assert (self._start_phase is not StartPhase.IDLE) == self._is_running(Operation.START)

    def _is_running(self, operation: Operation) -> bool:
        in_progress = self._control.in_progress
        return in_progress is not None and in_progress.operation is operation

    def _begin(self, planned: PlannedOperation) -> None:
        self._context.emit(actions.RecordOperationStartAction(planned))
        match planned.operation:
            case Operation.START if self._sync.phase is SyncPhase.FAST_PUSHING:
                self._start_phase = StartPhase.AWAITING_PUSH
            case Operation.START:
                self._request_start(StartPhase.FIRST_REQUEST)
            case Operation.STOP:
                self._stop_slot.send(actions.StopSequencerAction())
            case _:
                self.transfers.enqueue(events.TransferRequestedEvent(CONTROL_LOOP_TOKEN, planned.target))

    def _finish(self, ok: bool, *, timed_out: bool = False) -> None:
        context = self._context
        in_progress = self._control.in_progress
        assert in_progress is not None
        self._start_phase = StartPhase.IDLE
        self._control.on_operation_finished(context.now, ok, context.random(), timed_out=timed_out)
        context.emit(actions.RecordOperationEndAction(in_progress, ok))

    def _abandon(self) -> None:
        """Stop waiting for a start or a stop. The next poll shows whether it took effect."""
        in_progress = self._control.in_progress
        assert in_progress is not None
        if self._stop_slot.in_flight:
            self._context.emit(actions.CancelStopSequencerAction())
        self._stop_slot.abandon()
        self._start_slot.abandon()
        self._sealer.abandon_result()
        self._start_phase = StartPhase.IDLE
        self._control.abandon_operation()
        self._context.emit(actions.RecordOperationEndAction(in_progress, False))

    # Starting the sequencer

    def _request_start(self, phase: StartPhase) -> None:
        self._start_phase = phase
        if self._sealer.must_finish_open_block:
            self._sealer.finish_open_block()
        else:
            self._start_slot.send(actions.StartSequencerAction(self._context.raft_status.replicated_state.head_hash))

    def on_open_block_finished(self, error: str | None) -> None:
        """Continue the start once the op-node has the block that the conductor has sealed."""
        if error is None:
            self._start_phase = StartPhase.AWAITING_PUSH
            self._sync.sync_now()
        else:
            self._on_start_failed(error, timed_out=False)

    def on_start_result(self, event: events.StartSequencerResultEvent) -> None:
        """Finish the start, or sync the op-node if the first request found it at another head."""
        if not self._start_slot.complete(event.request):
            return
        if event.error is None or ALREADY_RUNNING in event.error:
            self._finish(True)
        else:
            self._on_start_failed(event.error, timed_out=event.timed_out)

    def _on_start_failed(self, error: str, *, timed_out: bool) -> None:
        stale_head = not timed_out and any(text in error for text in STALE_HEAD_ERRORS)
        if stale_head and self._start_phase is StartPhase.FIRST_REQUEST:
            self._start_phase = StartPhase.AWAITING_SYNC
            self._sync.sync_now()
        else:
            self._finish(False, timed_out=timed_out)

    def on_sync_result(self, result: SyncResult) -> None:
        """Continue a start that is waiting for the op-node to reach the committed head."""
        match self._start_phase, result:
            case StartPhase.AWAITING_PUSH, SyncResult.IN_SYNC:
                self._request_start(StartPhase.FIRST_REQUEST)
            case StartPhase.AWAITING_SYNC, SyncResult.IN_SYNC:
                self._request_start(StartPhase.SECOND_REQUEST)
            case StartPhase.AWAITING_PUSH | StartPhase.AWAITING_SYNC, SyncResult.FAILED:
                self._finish(False)

    # Stopping the sequencer

    def on_stop_result(self, event: events.StopSequencerResultEvent, *, op_node_up: bool) -> None:
        """Finish the stop. A dead op-node counts as stopped."""
        if not self._stop_slot.complete(event.request):
            return
        stopped = event.ok or not op_node_up
        if self._is_running(Operation.STOP_AND_TRANSFER):
            self._control.on_active(not stopped)
            self._finish(True)
        else:
            self._finish(stopped)

    def cancel_stop(self) -> None:
        """Abandon a stop in progress, so that a new leader does not wait for a hung op-node to time out."""
        if self._is_running(Operation.STOP):
            self._abandon()

    # Transferring leadership

    def advance_transfers(self) -> None:
        """Start the next queued transfer, and finish the requests that need none."""
        for token, ok in self.transfers.advance():
            self._on_transfer_finished(token, ok)

    def on_transfer_result(self, event: events.TransferResultEvent, *, moved: bool) -> None:
        """Finish the transfer in flight. `moved` is whether this node no longer leads."""
        self._on_transfer_finished(self.transfers.complete(event.request), moved)

    def _on_transfer_finished(self, token: int, ok: bool) -> None:
        if token != CONTROL_LOOP_TOKEN:
            self._context.emit(actions.CompleteTransferRequestAction(token, ok))
        elif ok and self._is_running(Operation.STOP_AND_TRANSFER):
            # Transfer first, then stop: the op-node can no longer commit, so the successor need not wait for it.
            self._stop_slot.send(actions.StopSequencerAction())
        else:
            self._finish(ok)


class TransferQueue:
    """Queue of leadership transfers requested by the control loop or by operators, run one at a time."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._requests: list[events.TransferRequestedEvent] = []
        self._slot: RequestSlot[actions.TransferLeadershipAction] = RequestSlot(context)

    @property
    def no_eligible_target(self) -> bool:
        """Whether all connected voters are known to be paused or unhealthy, so that a transfer needs a target."""
        ranked = ranked_successors(self._context)
        return bool(ranked) and ranked[0].readiness is Readiness.UNABLE

    @property
    def has_own_request(self) -> bool:
        """Whether a transfer of the control loop is queued or in flight."""
        return any(request.token == CONTROL_LOOP_TOKEN for request in self._requests)

    @property
    def current_token(self) -> int:
        """The token of the transfer in flight."""
        return self._requests[0].token

    def enqueue(self, request: events.TransferRequestedEvent) -> None:
        """Add a transfer request to the queue."""
        self._requests.append(request)

    def advance(self) -> list[tuple[int, bool]]:
        """Start the next transfer. Return (token, ok) for each request that finished without needing one."""
        finished: list[tuple[int, bool]] = []
        while self._requests and not self._slot.in_flight:
            target = self._requests[0].target
            not_leader = not self._context.raft_status.is_raft_leader
            if not_leader or (target is None and self.no_eligible_target):
                finished.append((self._requests.pop(0).token, not_leader))
                continue
            if target is None and (ranked := ranked_successors(self._context)):
                target = ranked[0].node
            may_step_down = self.current_token == CONTROL_LOOP_TOKEN
            self._slot.send(actions.TransferLeadershipAction(target, TRANSFER_S_MAX, may_step_down=may_step_down))
        return finished

    def complete(self, request: actions.TransferLeadershipAction) -> int:
        """Remove the transfer in flight from the queue and return its token."""
        awaited = self._slot.complete(request)
        assert awaited, "a transfer is never abandoned"
        return self._requests.pop(0).token


def is_stopped(error: str | None) -> bool:
    """Return whether the sequencer is stopped, given the error from a stop request (None on success)."""
    return error is None or NOT_RUNNING in error


def ranked_successors(context: StepContext) -> list[Successor]:
    """Return all other connected voters, best first."""
    state = context.raft_status.replicated_state
    is_at_rewind = bool(state.rewinds) and state.rewinds[-1].number == state.head_number
    discarded_above = state.head_number if is_at_rewind else math.inf
    return context.peers.ranked_successors(context.raft_status.voters, discarded_above)
