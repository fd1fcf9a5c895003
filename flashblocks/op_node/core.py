"""The op-node state machine: `step` takes an event and returns actions.

While the group leads, the sequencer's steps are issued one at a time (`driver`). Payloads committed by other groups are
imported in chain order (`payload_queue`), and missing ones are fetched, by the engine if they are many
(`engine_sync`). Both use the same engine, so only one request that moves the engine's head is in flight at a time. A
rewind (`rewinds`) suspends both until it is done.

Every event ends in `_advance`, which emits the actions that have become possible (level-triggered).
"""

from collections import deque
from typing import Any, Final

from flashblocks.core_types import BaseAction
from flashblocks.op_node import actions, events
from flashblocks.op_node.deposits import DepositRejected
from flashblocks.op_node.driver import PREFIX_MISMATCH, Phase, SequencerDriver, StartRejected
from flashblocks.op_node.engine_sync import EngineSync, EngineSyncPhase
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.payload_queue import PayloadDisposition, PayloadQueue
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rewinds import RewindQueue
from flashblocks.op_node.rollup import RollupConfig
from flashblocks.op_node.safety_labels import SafetyLabels
from flashblocks.op_node.schedule import SEALING_DURATION_S
from flashblocks.story import Story
from flashblocks.wire.engine import ENGINE_SYNC_GAP_BLOCKS, INVALID_FORKCHOICE_STATE, Envelope, ForkchoiceState

STOP_S_MAX: Final = 0.5
"""How long admin_stopSequencer waits for a commit or insert that is in flight."""
HEAD_REFRESH_RETRY_S: Final = 0.25


