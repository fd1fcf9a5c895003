"""The builder's payload source: turns Engine API calls and timers into events for `BuilderCore`, and runs its actions.

The core decides when a flashblock is built and published. `candidates` builds it, and `publisher` publishes it.
"""

import asyncio
from collections.abc import Callable

import msgspec

from flashblocks.actors.builder.candidates import CandidateBuilder, FlashblockFactory
from flashblocks.actors.builder.metrics import record_block
from flashblocks.actors.builder.publisher import FlashblockPublisher
from flashblocks.actors.execution.engine_api.payload_source import UnknownPayload
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.builder import actions, events
from flashblocks.builder.core import EXTRA_DEADLINE_S_DEFAULT, BuilderCore, JobPhase
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Header
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.base_time import BLOCK_TIME_MS
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock

FLUSH_POLL_S = 0.002
FLUSH_POLLS_MAX = 50


class _PayloadJob(msgspec.Struct, frozen=True):
    """The block that op-node requested, and when (Unix seconds)."""

    parent: Header
    attributes: PayloadAttributes
    began_s: float


class FlashblockSource:
    """Builds payloads as flashblocks, one payload at a time.

    Args:
        on_bug: Receives an unexpected exception from a timer or a background task.
        on_build_started: Called for each build, unless another builder made the previous block.
    """

    def __init__(
        self,
        live: LiveChain,
        timing: FlashblockTiming,
        factory: FlashblockFactory,
        publisher: FlashblockPublisher,
        metrics: UpstreamMetrics,
        *,
        on_bug: Callable[[BaseException], None],
        on_build_started: Callable[[], None],
        extra_deadline_s: float = EXTRA_DEADLINE_S_DEFAULT,
    ) -> None:
        self.core = BuilderCore(timing, extra_deadline_s)
        self.publisher = publisher
        self._candidates = CandidateBuilder(
            live,
            factory,
            timing,
            metrics,
            on_event=self._dispatch,
            on_busy=publisher.announce_busy,
            on_candidate=publisher.announce_candidate,
            on_bug=on_bug,
        )
        self._live = live
        self._now = live.platform.schedule_time
        self._timing = timing
        self._metrics = metrics
        self._on_bug = on_bug
        self._on_build_started = on_build_started
        self._job: _PayloadJob | None = None  # the latest one, which may have ended
        self._waiting_build: actions.BuildFlashblockAction | None = None  # for the job's required transaction
        self._timer: asyncio.TimerHandle | None = None
        self._last_block_was_ours = True  # the previous block consisted of flashblocks published here

    # Events

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Start a build, or continue after the payload's followed flashblocks. Raises InvalidAttributes."""
        followed = self._live.executor.followed_block(payload_id)
        last = None if followed is None or followed.last_index < 0 else followed.last_index
        if self.core.payload_id != payload_id:
            self._start_job(parent, attributes, [] if followed is None else followed.flashblocks())
        self._dispatch(
            events.PayloadAttributesEvent(
                payload_id,
                attributes.due_s,
                attributes.no_tx_pool,
                last,
                attributes.is_single_flashblock,
                attributes.is_on_demand,
            )
        )
        if self._last_block_was_ours:
            self._on_build_started()

    def _start_job(self, parent: Header, attributes: PayloadAttributes, followed: list[Flashblock]) -> None:
        is_consecutive = self._job is not None and parent.number == self._job.parent.number + 1
        self._last_block_was_ours = self._last_block_was_ours or not is_consecutive
        self._job = _PayloadJob(parent, attributes, self._now())
        self.publisher.start_payload(followed)
        self._live.build_trace.on_block_requested(CALLER.get().traceparent)
        if followed:
            self._live.build_trace.on_takeover()
        block_time_ms = BLOCK_TIME_MS if attributes.is_single_flashblock else self._timing.block_time_ms
        slot_began_s = attributes.due_s - block_time_ms / 1000
        self._metrics.observe("fcu_arrival_delay", (self._job.began_s - slot_began_s) * 1000)

    async def get(self, payload_id: bytes) -> Envelope:
        """Stop publishing and return the block made of the published flashblocks. Raises UnknownPayload."""
        ending = self._job if self.core.payload_id == payload_id else None
        scheduled = len(self.core.triggers)
        self._dispatch(events.GetPayloadEvent(payload_id))
        followed = self._live.executor.followed_block(payload_id)
        if followed is None or followed.last_index < 0:
            raise UnknownPayload(payload_id.hex())
        sealed = followed.assembled()
        envelope = envelope_from_block(sealed.block, sealed.receipts)
        if ending is not None:
            flashblocks = sum(1 for frame in self.publisher.published if frame.index)
            usual = self._timing.flashblocks_per_block
            took_s = self._now() - ending.began_s
            record_block(self._metrics, envelope.payload.transactions, flashblocks, scheduled, usual, took_s)
        return envelope

    async def flush(self, tx_hash: bytes) -> None:
        """Publish the next flashblock as soon as the pool has this transaction, if this builder is the leader's."""
        for _ in range(FLUSH_POLLS_MAX):
            if self._job is None or self._job.parent.number + 1 < self._live.chain.head.number:
                return
            if self.core.phase is JobPhase.BUILDING and tx_hash in self._live.pool:
                self._dispatch(events.FlushEvent())
                return
            await asyncio.sleep(FLUSH_POLL_S)

    def on_submitted(self, tx_hash: bytes) -> None:
        """Start the build that waits for this transaction, which the pool has accepted."""
        if self._waiting_build is not None and self._job is not None and tx_hash == self._job.attributes.required_tx:
            self._perform(self._waiting_build)

    def on_flashblock_applied(self, flashblock: Flashblock) -> None:
        """Handle a committed flashblock that was executed here. If another builder made it, continue after it."""
        if self.publisher.has(flashblock):
            self._live.build_trace.on_committed(flashblock.payload_id, flashblock.index)
        elif flashblock.payload_id == self.core.payload_id:
            self.publisher.replace_from(flashblock)
            self._dispatch(events.FlashblockCommittedEvent(flashblock.payload_id, flashblock.index, foreign=True))

    def on_head_changed(self, number: int, block_hash: bytes) -> None:
        """End the job once the head reaches its block's number, whichever client built that block."""
        for frame in self.publisher.published_in(block_hash):
            self._live.build_trace.on_committed(frame.payload_id, frame.index)
        self._live.build_trace.on_sealed(number)
        if self._job is None or number != self._job.parent.number + 1:
            return
        missing = self.publisher.missing_from(block_hash)
        self._last_block_was_ours = missing is not None
        if missing is not None:
            self._candidates.allowance.on_block_sealed(missing=missing)
        if self.core.payload_id:
            self._dispatch(events.GetPayloadEvent(self.core.payload_id))

    async def close(self) -> None:
        """Stop building."""
        if self._timer is not None:
            self._timer.cancel()
        await self._candidates.close()

    # Actions

    def _dispatch(self, event: events.Event) -> None:
        try:
            for action in self.core.step(event, self._now()):
                self._perform(action)
        except ExecutionError:
            raise  # the attributes cannot be built, which is not a bug
        except Exception as bug:
            self._on_bug(bug)
            raise

    def _perform(self, action: actions.Action) -> None:
        job = self._job
        assert job is not None, "the core acts only after payload attributes"
        match action:
            case actions.BuildBaseFlashblockAction(payload_id):
                self._open_block(payload_id, job)
            case actions.BuildFlashblockAction():
                required_tx = job.attributes.required_tx
                self._waiting_build = action if required_tx and required_tx not in self._live.pool else None
                if self._waiting_build is None:
                    self._candidates.start(action, required_tx)
            case actions.PublishAction():
                self.publisher.publish(self._candidates.take(), job.parent.hash, action)
            case actions.ScheduleTickAction(at_s):
                self._schedule_tick(at_s)
            case actions.CancelJobAction(reason=reason, unpublished=unpublished):
                self._waiting_build = None
                self._candidates.cancel()
                self._metrics.count(f"payload_job_cancellation_{reason.value}")
                if unpublished:
                    self._metrics.count("flashblock_publish_suppressed_total")

    def _open_block(self, payload_id: bytes, job: _PayloadJob) -> None:
        try:
            base = self._candidates.open_block(payload_id, job.parent.hash, job.attributes)
        except ExecutionError:
            self._dispatch(events.BuildFailedEvent(payload_id, 0))
            raise
        if base is not None and job.attributes.no_tx_pool:
            self.publisher.adopt(base.built)  # such a block is not streamed, but getPayload returns it
        self._dispatch(events.CandidateBuiltEvent(payload_id, 0))

    def _schedule_tick(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0.0, at_s - self._now())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._dispatch, events.TickEvent())
