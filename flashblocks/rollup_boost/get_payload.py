"""Handling of engine_getPayload: return the committed flashblocks, or a client's payload if none is committed."""

import msgspec

from flashblocks.rollup_boost.actions import (
    FetchClientPayloadsAction,
    ReturnClientPayloadAction,
    ReturnEnvelopeAction,
    StopBuilderJobAction,
)
from flashblocks.rollup_boost.block_state import BlockState, FlashblockStage, Producer
from flashblocks.rollup_boost.client_sync import has_executed
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import ClientPayloadsEvent, EngineTarget, GetPayloadEvent
from flashblocks.rollup_boost.selection import PayloadSource, allows_streaming, select_payload_source
from flashblocks.rollup_boost.slow_flashblocks import get_payload_deadline_s

CONDUCTOR_WAIT_S_MAX = 0.2
CONDUCTOR_ABSENCE_S_MAX = 5.0  # a conductor that has been absent for longer is unlikely to connect in time
COMMIT_WAIT_S_MAX = 0.5
"""How long getPayload waits for submitted flashblocks to commit.

A payload that lacks a committed flashblock cannot be sealed, and after such a rejection upstream's op-node pauses for a
second before it retries.
"""
BUILDER_SILENCE_TIMEOUT_S = 0.5
BUILDER_LATE_S_MAX = 0.2
"""How long getPayload waits for the flashblock of a single-flashblock block before using the fallback EL's block."""


class WaitingRequest(msgspec.Struct, frozen=True):
    """A getPayload request that waits, until `deadline_s` at most, for a commit, the conductor or the builder."""

    token: int
    client_id: bytes
    payload_id: bytes
    deadline_s: float


