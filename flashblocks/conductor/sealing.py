"""The commit path: every sealed block begins with the flashblocks that were published at its height.

`Sealer` works on one block at a time, which is a payload that the op-node has submitted, or an open block that must be
finished before the sequencer starts. A step that has nothing to do is skipped:

    BUILDING -> AWAITING_TIMESTAMP -> FETCHING -> AWAITING_STREAM -> VALIDATING -> PROPOSING
    (a block that the conductor builds begins here)  (a submitted payload begins here)

A payload that is invalid, or lacks committed transactions, is replaced by a block of only the committed transactions.
If those cannot be executed either, a rewind to the head withdraws them (WITHDRAWING). No other failure does:
the next job tries again. rollup-boost stops waiting for its client after a second, but the client goes on executing, so
a later attempt finds the result.

The flashblocks are also withdrawn if their transactions have other results than were published. A valid payload with
exactly those transactions shows that. The roots of a longer one do not, so it is held while a block of only the
committed transactions is built for the comparison.

A `SealingStrategy` supplies the rules that depend on the kind of rollup-boost.
"""

from collections import deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from flashblocks.conductor.actions import (
    CompleteCommitRequestAction,
    GetPayloadAction,
    Payload,
    ProposeAction,
    StartBuildAction,
    ValidatePayloadAction,
)
from flashblocks.conductor.context import RequestSlot, StepContext
from flashblocks.conductor.events import (
    CommitRequestedEvent,
    EngineFailure,
    EngineResultEvent,
    FailureKind,
    GetPayloadResultEvent,
    ProposalResultEvent,
    StartBuildResultEvent,
)
from flashblocks.conductor.external_build import (
    PartialBlock,
    added_transactions,
    from_payload,
    has_same_results,
    has_same_transactions,
    last_diff,
    next_frame,
)
from flashblocks.conductor.flashblock_router import APPEND_S_MAX, FlashblockRouter
from flashblocks.conductor.op_node_sync import OpNodeSync
from flashblocks.conductor.proposals import (
    COMMIT_S_MAX,
    NOT_LEADER,
    append_command,
    commit_error_message,
    seal_by_reference_command,
    seal_command,
)
from flashblocks.conductor.sealing_strategies import BuiltInStrategy, SealingStrategy, UpstreamStrategy
from flashblocks.conductor.upstream_health import UpstreamHealth
from flashblocks.replicated_state.commands import Rewind, Seal, SealWithPayload
from flashblocks.replicated_state.state import CommittedFlashblocks, ReplicatedState
from flashblocks.wire.engine import envelope_from_bytes
from flashblocks.wire.frames import FlashblockFrame

JOBS_MAX: Final = 8
"""An op-node has one commit request in flight, and repeats it after a second."""
SEALING_S: Final = 0.08
"""How long before its timestamp a resumed block is sealed. The op-node must import it and start by then."""
STREAM_WAIT_S_MAX: Final = 0.05
"""How long a payload waits for its last flashblocks, which travel on another connection."""
PREFIX_BUILDS_MAX: Final = 2  # a client that restarts between two calls also reports an unknown payload
FETCH_DELAY_S_MAX: Final = 8.0  # op-reth drops a build after 12 s
BLOCK_TOO_LARGE: Final = "prefix mismatch: the streamed block is too large, so only its first transactions are sealed"
ENGINE_BEHIND: Final = "the engine lacks the committed head"
TOO_MANY_REQUESTS: Final = "too many commit requests are waiting"
WITHDRAWAL_REASON: Final = "the flashblocks of the open block cannot be executed"
WRONG_RESULTS_REASON: Final = "the transactions of the open block have other results than were published"


class Phase(Enum):
    """What the work on a block is waiting for."""

    QUEUED = auto()
    BUILDING = auto()
    AWAITING_TIMESTAMP = auto()
    FETCHING = auto()
    AWAITING_STREAM = auto()
    VALIDATING = auto()
    PROPOSING = auto()
    WITHDRAWING = auto()


ENGINE_PHASES: Final = (Phase.BUILDING, Phase.FETCHING, Phase.VALIDATING)