class OpNodeCore:
    """Sans-I/O state machine of one op-node: sequences blocks as the leader and imports payloads as a follower.

    With `auto_start`, which is for running without a conductor, sequencing starts as soon as the head is known.
    """

    def __init__(
        self,
        config: RollupConfig,
        l1: SimulatedL1,
        sealing_duration_s: float = SEALING_DURATION_S,
        auto_start: bool = False,
    ) -> None:
        self.config = config
        self.l1 = l1
        self.driver = SequencerDriver(config, l1, sealing_duration_s)
        self.queue = PayloadQueue()
        self.engine_sync = EngineSync()
        self.labels = SafetyLabels(config.genesis)
        self.leader_overridden = False
        self._auto_start = auto_start
        self._step: actions.SequencerStep | None = None
        self._engine_request: actions.Request | None = None
        self._received_payloads: deque[events.PayloadReceivedEvent] = deque()
        self._rewinds = RewindQueue()
        self._refresh_head_at_s: float | None = None
        self._should_check_gaps = self._fetching = False
        self._stop_tokens: list[int] = []
        self._stop_deadline_s = 0.0
        self._now = 0.0
        self._actions: list[actions.Action] = []
        self.story = Story(self, _event_size_bytes)
        """Recent events and actions, recorded for incident reports."""

    @property
    def head(self) -> L2BlockRef | None:
        """The engine's head, or None until it has been read."""
        return self.driver.head

    def forkchoice(self, head: L2BlockRef) -> ForkchoiceState:
        """Return the forkchoice state for `head`, with the safe and finalized blocks capped at it."""
        safe, finalized = (min(label, head, key=_height) for label in (self.labels.safe, self.labels.finalized))
        return ForkchoiceState(head.hash, safe.hash, finalized.hash)

    def step(self, event: events.Event, now: float) -> list[actions.Action]:
        """Process one event at time `now` (Unix seconds) and return the actions to execute, in order."""
        if self.story.is_full:
            self.story.start_segment()
        self._actions = []
        self._now = now
        match event:
            case events.StartRequestedEvent(token, block_hash):
                self._on_start_requested(actions.CheckLeaderAction(token, block_hash))
            case events.StopRequestedEvent(token):
                self._on_stop_requested(token)
            case events.PayloadReceivedEvent():
                self._received_payloads.append(event)
            case events.RewindEvent():
                self._rewinds.add(now, event)
            case events.DepositAddedEvent(number, deposit_id, deposit):
                self.l1.add_deposit(number, deposit_id, deposit)
            case events.DepositsForcedEvent():
                self._force_deposits(event)
            case events.DepositsDroppedEvent(deposit_ids):
                self.l1.remove_deposits(deposit_ids)
                self.driver.forced.clear()
            case events.DepositsSyncedEvent(number):
                self.driver.deposits_synced_number = number
            case events.SealRequestedEvent(seal_request):
                self.driver.on_seal_request(now, seal_request)
            case events.HeadInvalidatedEvent():
                self._rewinds.on_connection_lost()
                self._refresh_head_at_s = now
            case events.LeaderOverriddenEvent():
                self.leader_overridden = True
            case events.RecoverModeSetEvent(on):
                self.driver.recover_mode = on
            case events.MaxSafeLagSetEvent(blocks):
                self.driver.max_safe_lag = blocks
            case events.RequestSucceededEvent(request, result):
                self._clear_in_flight(request)
                self._on_request_succeeded(request, result)
            case events.RequestFailedEvent(request):
                self._clear_in_flight(request)
                self._on_request_failed(request, event)
            case events.TickEvent():
                pass
        self._advance()
        self.story.record(now, event, None, self._actions)
        return self._actions

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self.driver.check()
        assert self.driver.active or self._step is None
        assert not self._stop_tokens or self.driver.stopping

    def _respond(self, token: int, error: str = "", disposition: PayloadDisposition | None = None) -> None:
        if token:
            self._actions.append(actions.RespondAction(token, error, disposition))

    def _force_deposits(self, event: events.DepositsForcedEvent) -> None:
        error = ""
        system = self.config.system_config if self.head is None else self.config.system_config_at(self.head.timestamp)
        try:
            for transaction in event.transactions:
                self.driver.forced.add(transaction, system.gas_limit)
            if event.seal_request is not None:  # in the same step, so that no block has the one without the other
                self.driver.on_seal_request(self._now, event.seal_request)
        except DepositRejected as rejected:
            error = str(rejected)
        self._respond(event.token, error)

    # Sequencer control

    def _on_start_requested(self, request: actions.CheckLeaderAction) -> None:
        if self.leader_overridden:
            self._start(request)
        else:
            self._actions.append(request)

    def _start(self, request: actions.CheckLeaderAction) -> None:
        try:
            self.driver.start(self._now, request.block_hash)
        except StartRejected as rejected:
            self._respond(request.token, str(rejected))
        else:
            self._respond(request.token)

    def _on_stop_requested(self, token: int) -> None:
        if not self.driver.active:
            self._respond(token, "sequencer not running")
            return
        if not self._stop_tokens:
            self._stop_deadline_s = self._now + STOP_S_MAX
        self._stop_tokens.append(token)
        self.driver.stop()

    def _on_commit_failed(self, step: actions.CommitPayloadAction, failed: events.RequestFailedEvent) -> None:
        if self.leader_overridden and PREFIX_MISMATCH not in failed.error:
            # A leader override ignores every commit failure except a prefix mismatch: published flashblocks always take
            # precedence.
            self._actions.append(actions.LogUncommittedAction(step.envelope.payload.block_number, failed.error))
            self.driver.on_committed(self._now, step.job)
        elif failed.rejected:
            self.driver.on_commit_rejected(self._now, step.job, failed.error)
        else:
            self.driver.on_commit_unknown(self._now, step.job)

    # Request results

    def _clear_in_flight(self, request: BaseAction) -> None:
        if request is self._engine_request:
            self._engine_request = None
        if request is self._step:
            self._step = None

    def _on_request_succeeded(self, request: BaseAction, result: Any) -> None:
        driver = self.driver
        now = self._now
        match request:
            case actions.CheckLeaderAction(token):
                self._start(request) if result else self._respond(token, "sequencer is not the leader, aborting")
            case actions.QueryOpenBlockAction(job):
                driver.on_open_block(now, job, result)
            case actions.StartBuildAction(job):
                driver.on_build_started(now, job, result)
            case actions.SealBlockAction(job):
                driver.on_sealed(now, job, result)
            case actions.CommitPayloadAction(job):
                driver.on_committed(now, job)
            case actions.InsertPayloadAction(job):
                driver.on_inserted(now, job, result)
                self._set_head(result)
            case actions.ImportPayloadAction(received, disposition):
                self._set_head(result)
                self._respond(received.token, disposition=disposition)
            case actions.SyncEngineAction(received) if isinstance(result, L2BlockRef):
                self._set_head(result)
                self._respond(received.token, disposition=PayloadDisposition.SYNC_TARGET)
            case actions.SyncEngineAction(received):
                self._on_engine_behind(received, result)
            case actions.ReadRewindTargetAction(number):
                if not self._rewinds.on_target_read(result):
                    self._on_rewind_failed(f"the engine has a different block at height {number}")
            case actions.RewindAction() | actions.PollHeadAction():
                if self._rewinds.is_target(result.hash):
                    self._on_rewound(result)
                elif not self._rewinds.wait(now):
                    self._on_rewind_failed(f"the engine's head is still block {result.number}")
            case actions.RefreshHeadAction():
                head, safe, finalized = result
                self.labels.restore(safe, finalized)
                self._set_head(head)
            case actions.LookUpBlockHashAction(received):
                if result is not None:
                    self.queue.record_hash(received.envelope.payload.block_number, result)
                self._import_or_queue(received)
            case actions.FetchPayloadAction():
                self._fetching = False
                self._received_payloads.append(events.PayloadReceivedEvent(result))

    def _on_request_failed(self, request: BaseAction, failed: events.RequestFailedEvent) -> None:
        driver = self.driver
        now = self._now
        if failed.syncing:
            self._refresh_head_at_s = now
        if f"({INVALID_FORKCHOICE_STATE})" in failed.error:
            # The engine may lack our safe and finalized blocks, after a state sync or pruning. Start from its own.
            self.labels = SafetyLabels(self.config.genesis)
            self._refresh_head_at_s = now
        match request:
            case actions.CheckLeaderAction(token):
                self._respond(token, f"sequencer leader check failed: {failed.error}")
            case actions.QueryOpenBlockAction(job) if self.leader_overridden:
                driver.on_open_block(now, job, None)
            case actions.CommitPayloadAction():
                self._on_commit_failed(request, failed)
            case (
                actions.QueryOpenBlockAction(job)
                | actions.StartBuildAction(job)
                | actions.SealBlockAction(job)
                | actions.InsertPayloadAction(job)
            ):
                driver.on_failed(now, job)
            case actions.ImportPayloadAction(received) if received.ancestors:
                # The engine lacks the ancestors, so import them one by one.
                each = [events.PayloadReceivedEvent(envelope) for envelope in received.ancestors]
                self._received_payloads.extendleft(
                    reversed([*each, events.PayloadReceivedEvent(received.envelope, received.token)])
                )
            case actions.LookUpBlockHashAction(received) | actions.ImportPayloadAction(received):
                self._reject_payload(received, failed.error)
            case actions.SyncEngineAction(received):
                self._on_engine_behind(received, None, failed.error)
            case actions.ReadRewindTargetAction() | actions.RewindAction() | actions.PollHeadAction():
                if not self._rewinds.on_request_failed(now, failed):
                    self._on_rewind_failed(failed.error)
            case actions.RefreshHeadAction():
                self._refresh_head_at_s = now + HEAD_REFRESH_RETRY_S
            case actions.FetchPayloadAction():
                self._fetching = False

    # Payload import

    def _reject_payload(self, received: events.PayloadReceivedEvent, text: str) -> None:
        self._respond(received.token, text)
        self._refresh_head_at_s = self._now  # the engine may be behind the head that we have recorded

    def _on_engine_behind(self, received: events.PayloadReceivedEvent, progress: str | None, error: str = "") -> None:
        """Follow the head of an engine that has not reached a far payload. After a stall, queue the payload."""
        assert self.head is not None
        self.engine_sync.on_not_imported(self._now, received.envelope, progress)
        self._refresh_head_at_s = self._now
        disposition = PayloadDisposition.SYNC_TARGET
        if self.engine_sync.phase is EngineSyncPhase.STALLED:
            disposition = self.queue.add(received.envelope, self.head)
        self._respond(received.token, error, None if error else disposition)

    def _set_head(self, head: L2BlockRef) -> None:
        if self.head is not None and head.number - self.head.number > ENGINE_SYNC_GAP_BLOCKS:
            self.driver.forced.clear()  # blocks that this op-node never saw may contain them
        self.queue.on_head(head)
        self.engine_sync.on_head(head.number)
        self.labels.on_head(head, self.l1.head_number(self._now))
        self.driver.safe_number = self.labels.safe.number
        self.driver.on_head(self._now, head)
        self._should_check_gaps = True
        if self._auto_start:
            self._auto_start = False
            self.driver.start(self._now, head.hash)

    def _on_rewound(self, head: L2BlockRef) -> None:
        """Adopt the rewound head and drop all work on the discarded chain."""
        if self._step is not None:
            self._clear_in_flight(self._step)
            self._actions.append(actions.CancelStepAction())
        self.labels.rewind_to(head)
        # A payload of the discarded chain would be queued as a future block, and all its ancestors would be fetched.
        self.queue.clear()
        self.engine_sync.stop()
        while self._received_payloads:
            self._respond(self._received_payloads.popleft().token, "the chain was rewound")
        self.driver.on_rewind(self._now, head)
        self._set_head(head)
        for token in self._rewinds.finish():
            self._respond(token)

    def _on_rewind_failed(self, error: str) -> None:
        for token in self._rewinds.finish():
            self._respond(token, error)

    def _process_payload(self, received: events.PayloadReceivedEvent) -> None:
        """Import a received payload, queue it for later, or acknowledge it as already known."""
        number = received.envelope.payload.block_number
        first = (*received.ancestors, received.envelope)[0].payload
        if self.head is not None and received.ancestors and first.parent_hash == self.head.hash:
            self._issue_engine_request(actions.ImportPayloadAction(received, PayloadDisposition.NEXT))
        elif received.ancestors:
            each = [events.PayloadReceivedEvent(envelope) for envelope in received.ancestors]
            self._received_payloads.extendleft(
                reversed([*each, events.PayloadReceivedEvent(received.envelope, received.token)])
            )
        elif self.head is None:
            self._reject_payload(received, "the engine's head is not known yet")
        elif self.engine_sync.covers(number - self.head.number):
            self._issue_engine_request(actions.SyncEngineAction(received))
        elif number < self.head.number and not self.queue.has_hash(number):
            # The block predates this process, so its hash is not recorded.
            self._issue_engine_request(actions.LookUpBlockHashAction(received))
        else:
            self._import_or_queue(received)

    def _import_or_queue(self, received: events.PayloadReceivedEvent) -> None:
        assert self.head is not None
        disposition = self.queue.add(received.envelope, self.head)
        if disposition in (PayloadDisposition.NEXT, PayloadDisposition.REPLACES):
            self._issue_engine_request(actions.ImportPayloadAction(received, disposition))
            return
        self._respond(received.token, disposition=disposition)
        if disposition is not PayloadDisposition.KNOWN:
            self._should_check_gaps = True

    # Level-triggered progress

    def _advance(self) -> None:
        self._complete_stop()
        self._advance_chain()
        wake = [self._stop_deadline_s if self._stop_tokens else None]
        if self._rewinds:
            wake.append(self._rewinds.due_s if self._engine_request is None else None)
        else:
            wake.append(self._next_step())
            if self._engine_request is None:
                wake += [self._refresh_head_at_s, self.engine_sync.retry_at_s if self.engine_sync.target else None]
            self._fill_gaps()
        times = [at_s for at_s in wake if at_s is not None]
        if times:
            self._actions.append(actions.ScheduleTickAction(min(times)))

    def _complete_stop(self) -> None:
        """Respond to stop requests once the sequencer has stopped. Abandon its current step after `STOP_S_MAX`."""
        if self._stop_tokens and self._now >= self._stop_deadline_s:
            self.driver.abandon()
        if self.driver.active:
            return
        if self._step is not None:
            self._clear_in_flight(self._step)
            self._actions.append(actions.CancelStepAction())
        for token in self._stop_tokens:
            self._respond(token)
        self._stop_tokens.clear()

    def _issue_engine_request(self, request: actions.Request) -> None:
        if isinstance(
            request, actions.ImportPayloadAction | actions.InsertPayloadAction
        ):  # the payload is committed, whatever the engine responds
            before = request.received.ancestors if isinstance(request, actions.ImportPayloadAction) else ()
            last = request.received.envelope if isinstance(request, actions.ImportPayloadAction) else request.envelope
            for envelope in (*before, last):
                self.driver.forced.mark_included(envelope.payload.transactions)
            self.engine_sync.on_import()
        self._engine_request = request
        self._actions.append(request)

    def _advance_chain(self) -> None:
        """Issue the next engine request if none is in flight: a rewind, a head refresh or an import."""
        while self._engine_request is None:
            if self._rewinds:
                if self._now < self._rewinds.due_s:
                    return
                self._issue_engine_request(self._rewinds.next_request(self._now))
            elif self._refresh_head_at_s is not None and self._now >= self._refresh_head_at_s:
                self._refresh_head_at_s = None
                self._issue_engine_request(actions.RefreshHeadAction())
            elif self.head is not None and (waiting := self.queue.pop_next(self.head)) is not None:
                self._issue_engine_request(
                    actions.ImportPayloadAction(events.PayloadReceivedEvent(waiting), PayloadDisposition.NEXT)
                )
            elif self._received_payloads:
                self._process_payload(self._received_payloads.popleft())
            elif self.engine_sync.target is not None and self._now >= self.engine_sync.retry_at_s:
                self._issue_engine_request(
                    actions.SyncEngineAction(events.PayloadReceivedEvent(self.engine_sync.target))
                )
            else:
                return

    def _next_step(self) -> float | None:
        """Issue the sequencer's next step if none is in flight. Return the wake-up time if the step is not yet due."""
        moves_engine = self.driver.phase in (Phase.START, Phase.INSERT)
        if self._step is not None or (moves_engine and self._engine_request is not None):
            return None
        self._step = self.driver.next_step(self._now)
        if self._step is None:
            return self.driver.wake_at
        if moves_engine:
            self._issue_engine_request(self._step)
        else:
            self._actions.append(self._step)
        return None

    def _fill_gaps(self) -> None:
        """Fetch the lowest missing block, once per head change or newly queued payload."""
        if self._should_check_gaps and not self._fetching and self._engine_request is None and self.head is not None:
            self._should_check_gaps = False
            missing = self.queue.missing_numbers(self.head)
            is_left_to_engine = (
                self.engine_sync.covers(len(missing)) and self.engine_sync.phase is not EngineSyncPhase.STALLED
            )
            if missing and not is_left_to_engine:
                self._fetching = True
                self._actions.append(actions.FetchPayloadAction(missing[0]))


def _height(block: L2BlockRef) -> int:
    return block.number


def _event_size_bytes(event: events.Event) -> int:
    """Return the bytes of payload transactions that an event keeps in memory."""
    match event:
        case events.PayloadReceivedEvent(envelope, _, before):
            return sum(map(_payload_size_bytes, (envelope, *before)))
        case events.RequestSucceededEvent(_, Envelope() as sealed):
            return _payload_size_bytes(sealed)
    return 0


def _payload_size_bytes(envelope: Envelope) -> int:
    return sum(map(len, envelope.payload.transactions))