class GetPayloadHandler:
    """Tracks pending getPayload requests and decides when and with which payload to respond."""

    def __init__(self, context: CoreContext) -> None:
        self._context = context
        self._waiting: list[WaitingRequest] = []
        self._postponed: list[GetPayloadEvent] = []

    def on_get_payload(self, event: GetPayloadEvent) -> None:
        """Handle a getPayload request: close the block, but first wait for a slow flashblock that is in progress."""
        context = self._context
        block = context.blocks.find(event.client_id)
        now = context.now
        if block is None:
            context.actions.append(FetchClientPayloadsAction(event.token, event.client_id, None))
            return
        if block.closing_index < 0:
            block.closing_index = block.fallback_cursor.next_index
        if not block.payload_requested and get_payload_deadline_s(context, block) is not None:
            self._postponed.append(event)
            return
        if block.is_single_flashblock and not block.payload_requested:
            block.builder_deadline_s = now + BUILDER_LATE_S_MAX
        if not self._awaits_builder(block):
            self._close_block(block)
        until_s = now + (CONDUCTOR_WAIT_S_MAX if self._awaits_conductor(block) else COMMIT_WAIT_S_MAX)
        self._waiting.append(WaitingRequest(event.token, event.client_id, block.payload_id, until_s))

    def _close_block(self, block: BlockState) -> None:
        """Close the block, so that later flashblocks from the builder are not included."""
        if block.payload_requested:
            return
        block.payload_requested = True
        self._assess_builder(block)
        blocks = self._context.blocks
        if block.sent_to_builder and not block.is_single_flashblock and self._builder_payload_id(block) is None:
            self._context.actions.append(StopBuilderJobAction(blocks.builder_id(block.payload_id) or block.payload_id))

    def on_client_payloads(self, event: ClientPayloadsEvent) -> None:
        """Select the response once the clients have returned their own payloads."""
        context = self._context
        block = context.blocks.find(event.client_id)
        # Check again: a flashblock may have been committed while the clients' payloads were being fetched.
        committed = block is not None and block.committed_count > 0
        mode = context.mode if block is None else block.mode
        source = select_payload_source(committed, mode, context.config.policy, event.builder, event.l2)
        if source is PayloadSource.FLASHBLOCKS and block is not None:
            self._respond(event.token, block)
            return
        if source is PayloadSource.L2 and block is not None and event.l2_flashblocks and self._may_stream_l2(block):
            # A block without flashblocks would leave a gap in the stream, so the fallback block is committed and
            # published as flashblocks too.
            block.replace_with_fallback_payload(event.l2_flashblocks)
            until_s = context.now + COMMIT_WAIT_S_MAX
            self._waiting.append(WaitingRequest(event.token, event.client_id, block.payload_id, until_s))
            return
        if event.l2 is None:
            context.fallback_el.on_call_result("getPayload failed")
        if event.builder is not None and not event.builder.valid and block is not None:
            context.record_violation(block, "invalid", "the fallback EL rejected the builder's payload")
        context.actions.append(ReturnClientPayloadAction(event.token, source))

    def respond_to_ready(self) -> float | None:
        """Respond to every request that need not wait any longer. Return the next wake-up time, or None."""
        postponed = self._postponed
        self._postponed = []
        for event in postponed:
            self.on_get_payload(event)
        waiting = self._waiting
        self._waiting = []
        now = self._context.now
        blocks = self._context.blocks
        wake: list[float] = []
        for request in waiting:
            block = blocks.get(request.payload_id)
            if block is not None and self._must_wait(block) and now < request.deadline_s:
                self._waiting.append(request)
                wake.append(
                    min(request.deadline_s, block.builder_deadline_s)
                    if self._awaits_builder(block)
                    else request.deadline_s
                )
                continue
            if block is not None:
                self._close_block(block)
            if block is not None and block.committed_count:
                self._respond(request.token, block)
            elif block is not None and block.requires_transaction:
                self._context.actions.append(ReturnClientPayloadAction(request.token, None))
            else:
                builder_id = None if block is None else self._builder_payload_id(block)
                as_flashblocks = block is not None and self._may_stream_l2(block)
                self._context.actions.append(
                    FetchClientPayloadsAction(request.token, request.client_id, builder_id, as_flashblocks)
                )
        blocks_awaited = [block for event in self._postponed if (block := blocks.find(event.client_id)) is not None]
        ends = [get_payload_deadline_s(self._context, block) for block in blocks_awaited]
        return min([*wake, *(end for end in ends if end is not None)], default=None)

    def _respond(self, token: int, block: BlockState) -> None:
        envelope = msgspec.structs.replace(block.envelope(), is_sealed=self._is_sealed_on_demand(block))
        self._context.actions.append(ReturnEnvelopeAction(token, envelope, block.committed_count))

    def _is_sealed_on_demand(self, block: BlockState) -> bool:
        """Return whether the commit of this block's flashblock has sealed it, and neither client needs the payload."""
        context = self._context
        return (
            context.config.commit_required
            and block.is_on_demand
            and not block.rewound
            and all(has_executed(context, target, block) is not None for target in EngineTarget)
            and block.fallback_cursor.next_index > 0
        )

    def _must_wait(self, block: BlockState) -> bool:
        return self._awaits_commit(block) or self._awaits_conductor(block) or self._awaits_builder(block)

    def _awaits_builder(self, block: BlockState) -> bool:
        """Return whether the flashblock of a single-flashblock block is still being built or validated."""
        if (
            not block.is_single_flashblock
            or block.payload_requested
            or block.committed_count
            or self._context.now >= block.builder_deadline_s
        ):
            return False
        builder = self._context.builder
        builder_available = (
            block.sent_to_builder
            and builder.connected is not False
            and not builder.unhealthy_reason
            and not block.distrust_reason
        )
        return (builder_available or bool(block.entries)) and self._context.may_submit(block)

    def _awaits_conductor(self, block: BlockState) -> bool:
        """Return whether to wait for the conductor, which is about to connect, to confirm our leadership.

        Without that confirmation no flashblock can be submitted, so responding now would leave a gap in the stream.
        """
        context = self._context
        away_s = context.now - (context.conductor_absent_since_s or context.now)
        if context.leadership_known or away_s > CONDUCTOR_ABSENCE_S_MAX:
            return False
        wanted = block.attributes is not None and not block.attributes.no_tx_pool and not block.committed_count
        return wanted and context.config.commit_required and allows_streaming(block.mode)

    def _awaits_commit(self, block: BlockState) -> bool:
        return self._context.config.commit_required and self._context.leading and block.has_pending_submission

    def _assess_builder(self, block: BlockState) -> None:
        """At the end of a block, record a violation if the builder was silent or skipped an index."""
        since_s = self._context.builder_last_seen_s if block.is_single_flashblock else block.opened_s
        waited_s = self._context.now - since_s
        opened_here = block.attributes is not None
        replaced = all(entry.producer is Producer.FALLBACK_EL for entry in block.entries)
        if block.out_of_order:
            self._context.record_violation(
                block, "missing_flashblock", f"index {len(block.entries)} was never received"
            )
        elif (
            block.sent_to_builder
            and opened_here
            and replaced
            and not block.requires_transaction
            and not block.distrust_reason
            and waited_s >= BUILDER_SILENCE_TIMEOUT_S
        ):
            self._context.record_violation(block, "silent", "no flashblock for this payload")
        elif not block.distrust_reason and any(
            entry.from_local_builder and entry.stage > FlashblockStage.RECEIVED for entry in block.entries
        ):
            self._context.builder.record_clean_block(block.payload_id)

    def _builder_payload_id(self, block: BlockState) -> bytes | None:
        """Return the id under which to fetch the builder's payload, or None.

        Only used when commits are not required.
        """
        committed = self._context.config.commit_required
        if committed or block.committed_count or not block.builder_confirmed or block.distrust_reason:
            return None
        return self._context.blocks.builder_id(block.payload_id)

    def _may_stream_l2(self, block: BlockState) -> bool:
        """Return whether the fallback EL's payload may be submitted as flashblocks. This happens once per block."""
        if (
            block.attributes is None
            or block.attributes.no_tx_pool
            or block.uses_fallback_payload
            or block.committed_count
        ):
            return False
        context = self._context
        current = block.payload_id == context.blocks.current_id
        return context.config.commit_required and current and context.may_submit(block)