@dataclass(frozen=True, slots=True)
class _HeldPayload:
    """A valid payload that adds transactions to the open block, and the fields of its job."""

    payload: Payload
    built_on: CommittedFlashblocks | None
    rejection: str | None


@dataclass(slots=True)
class _Job:
    """The work on one block. `request` is None if the open block is finished before a start of the sequencer."""

    epoch: int | None
    request: CommitRequestedEvent | None
    payload: Payload | None
    phase: Phase = Phase.QUEUED
    deadline: float = 0.0
    built_on: CommittedFlashblocks | None = None
    """The open block from which the conductor is having the payload built; None for the op-node's payload."""
    no_tx_pool: bool = False
    prefix_builds: int = 0
    """How often a block of only the committed transactions was requested."""
    fetch: GetPayloadAction | None = None
    fetched_at: float = 0.0
    has_appended: bool = False
    held: _HeldPayload | None = None
    """The payload to seal if the current build confirms the published results."""
    rejection: str | None = None
    """Why the op-node's payload is being replaced."""
    is_abandoned: bool = False
    """Whether the op-node will not submit this block, so that it gets no more flashblocks from the stream."""


@dataclass(slots=True)
class OpenBlockProgress:
    """What this conductor has seen of one open block. It outlasts jobs and leader epochs."""

    block_id: tuple[int, bytes] | None = None
    """The number and the payload id; None while no block is open."""
    opened_at: float = 0.0
    failure: str = ""
    """Why the latest attempt to seal the block failed."""
    has_get_payload_failed: bool = False
    """Whether a call of upstream's rollup-boost failed when the op-node was due to fetch the payload."""
    has_build_failed: bool = False
    """Whether a build of the conductor has failed, so that further ones have only the committed transactions."""
    fetch_delay_s: float = 0.0
    """How long a build is left to run. op-reth discards it if `getPayload` times out, so asking again is useless."""
    confirmed_index: int | None = None
    """The last flashblock whose results a build of only the committed transactions has confirmed."""


@dataclass(frozen=True, slots=True)
class FinishResult:
    """The result of `Sealer.finish_open_block`. Without an error, no block is open any more."""

    error: str | None


