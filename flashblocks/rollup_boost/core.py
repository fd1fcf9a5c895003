"""The rollup-boost state machine: `step` takes an event and returns actions.

A flashblock from the builder is checked, executed by the fallback EL, submitted to the conductor and then committed to
the Raft log. getPayload returns exactly the committed flashblocks, regardless of what happens to the builder, the
execution mode or the rest of the block. Flashblocks committed by another leader are applied to both local execution
clients, which keeps them in sync with the chain. If the builder produces no flashblocks, the fallback EL builds them
(`fallback_building`).

Every event ends in `_advance`, which scans the unsettled blocks and emits the actions that have become possible
(level-triggered).
"""

from flashblocks.rollup_boost import actions, client_sync, events, external_builder, fallback_building
from flashblocks.rollup_boost.block_registry import BlockRegistry
from flashblocks.rollup_boost.block_resumption import with_era, with_open_block_attributes
from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.get_payload import GetPayloadHandler
from flashblocks.rollup_boost.health import HEALTHY, Health, PeerHealth, compute_health
from flashblocks.rollup_boost.selection import ExecutionMode, should_send_to_builder
from flashblocks.rollup_boost.slow_flashblocks import is_slow_flashblock_pending, record_heartbeat
from flashblocks.rollup_boost.validation import ValidationOutcome, validate_flashblock
from flashblocks.story import Story
from flashblocks.wire.dialects import has_hashes
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.frames import FlashblockFrame, RewindFrame, build_frame
from flashblocks.wire.lineage import Lineage
from flashblocks.wire.payload_id import is_earlier_era, payload_era

EARLY_FRAMES_MAX = 1024

TARGETS = tuple(EngineTarget)