class Sealer:
    """Commit flashblocks and payloads."""

    def __init__(
        self,
        context: StepContext,
        upstream_health: UpstreamHealth,
        router: FlashblockRouter,
        sync: OpNodeSync,
        block_time_s: float,
    ) -> None:
        self.strategy: SealingStrategy = BuiltInStrategy(router)
        self.finalized_number = 0
        """The finalized block number to record in seals."""
        self.abandoned_head: tuple[int, bytes] | None = None
        """The newest block that was sealed because the op-node would not submit it."""
        self.progress = OpenBlockProgress()
        self._context = context
        self._upstream_health = upstream_health
        self._router = router
        self._sync = sync
        self._block_time_s = block_time_s
        self._jobs: deque[_Job] = deque()
        self._engine_call: RequestSlot[StartBuildAction | GetPayloadAction | ValidatePayloadAction]
        self._engine_call = RequestSlot(context)
        # Each proposal is fitted to the open block, so the next must wait for its outcome.
        self._job_proposal: RequestSlot[ProposeAction] = RequestSlot(context)
        self._stream_proposal: RequestSlot[ProposeAction] = RequestSlot(context)
        self._finish_result: FinishResult | None = None
        self._awaited_job: _Job | None = None  # of `finish_open_block`
        self._abandoned_retry_at = 0.0

    @property
    def epoch(self) -> int | None:
        """The leader epoch in which the local group's blocks may be committed, or None."""
        return None if self._sync.rewind_pending else self._router.proposal_epoch

    @property
    def must_finish_open_block(self) -> bool:
        """Whether there is an open block that the sequencer would not resume."""
        block = self._state.open_block
        return block is not None and not self.strategy.can_resume(block)

    @property
    def block_bytes(self) -> int:
        """The size of the block that is being built or of the head, which is being imported, whichever is larger."""
        state = self._state
        head = state.sealed_block(state.head_number)
        return max(
            0 if head is None else head.size_bytes,
            0 if state.open_block is None else sum(len(entry.body) for entry in state.open_block.entries),
            self.strategy.streamed_bytes,
            *(len(job.payload.body) for job in self._jobs if job.payload is not None),
        )

    @property
    def _state(self) -> ReplicatedState:
        return self._context.raft_status.replicated_state

    def check_invariants(self) -> None:
        """Assert that only the first job is in progress, and that it awaits exactly the request of its phase."""
        phase, *queued = [job.phase for job in self._jobs] or [Phase.QUEUED]
        assert all(each is Phase.QUEUED for each in queued)
        assert sum(job.request is not None for job in self._jobs) <= JOBS_MAX
        assert self._engine_call.in_flight == (phase in ENGINE_PHASES)
        assert not self._job_proposal.in_flight or phase in (Phase.PROPOSING, Phase.WITHDRAWING)
        assert not (self._job_proposal.in_flight and self._stream_proposal.in_flight)

    # Inputs

    def on_rollup_boost_connected(self, *, is_upstream: bool) -> None:
        """Choose the strategy for the rollup-boost that has connected. It may have been replaced by the other kind."""
        if is_upstream:
            self.strategy = UpstreamStrategy(self._context, self._upstream_health, self._sync)
        else:
            self.strategy = BuiltInStrategy(self._router)

    def on_flashblock(self, frame: FlashblockFrame) -> bool:
        """Handle a flashblock from rollup-boost, and return whether it waits for `advance`."""
        return self.strategy.on_flashblock(frame, self.epoch, self.finalized_number)

    def on_commit_requested(self, request: CommitRequestedEvent) -> None:
        """Queue the op-node's payload."""
        if len(self._jobs) >= JOBS_MAX:
            self._context.emit(CompleteCommitRequestAction(request.token, TOO_MANY_REQUESTS))
        else:
            self._jobs.append(_Job(self.epoch, request, request.payload))

    def finish_open_block(self) -> None:
        """Seal or withdraw the open block. `advance` returns the result."""
        self._awaited_job = _Job(self.epoch, None, None)
        self._jobs.append(self._awaited_job)

    def abandon_result(self) -> None:
        """Drop the result of `finish_open_block`. Work that has begun goes on."""
        if self._awaited_job is not None and self._awaited_job.phase is Phase.QUEUED:
            self._jobs.remove(self._awaited_job)
        self._awaited_job = self._finish_result = None

    def on_rollup_boost_call_failed(self, head_timestamp: float) -> None:
        """Note a failure of `getPayload`, as for a fallback EL's block that is too large. The op-node starts anew."""
        if self._context.now >= head_timestamp + self._block_time_s - SEALING_S:
            self.progress.has_get_payload_failed = True

    def seal_abandoned_block(self) -> None:
        """Seal the published part of an open block that the op-node has abandoned, if it cannot be resumed."""
        is_due = not self._jobs and self._context.now >= self._abandoned_retry_at
        if is_due and self.strategy.builder_resumes and self.epoch is not None and self._state.open_block is not None:
            self._jobs.append(_Job(self.epoch, None, None, is_abandoned=True))

    def on_engine_result(self, event: EngineResultEvent) -> None:
        """Continue the job whose call to the engine has ended."""
        if not self._engine_call.complete(event.request):
            return
        job = self._jobs[0]
        if event.failure is not None:
            self._on_engine_failure(job, event.failure)
        elif isinstance(event, StartBuildResultEvent):
            job.fetch = GetPayloadAction(event.payload_id, event.timestamp)
            now = self._context.now
            due_at = min(event.due_at, now + self._block_time_s) - SEALING_S
            job.deadline = now + self.progress.fetch_delay_s if job.no_tx_pool else due_at
            job.phase = Phase.AWAITING_TIMESTAMP
        elif isinstance(event, GetPayloadResultEvent):
            job.payload = event.payload
            self._await_stream(job)
        else:
            job.phase = Phase.PROPOSING

    def on_proposal_result(self, event: ProposalResultEvent) -> bool:
        """Continue after a proposal, and return whether it was one of the sealer's."""
        if self._stream_proposal.complete(event.request):
            return True  # a flashblock is not retried, because the next one includes its transactions
        if not self._job_proposal.complete(event.request):
            return False
        job = self._jobs[0]
        error = commit_error_message(event.outcome)
        if error is not None or event.request.frame is None:
            self._end(job, error)
        elif job.built_on is not None:
            job.built_on = self._state.open_block
        return True

    def track_open_block(self) -> None:
        """Start a new `progress` if another block is open, or none."""
        block = self._state.open_block
        block_id = None if block is None else (block.number, block.payload_id)
        if block_id != self.progress.block_id:
            self.progress = OpenBlockProgress(block_id, self._context.now)

    def advance(self) -> FinishResult | None:
        """Take every step that need not wait, and return the result of `finish_open_block` once it has one."""
        self._propose_streamed()
        while self._jobs and self._step(self._jobs[0]):
            pass
        result, self._finish_result = self._finish_result, None
        return result

    # Steps

    @property
    def _is_proposing(self) -> bool:
        return self._job_proposal.in_flight or self._stream_proposal.in_flight

    def _propose_streamed(self) -> None:
        epoch = self.epoch
        is_closed = self._jobs and (self._jobs[0].has_appended or self._jobs[0].is_abandoned)
        if epoch is None or self._is_proposing or is_closed:
            return
        if (frame := self.strategy.next_flashblock(epoch)) is not None:
            self._stream_proposal.send(self._append(epoch, frame))

    def _step(self, job: _Job) -> bool:
        """Take the job's next step. Return False if it must wait."""
        if self._job_proposal.in_flight:
            return False  # whatever has changed, the proposal may be committed
        epoch = self.epoch
        if epoch is None or epoch != job.epoch:
            self._end(job, NOT_LEADER)
        elif job.payload is not None and self._state.hash_at(job.payload.number) == job.payload.block_hash:
            self._end(job, None)
        elif job.phase is Phase.QUEUED and job.is_abandoned and self._is_proposing:
            return False
        elif job.phase is Phase.QUEUED and job.request is None:
            may_resume = self.strategy.builder_resumes and not self.progress.has_build_failed
            self._build(job, no_tx_pool=job.is_abandoned or not may_resume)
        elif job.phase is Phase.QUEUED:
            self._await_stream(job)
        elif job.phase is Phase.AWAITING_TIMESTAMP:
            if self._waits_until(job.deadline):
                return False
            assert job.fetch is not None
            job.phase = Phase.FETCHING
            job.fetched_at = self._context.now
            self._engine_call.send(job.fetch)
        elif job.phase is Phase.AWAITING_STREAM:
            assert job.payload is not None
            is_streaming = not job.no_tx_pool and not self.strategy.has_streamed(job.payload)
            if is_streaming and self._waits_until(job.deadline):
                return False
            self._on_payload(job, job.payload, epoch)
        elif job.phase is Phase.PROPOSING and not self._is_proposing:
            assert job.payload is not None
            self._propose(job, job.payload, epoch)
        else:
            return False
        return True

    def _waits_until(self, deadline: float) -> bool:
        if self._context.now < deadline:
            self._context.schedule_tick(deadline)
        return self._context.now < deadline

    def _build(self, job: _Job, *, no_tx_pool: bool, held: _HeldPayload | None = None) -> None:
        """Have a block built from the open block's transactions; with `no_tx_pool`, without the pool's."""
        block = self._state.open_block
        if block is None:
            self._end(job, None)
            return
        if self._sync.is_on_other_branch:  # a build begins with a forkchoice update to the committed head
            self._end(job, ENGINE_BEHIND)
            return
        is_first_try = no_tx_pool and not job.no_tx_pool and not self.progress.has_build_failed
        unpublished = self.strategy.fitting_transactions() if is_first_try and held is None else ()
        job.phase = Phase.BUILDING
        job.built_on = block
        job.payload = None
        job.has_appended = False
        job.no_tx_pool = no_tx_pool
        job.held = held
        job.prefix_builds += no_tx_pool and not unpublished and held is None
        self._engine_call.send(StartBuildAction(block, no_tx_pool, unpublished))

    def _await_stream(self, job: _Job) -> None:
        job.phase = Phase.AWAITING_STREAM
        job.deadline = self._context.now + STREAM_WAIT_S_MAX

    def _on_payload(self, job: _Job, payload: Payload, epoch: int) -> None:
        """Validate a payload, unless a block with the streamed transactions that fit must replace it."""
        self._upstream_health.on_payload_returned()
        if job.built_on is None:
            self.strategy.on_payload(payload)
            is_replaced = bool(self.strategy.fitting_transactions())
        else:
            is_replaced = not job.no_tx_pool and not self.strategy.can_hand_over(payload)
        if is_replaced:
            self._on_unfit(job, BLOCK_TOO_LARGE)
        else:
            self._validate(job, payload, epoch)

    def _validate(self, job: _Job, payload: Payload, epoch: int) -> None:
        """Have the engine execute a payload unless it is known to be valid. An invalid block would halt the chain."""
        is_trusted = job.built_on is None and self.strategy.is_trusted(payload, self._state.open_block, epoch)
        if is_trusted or job.held is not None:
            job.phase = Phase.PROPOSING
        else:
            job.phase = Phase.VALIDATING
            self._engine_call.send(ValidatePayloadAction(payload))

    def _propose(self, job: _Job, payload: Payload, epoch: int) -> None:
        """Propose the seal, or first the flashblock that makes the open block equal to the payload."""
        state = self._state
        node = self._context.node
        block = state.open_block
        command: Seal | SealWithPayload | None = None
        if job.held is not None:
            self._release_held(job, job.held, from_payload(envelope_from_bytes(payload.body)))
            return
        if job.built_on is not None or self.strategy.may_extend:
            envelope = envelope_from_bytes(payload.body)
            command = seal_command(state, epoch, node, envelope)
            is_complete = isinstance(command, Seal) or job.has_appended
            if not is_complete and self._complete_open_block(job, from_payload(envelope), epoch):
                return
        elif block is None or block.number != payload.number:
            command = SealWithPayload(
                epoch, node, payload.number, payload.parent_hash, payload.block_hash, payload.body
            )
        elif payload.is_open_block and payload.block_hash == block.block_hash:
            command = seal_by_reference_command(block, epoch, node)
        if command is None:
            assert block is not None
            self._on_unfit(job, _prefix_mismatch(block))
        else:
            self._job_proposal.send(ProposeAction(replace(command, final=self.finalized_number), COMMIT_S_MAX))

    def _complete_open_block(self, job: _Job, built: PartialBlock, epoch: int) -> bool:
        """Take the next step towards an open block that equals the payload. Return False if none leads there."""
        block = self._state.open_block
        if block is not None:
            published = last_diff(block)
            if added_transactions(block, built) is None:
                return False
            if has_same_transactions(block, built.diff):
                if not has_same_results(published, built.diff):
                    self._withdraw(job, WRONG_RESULTS_REASON)
                    return True
            elif published.post_exec_tx or built.diff.post_exec_tx:
                return False  # other refunds may change the gas of published receipts
            elif self.progress.confirmed_index != block.last_index:
                assert job.payload is not None
                held = _HeldPayload(job.payload, job.built_on, job.rejection)
                job.rejection = job.rejection or _prefix_mismatch(block)  # if the build fails, the prefix is sealed
                self._build(job, no_tx_pool=True, held=held)
                return True
        if (frame := next_frame(self._state, built)) is not None:
            job.has_appended = True
            self._job_proposal.send(self._append(epoch, frame))
        return frame is not None

    def _release_held(self, job: _Job, held: _HeldPayload, prefix: PartialBlock) -> None:
        """Go on with the held payload, if the block of only the committed transactions has the published results."""
        block = job.built_on
        assert block is not None
        job.held = None
        if not has_same_transactions(block, prefix.diff):
            self._on_unfit(job, _prefix_mismatch(block))
        elif not has_same_results(last_diff(block), prefix.diff):
            self._withdraw(job, WRONG_RESULTS_REASON)
        else:
            self.progress.confirmed_index = block.last_index
            job.payload = held.payload
            job.built_on = held.built_on
            job.rejection = held.rejection

    def _append(self, epoch: int, frame: FlashblockFrame) -> ProposeAction:
        return ProposeAction(append_command(epoch, self._context.node, frame), APPEND_S_MAX, frame)

    # Failures and results

    def _on_engine_failure(self, job: _Job, failure: EngineFailure) -> None:
        message = f"payload validation failed: {failure.message}" if job.built_on is None else failure.message
        progress = self.progress
        if failure.kind is FailureKind.SYNCING:
            self._end(job, ENGINE_BEHIND if job.request is None else message)
        elif failure.kind is FailureKind.UNKNOWN:
            self._on_call_failed(job, message)
        elif job.phase is Phase.FETCHING and progress.fetch_delay_s:  # the build may have expired during the delay
            progress.fetch_delay_s = 0.0
            self._end(job, progress.failure or message)
        else:
            self._on_unfit(job, message)

    def _on_call_failed(self, job: _Job, message: str) -> None:
        """Handle a failure that says nothing about the block's validity, such as a limit of size or time."""
        progress = self.progress
        if job.phase is Phase.FETCHING:
            waited_s = self._context.now - job.fetched_at
            progress.fetch_delay_s = min(2 * progress.fetch_delay_s + waited_s, FETCH_DELAY_S_MAX)
        progress.has_build_failed |= job.built_on is not None
        if job.built_on is not None and not job.prefix_builds:
            progress.failure = message
            self._build(job, no_tx_pool=True)
        else:
            self._end(job, message)

    def _on_unfit(self, job: _Job, message: str) -> None:
        """Handle a payload that is invalid or lacks committed transactions."""
        block = self._state.open_block
        if job.built_on is None:
            assert job.payload is not None
            is_same_height = block is not None and block.parent_hash == job.payload.parent_hash
            if not is_same_height or self.strategy.is_trusted(job.payload, block, job.epoch):
                self._end(job, message)
                return
            job.rejection = message
        if job.prefix_builds < PREFIX_BUILDS_MAX:
            self._build(job, no_tx_pool=True)
        elif block != job.built_on or self._is_proposing:  # it has grown, and is tried again with the next job
            self._end(job, message)
        else:
            self._withdraw(job, WITHDRAWAL_REASON)

    def _withdraw(self, job: _Job, reason: str) -> None:
        """Propose the rewind to the head that withdraws the open block."""
        state = self._state
        if self._context.raft_status.overridden or self.epoch != job.epoch:  # a rewind needs a quorum
            self._end(job, NOT_LEADER)
            return
        if state.open_block is not None:
            self.strategy.on_withdrawal(state.open_block)
        job.phase = Phase.WITHDRAWING
        job.rejection = job.rejection or f"prefix mismatch: {reason}"
        rewind = Rewind(state.epoch + 1, self._context.node, *state.head, reason)
        self._job_proposal.send(ProposeAction(rewind, COMMIT_S_MAX))

    def _end(self, job: _Job, error: str | None) -> None:
        self._jobs.popleft()
        self._engine_call.abandon()
        if error not in (None, NOT_LEADER):
            self.progress.failure = error
        if job.is_abandoned:
            if job.payload is not None:
                self.abandoned_head = job.payload.number, job.payload.block_hash
            self._abandoned_retry_at = self._context.now + (0.0 if error is None else self._block_time_s)
            self._sync.expedite()
            return
        if job.request is None:
            if job is self._awaited_job:
                self._awaited_job = None
                self._finish_result = FinishResult(error)
            return
        if job.rejection is not None and error is None:
            self._sync.expedite()  # the op-node will not insert this block itself
            self._sync.advance()
        self._context.emit(CompleteCommitRequestAction(job.request.token, job.rejection or error))


def _prefix_mismatch(block: CommittedFlashblocks) -> str:
    return f"prefix mismatch: block {block.number} must consist of flashblocks 0..{block.last_index}"