class RollupBoostCore:
    """Sans-I/O state machine of one rollup-boost: validates and submits flashblocks, and serves getPayload."""

    def __init__(self, config: CoreConfig) -> None:
        self.context = CoreContext(config, config.mode)
        self.health = compute_health(config.mode, self.context.fallback_el, self.context.builder)
        self.last_streamed = (-1, -1)
        self._get_payload = GetPayloadHandler(self.context)
        self._early_flashblocks: list[tuple[FlashblockFrame, Flashblock]] = []
        self._lineage = Lineage()
        self._rewound_to = b""
        """The hash of the newest rewind's target, if the update that selects it is to carry the era."""
        self.story = Story(self, _event_size_bytes)
        """Recent events and actions, recorded for incident reports."""

    @property
    def mode(self) -> ExecutionMode:
        """The current execution mode, which determines how the builder is used."""
        return self.context.mode

    @property
    def leading(self) -> bool:
        """Whether this group is the leader."""
        return self.context.leading

    @property
    def epoch(self) -> int:
        """The leader epoch that the conductor last reported."""
        return self.context.epoch

    @property
    def blocks(self) -> BlockRegistry:
        """The registry of recent blocks."""
        return self.context.blocks

    def peer(self, target: EngineTarget) -> PeerHealth:
        """Return the health record of an execution client."""
        return self.context.peer(target)

    def block(self, client_id: bytes) -> BlockState | None:
        """Return the block with this payload id, which may be a client's id or the locally computed one."""
        return self.blocks.find(client_id)

    @property
    def own_health(self) -> Health:
        """The health without the effects of a stalled chain."""
        if self.health.status == HEALTHY:
            return self.health
        context = self.context
        since_s = context.now - context.config.max_unsafe_interval_s
        fallback_el, builder = (each.without_chain_age(since_s) for each in (context.fallback_el, context.builder))
        return compute_health(self.mode, fallback_el, builder, stream_idle=self.health.stream_idle)

    def has_executed(self, target: EngineTarget, block_hash: bytes) -> bool | None:
        """Return whether a client has executed all flashblocks of the committed block with this hash.

        Such a block joins the client's chain with the next forkchoice update and needs no engine_newPayload.

        Returns:
            True if it has, False if it is still executing them, None if it will not get the block as flashblocks.
        """
        block = next((each for each in reversed(self.blocks) if each.is_committed_as(block_hash)), None)
        return None if block is None else client_sync.has_executed(self.context, target, block)

    def step(self, event: events.Event, now: float) -> list[actions.Action]:
        """Process one event at time `now` (seconds) and return the actions to execute, in order."""
        if self.story.is_full:
            self.story.start_segment()
        context = self.context
        context.actions = []
        context.now = now
        if context.conductor_absent_since_s is None:
            context.conductor_absent_since_s = now
        match event:
            case events.ForkchoiceUpdatedEvent():
                self._on_forkchoice_updated(event)
            case events.PayloadIdReceivedEvent():
                self._on_payload_id(event)
            case events.FlashblockReceivedEvent():
                self._on_flashblock(event.frame, event.flashblock)
            case events.MalformedMessageEvent():
                context.record_violation(self.blocks.current_block, "garbage", event.detail)
            case events.BuilderBusyEvent():
                context.builder_silent_at_s = None
                current = self.blocks.current_block
                record_heartbeat(context, current, 0 if current is None else len(current.entries), from_producer=True)
            case events.ApplyResultEvent():
                client_sync.on_apply_result(context, event)
            case events.FallbackBuildResultEvent():
                fallback_building.on_build_result(context, event)
            case events.FlashblockCommittedEvent() if not self._lineage.predates_rewind(event.frame.epoch):
                self._on_committed(event.frame)
            case events.FlashblockRejectedEvent():
                self._on_rejected(event)
            case events.BlockSealedEvent() if not self._lineage.predates_rewind(event.epoch):
                self._end_blocks_through(event.number)
            case events.RewindEvent():
                self._on_rewind(event)
            case events.LeadershipEvent():
                self._on_leadership(event.epoch, event.leading, known=True)
            case events.ConductorDisconnectedEvent():
                self._on_leadership(self.epoch, False, known=False)
            case events.GetPayloadEvent():
                self._get_payload.on_get_payload(event)
            case events.ClientPayloadsEvent():
                self._get_payload.on_client_payloads(event)
            case events.ExecutionModeSetEvent():
                context.mode = event.mode
            case events.EngineCallFinishedEvent() | events.ClientConnectionEvent() | events.HeadPolledEvent():
                client_sync.on_peer_event(context, event)
        self._advance()
        self.story.record(now, event, None, context.actions)
        return context.actions

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self.blocks.check()
        assert len(self._early_flashblocks) <= EARLY_FRAMES_MAX

    # Forkchoice updates and payload ids

    def _on_forkchoice_updated(self, event: events.ForkchoiceUpdatedEvent) -> None:
        context = self.context
        blocks = self.blocks
        if event.attributes is None:
            era = self._lineage.era if event.head == self._rewound_to else 0
            # With 200 ms blocks, the leader's next update (with attributes) gives the builder this head anyway.
            next_update_imminent = self.leading and not era and self._is_own_subsecond_block(event.head)
            to_builder = self.mode is not ExecutionMode.DISABLED and not next_update_imminent
            context.actions.append(actions.ForwardForkchoiceAction(event.token, to_builder, era=era))
            return
        event = with_open_block_attributes(blocks, with_era(self._lineage.era, event))
        assert event.attributes is not None
        builder_ok = not context.builder.unhealthy_reason
        ignore_unhealthy = context.config.ignore_unhealthy_builders
        to_builder = should_send_to_builder(self.mode, event.attributes.no_tx_pool, builder_ok, ignore_unhealthy)
        previous = blocks.current_block
        if previous is not None and event.payload_id != blocks.current_id and not previous.committed_count:
            previous.done = True
        blocks.current_id = event.payload_id
        block = blocks.open(event.payload_id, event.head, self.mode, context.now)
        if block.attributes is None:
            # A repeated update with the same attributes does not reset the block, unlike upstream.
            block.attributes = event.attributes
            block.mode = self.mode
            block.opened_s = block.last_flashblock_s = context.now
            block.decode()  # flashblocks that a previous leader committed
            self._early_flashblocks.clear()
        block.sent_to_builder = block.sent_to_builder or to_builder
        lacking = block.builder_cursor.next_index
        if to_builder and not context.is_builder_external and block.are_empty(lacking, lacking + 1):
            block.builder_awaits_update = True  # without the deferred flashblocks, it would build their indices again
            to_builder = False
        resumed = external_builder.resume(block) if to_builder and context.is_builder_external else None
        context.actions.append(
            actions.ForwardForkchoiceAction(event.token, to_builder, event.attributes, event.payload_id, 0, resumed)
        )

    def _is_own_subsecond_block(self, block_hash: bytes) -> bool:
        """Return whether this is the 200 ms block that op-node has just built."""
        block = self.blocks.current_block
        if block is None or block.is_on_demand:
            return False
        return block.is_single_flashblock and block.is_committed_as(block_hash)

    def _on_payload_id(self, event: events.PayloadIdReceivedEvent) -> None:
        block = self.blocks.get(event.payload_id)
        if block is None or event.client_id is None:
            return
        self.blocks.add_alias(event.client_id, event.payload_id)
        if event.target is EngineTarget.FALLBACK_EL:
            block.fallback_payload_started = True
            return
        block.builder_confirmed = True
        self.blocks.set_builder_id(event.payload_id, event.client_id)
        early = self._early_flashblocks
        self._early_flashblocks = []
        for frame, flashblock in sorted(early, key=lambda pair: pair[0].index):
            if frame.payload_id == event.client_id:
                self._on_flashblock(frame, flashblock)
            else:
                self.context.count("pending_flashblocks_dropped", "payload_id", f"0x{frame.payload_id.hex()}")

    # Flashblocks from the builder

    def _on_flashblock(self, frame: FlashblockFrame, flashblock: Flashblock) -> None:
        context = self.context
        context.count("messages_processed")
        context.builder_last_seen_s = context.now
        context.builder_silent_at_s = None
        # The id of a superseded build is an alias of the committed block, but its flashblocks are not that block's.
        block = self.blocks.get(frame.payload_id) or self.blocks.find(frame.payload_id)
        if block is None:
            self._on_unknown_payload(frame, flashblock)
            return
        if block.done or block.payload_id != self.blocks.current_id:
            context.count("flashblocks_late", "late", f"block {frame.number} index {frame.index}")
            return
        if not context.is_builder_external:
            self._accept_if_valid(block, frame, flashblock)
        elif not has_hashes(flashblock.diff.state_root):
            context.record_violation(block, "no_state_root", "remove the builder's --flashblocks.disable-state-root")
        elif (fitted := external_builder.fit(block, flashblock)) is None:
            context.count("flashblocks_late", "superseded", f"index {frame.index} adds nothing to the block")
        else:
            self._accept_if_valid(block, build_frame(fitted, encode_body(fitted), frame.parent_hash), fitted)

    def _accept_if_valid(self, block: BlockState, frame: FlashblockFrame, flashblock: Flashblock) -> None:
        context = self.context
        block.fallback_active = False  # or the fallback EL would keep superseding a builder that is a little slower
        result = validate_flashblock(block, frame, flashblock)
        match result.outcome:
            case ValidationOutcome.ACCEPT:
                block.append_from_builder(frame, flashblock, context.now)
                buffered = block.out_of_order.pop(len(block.entries), None)
                if buffered is not None:
                    self._accept_if_valid(block, *buffered)
            case ValidationOutcome.BUFFER:
                block.out_of_order[frame.index] = (frame, flashblock)
                context.count("extend_payload_errors", result.reason, result.detail)
                if block.resend_requested_index != len(block.entries):
                    block.resend_requested_index = len(block.entries)
                    context.actions.append(actions.RequestResendAction())
            case ValidationOutcome.SUPERSEDED:
                block.superseded_index = frame.index
                context.count("flashblocks_late", result.reason, result.detail)
            case ValidationOutcome.DUPLICATE | ValidationOutcome.LATE:
                context.count("flashblocks_late", result.reason, result.detail)
            case ValidationOutcome.REJECT:
                context.record_violation(block, result.reason, result.detail)

    def _on_unknown_payload(self, frame: FlashblockFrame, flashblock: Flashblock) -> None:
        block = self.blocks.current_block
        reply_in_flight = block is not None and block.sent_to_builder and not block.builder_confirmed
        if reply_in_flight and len(self._early_flashblocks) < EARLY_FRAMES_MAX:
            self._early_flashblocks.append((frame, flashblock))
            self.context.count("pending_flashblocks_buffered")
        else:
            self.context.count("current_payload_id_mismatch", "payload_id", f"0x{frame.payload_id.hex()}")

    # Events from the conductor

    def _on_committed(self, frame: FlashblockFrame) -> None:
        context = self.context
        blocks = self.blocks
        block = blocks.find(frame.payload_id)
        if block is None:
            block = blocks.open(frame.payload_id, frame.parent_hash, self.mode, context.now)
        if block.done and not block.committed_count and not block.rewound:
            # op-node began another build during this commit, but no other block can be sealed on that parent now.
            block.done = False
            block.builder_awaits_update = True
        self._end_blocks_through(frame.number, but=block)
        if not block.commit(frame, context.now):
            context.count("committed_flashblock_gap", "", f"block {frame.number} index {frame.index}")
            return
        current = blocks.current_block
        if current is not None and not self._is_after_unreported_rewind(current):
            blocks.supersede_current(block)
        block.submissions_paused = False
        if block.attributes is not None:
            block.decode()  # getPayload may be called for it here; a plain follower need not decode
        if not block.done and (current is None or current.done):
            # After a restart mid-block there was no local forkchoice update, so the commit identifies the open block.
            blocks.current_id = block.payload_id
        self._stream(frame)

    def _stream(self, frame: FlashblockFrame) -> None:
        if frame.key > self.last_streamed:
            self.last_streamed = frame.key
            self.context.actions.append(actions.PublishFlashblockAction(frame))

    def _on_rejected(self, event: events.FlashblockRejectedEvent) -> None:
        block = self.blocks.find(event.payload_id)
        self.context.count("flashblocks_refused_by_ledger", "refused", event.reason)
        if block is not None:
            block.submissions_paused = True
            block.reset_submissions()

    def _end_blocks_through(self, number: int, but: BlockState | None = None) -> None:
        for block in self.blocks.unsettled():
            is_passed = block is not but and block.number is not None and block.number <= number
            if is_passed and not self._is_after_unreported_rewind(block):
                block.done = True

    def _is_after_unreported_rewind(self, block: BlockState) -> bool:
        """Return whether op-node has started this block after a rewind that the conductor has yet to report.

        The two use different connections, so the conductor's last commits on the old chain can arrive after that start.
        """
        return not block.committed_count and is_earlier_era(self._lineage.era, payload_era(block.payload_id))

    def _on_rewind(self, event: events.RewindEvent) -> None:
        """Stop submitting and executing blocks of earlier eras, and allow publishing from the rewound height again."""
        rewind = RewindFrame(event.epoch, event.number, event.block_hash, event.era, "")
        if not self._lineage.is_new(rewind):
            return
        self._lineage = self._lineage.after(rewind)
        self._rewound_to = event.block_hash
        self.last_streamed = min(self.last_streamed, (event.number + 1, -1))
        for block in self.blocks:
            block.rewound = block.rewound or payload_era(block.payload_id) != event.era
            block.done = block.done or block.rewound

    def _on_leadership(self, epoch: int, leading: bool, *, known: bool) -> None:
        # Submissions on the old connection or epoch may be lost, so they are repeated. The state machine accepts
        # duplicates.
        context = self.context
        if context.leadership_known and not known:
            context.conductor_absent_since_s = context.now
        if leading and not context.leading:
            context.builder_last_seen_s = context.now
        if leading and self._lineage.predates_rewind(epoch):
            self._lineage = self._lineage.restarted_in(epoch)
        context.epoch = epoch
        context.leading = leading
        context.leadership_known = known
        for block in self.blocks:
            block.submissions_paused = False
            block.reset_submissions()

    # Level-triggered progress

    def _advance(self) -> None:
        context = self.context
        wake: list[float | None] = []
        unsettled = self.blocks.unsettled()
        by_hash: dict[bytes, list[BlockState]] = {}
        for block in unsettled:
            if block.entries:
                by_hash.setdefault(block.entries[-1].frame.block_hash, []).append(block)
        for block in unsettled:
            parents = by_hash.get(block.parent_hash, ())
            if block.done:
                if not block.is_fully_executed:
                    wake += [client_sync.apply_remaining(context, target, block, parents) for target in TARGETS]
                continue
            self._submit_validated(block)
            client_sync.resume_builder(context, block)
            wake += [client_sync.apply_next(context, target, block, parents) for target in TARGETS]
            wake.append(fallback_building.request_if_due(context, block))
        wake.append(self._get_payload.respond_to_ready())
        wake.append(fallback_building.report_silent_builder(context))
        wake.append(context.builder.expire_violation(context.now))
        current = self.blocks.current_block
        stream_idle = current is not None and (current.is_silent or is_slow_flashblock_pending(context, current))
        health = compute_health(self.mode, context.fallback_el, context.builder, stream_idle=stream_idle)
        if health != self.health or context.must_resend_health:
            self.health = health
            context.must_resend_health = False
            context.actions.append(actions.SetHealthAction(health))
        times = [at_s for at_s in wake if at_s is not None]
        if times:
            context.actions.append(actions.ScheduleTickAction(min(times)))

    def _submit_validated(self, block: BlockState) -> None:
        """Submit validated flashblocks to the conductor, or publish them directly if commits are not required."""
        current = block.payload_id == self.blocks.current_id
        if (
            (block.payload_requested and not block.uses_fallback_payload)
            or not current
            or not self.context.may_submit(block)
        ):
            return
        for entry in block.entries:
            if entry.stage is FlashblockStage.RECEIVED:
                return
            if entry.stage is not FlashblockStage.VALIDATED:
                continue
            if self.context.config.commit_required:
                entry.stage = FlashblockStage.SUBMITTED
                self.context.actions.append(actions.SubmitFlashblockAction(entry.frame))
            else:
                entry.stage = FlashblockStage.COMMITTED
                self._stream(entry.frame)


def _event_size_bytes(event: events.Event) -> int:
    """Return the bytes of flashblock body or execution result that an event keeps in memory."""
    if isinstance(event, events.ApplyResultEvent):
        return len(event.execution_result)
    frame = (
        event.frame
        if isinstance(
            event, events.FlashblockReceivedEvent | events.FlashblockCommittedEvent | events.FallbackBuildResultEvent
        )
        else None
    )
    return 0 if frame is None else len(frame.body)
