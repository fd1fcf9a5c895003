"""The builder's payload source: drives `BuilderCore` in real time, builds in slices and publishes at each trigger.

Between two triggers a candidate grows as directed by `flashblocks.builder.pacing`. At the trigger the last sealed
candidate is published, whatever work is in progress. Building yields to the event loop every few milliseconds.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import msgspec

from flashblocks.actors.builder.metrics import observe_with_gauge, record_block, record_flashblock
from flashblocks.actors.component import fault_points
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.payload_source import UnknownPayload
from flashblocks.actors.links.websocket.frame_server import FrameServer, Peer
from flashblocks.builder.actions import (
    Action,
    BuildBaseFlashblockAction,
    BuildFlashblockAction,
    CancelJobAction,
    PublishAction,
    ScheduleTickAction,
)
from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.core import EXTRA_DEADLINE_S_DEFAULT, BuilderCore
from flashblocks.builder.events import (
    BuildFailedEvent,
    CandidateBuiltEvent,
    Event,
    FlashblockCommittedEvent,
    GetPayloadEvent,
    PayloadAttributesEvent,
    TickEvent,
)
from flashblocks.builder.flashblock_builder import (
    BuiltFlashblock,
    FlashblockBuilder,
    build_base_flashblock,
    execute_forced,
)
from flashblocks.builder.pacing import (
    BuildPacer,
    CostEstimates,
    DoneStep,
    ExecutionAllowance,
    FillStep,
    SealStep,
    SleepStep,
)
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.execution.block.fees import read_l1_parameters
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.errors import ExecutionError, InvalidAttributes
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.rollup_boost.health import HEALTHY
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.base_time import BLOCK_TIME_MS
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, encode_body
from flashblocks.wire.frames import FlashblockFrame, Frame, HealthFrame, build_frame

FILL_AFTER_LONG_RUNNING_S_MIN = 0.040
"""The fill time granted after a long-running transaction, so that transactions that arrived meanwhile fit too."""


class _EncodedCandidate(msgspec.Struct, frozen=True):
    """An encoded candidate, with its seal time (Unix seconds) and the time spent building it."""

    built: BuiltFlashblock
    body: bytes
    sealed_s: float
    took_s: float
    execution_s: float = 0.0
    last: bool = False


class FlashblockSource:
    """Builds payloads as flashblocks. Published ones go to ``stream`` and are adopted by the client's follower."""

    def __init__(
        self,
        live: LiveChain,
        timing: FlashblockTiming,
        stream: FrameServer,
        bundles: BundlePool,
        metrics: UpstreamMetrics,
        on_bug: Callable[[BaseException], None],
        *,
        gas_per_transaction: int | None = None,
        uncompressed_bytes_per_block: int | None = None,
        extra_deadline_s: float = EXTRA_DEADLINE_S_DEFAULT,
        on_build_started: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the source. `on_build_started` is called for each build, unless the previous block was foreign."""
        self.core = BuilderCore(timing, extra_deadline_s)
        self.published: list[FlashblockFrame] = []
        self._live = live
        self._now = live.platform.schedule_time
        self._timing = timing
        self._stream = stream
        self._bundles = bundles
        self._metrics = metrics
        self._log = live.log
        self._gas_per_transaction = gas_per_transaction
        self._uncompressed_bytes_per_block = uncompressed_bytes_per_block
        self._parent: Header | None = None
        self._attributes: PayloadAttributes | None = None
        self._candidate: _EncodedCandidate | None = None
        self._block_after_forced: tuple[OpenBlock, tuple[Transaction, ...]] | None = None
        """For a single-flashblock block: the open block after its forced transactions, and those transactions."""
        self._flashblock_builder: FlashblockBuilder | None = None
        self._build_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._costs = CostEstimates()
        self._allowance = ExecutionAllowance(timing)
        self._began_s = 0.0
        self._fees = 0  # priority fees of the candidate, in wei
        self._last_block_was_ours = True  # the previous block consisted of flashblocks published here
        self._block_hashes: dict[int, bytes] = {}  # block hash after each index of the job's payload
        self._trace = live.build_trace
        self._on_bug = on_bug
        self._on_build_started = on_build_started

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Start a build, or continue after the payload's followed flashblocks. Raises InvalidAttributes."""
        followed = self._live.follower.followed_block(payload_id)
        last = None if followed is None or followed.last_index < 0 else followed.last_index
        if self.core.payload_id != payload_id:
            is_consecutive = self._parent is not None and parent.number == self._parent.number + 1
            self._last_block_was_ours = self._last_block_was_ours or not is_consecutive
            self._parent = parent
            self._attributes = attributes
            self.published = []
            steps = [] if followed is None else followed.flashblocks()
            self._block_hashes = {step.index: step.diff.block_hash for step in steps}
            self._began_s = self._now()
            if last is not None:
                self._trace.on_takeover()
            block_time_ms = BLOCK_TIME_MS if attributes.is_single_flashblock else self._timing.block_time_ms
            slot_began_s = attributes.time_s - block_time_ms / 1000
            self._metrics.observe("fcu_arrival_delay", (self._now() - slot_began_s) * 1000)
        self._dispatch(
            PayloadAttributesEvent(
                payload_id, attributes.time_s, attributes.no_tx_pool, last, attributes.is_single_flashblock
            )
        )
        if self._last_block_was_ours:
            self._on_build_started()

    async def get(self, payload_id: bytes) -> Envelope:
        """Stop publishing and return the block made of the published flashblocks. Raises UnknownPayload."""
        ending = self.core.payload_id == payload_id
        scheduled = len(self.core.triggers)
        began_s = self._began_s
        self._dispatch(GetPayloadEvent(payload_id))
        followed = self._live.follower.followed_block(payload_id)
        if followed is None or followed.last_index < 0:
            raise UnknownPayload(payload_id.hex())
        sealed = followed.sealed()
        envelope = envelope_from_block(sealed.block, sealed.receipts)
        if ending:
            flashblocks = sum(1 for frame in self.published if frame.index)
            usual = self._timing.flashblocks_per_block
            took_s = self._now() - began_s
            record_block(self._metrics, envelope.payload.transactions, flashblocks, scheduled, usual, took_s)
        return envelope

    async def close(self) -> None:
        """Stop building."""
        if self._timer is not None:
            self._timer.cancel()
        if self._build_task is not None:
            self._build_task.cancel()
            await asyncio.wait([self._build_task])

    def on_flashblock_applied(self, flashblock: Flashblock, committed: bool) -> None:
        """Handle a committed flashblock that was executed here. If another builder made it, continue after it."""
        index = flashblock.index
        block_hash = flashblock.diff.block_hash
        if flashblock.payload_id != self.core.payload_id or self._block_hashes.get(index) == block_hash:
            return
        self._block_hashes = {each: known_hash for each, known_hash in self._block_hashes.items() if each < index}
        self._block_hashes[index] = block_hash
        self.published = [frame for frame in self.published if frame.index < index]
        self._dispatch(FlashblockCommittedEvent(flashblock.payload_id, index, foreign=True))

    def on_head_changed(self, number: int, block_hash: bytes) -> None:
        """End the job once the head reaches its block's number, whichever client built that block."""
        if self._parent is None or number != self._parent.number + 1:
            return
        self._last_block_was_ours = block_hash in self._block_hashes.values()
        if self._last_block_was_ours:
            taken = max(index for index, known_hash in self._block_hashes.items() if known_hash == block_hash)
            self._allowance.on_block_sealed(missing=max(self._block_hashes) - taken)
        if self.core.payload_id:
            self._dispatch(GetPayloadEvent(self.core.payload_id))

    def replay_to_subscriber(self, peer: Peer, joined: bool) -> None:
        """Send a new binary-frame subscriber the open block's flashblocks that it has missed."""
        if joined and peer.frames:
            for frame in self.published:
                self._stream.send(peer, frame)

    # Driving the core

    def _dispatch(self, event: Event) -> None:
        try:
            for action in self.core.step(event, self._now()):
                self._perform(action)
        except ExecutionError:
            raise  # the attributes cannot be built, which is not a bug
        except Exception as bug:
            self._on_bug(bug)
            raise

    def _perform(self, action: Action) -> None:
        match action:
            case BuildBaseFlashblockAction():
                self._build_base_flashblock(action)
            case BuildFlashblockAction():
                self._cancel_build()
                self._candidate = None
                self._build_task = asyncio.create_task(
                    self._build_flashblock(action), name=f"flashblock {action.index}"
                )
                self._build_task.add_done_callback(self._on_build_task_done)
            case PublishAction():
                self._publish(action)
            case ScheduleTickAction(at_s):
                self._schedule_tick(at_s)
            case CancelJobAction():
                self._cancel_job(action)

    def _schedule_tick(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(max(0.0, at_s - self._now()), self._dispatch, TickEvent())

    def _cancel_build(self) -> None:
        if self._build_task is not None and self._build_task is not asyncio.current_task():
            self._build_task.cancel()
        self._build_task = self._flashblock_builder = None

    def _on_build_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_bug(error)

    def _cancel_job(self, cancel: CancelJobAction) -> None:
        self._cancel_build()
        self._candidate = None
        self._metrics.count(f"payload_job_cancellation_{cancel.reason.value}")
        if cancel.unpublished:
            self._metrics.count("flashblock_publish_suppressed_total")

    # Building

    def _build_base_flashblock(self, action: BuildBaseFlashblockAction) -> None:
        began = time.perf_counter()
        assert self._parent is not None and self._attributes is not None
        found = self._live.follower.header_and_state(self._parent.hash)
        if found is None:
            self._dispatch(BuildFailedEvent(action.payload_id, 0))
            raise InvalidAttributes("the state of the parent block is not available")
        header, state = found
        hashes = self._live.follower.ancestor_hashes(header.hash)
        try:
            block = OpenBlock.start(self._live.spec, header, state, self._attributes, block_hashes=hashes)
            forced = self._attributes.transactions
            built = None
            if self.core.single_flashblock and not self._attributes.no_tx_pool:
                self._block_after_forced = block, execute_forced(block, forced)
            else:
                built = build_base_flashblock(block, action.payload_id, forced)
        except ExecutionError:
            self._metrics.count("invalid_built_blocks_count")
            self._dispatch(BuildFailedEvent(action.payload_id, 0))
            raise
        took_s = time.perf_counter() - began
        observe_with_gauge(self._metrics, "sequencer_tx_duration", took_s)
        if built is not None:
            self._candidate = _EncodedCandidate(built, encode_body(built.flashblock), self._now(), took_s)
            if self._attributes.no_tx_pool:
                self._adopt(built)
        self._dispatch(CandidateBuiltEvent(action.payload_id, 0))

    async def _build_flashblock(self, build: BuildFlashblockAction) -> None:
        """Improve the candidate until its trigger. Ends early if another flashblock replaces it."""
        builder = self._create_flashblock_builder(build)
        if builder is None:
            self._dispatch(BuildFailedEvent(build.payload_id, build.index))
            return
        pool = self._live.pool
        bundles = self._bundles
        due_s = await self._run_long_running(builder, build.due_s) if build.may_be_late else build.due_s
        pacer = BuildPacer(self._now(), due_s, self._allowance.seconds(last=build.last), self._costs, last=build.last)
        while self._flashblock_builder is builder:
            began_s = self._now()
            revision = pool.revision + bundles.revision
            match pacer.next_step(began_s, revision):
                case FillStep(until_s, deadline_s, rescan):
                    if rescan:
                        builder.refresh_candidates()
                        scanned_s = self._now()
                        pacer.record_scan(began_s, scanned_s, revision)
                        observe_with_gauge(self._metrics, "transaction_pool_fetch_duration", scanned_s - began_s)
                    filling = (
                        self._live.platform.cpu_time()
                    )  # CPU time, so that a busy machine does not shrink the flashblock
                    exhausted = builder.run(until_s, deadline_s)
                    took_s = self._live.platform.cpu_time() - filling
                    pacer.record_fill(took_s, exhausted=exhausted, unsealed=builder.has_unsealed_changes)
                    await asyncio.sleep(0)
                case SealStep():
                    self._seal(builder, build, pacer)
                case SleepStep(until_s):
                    await asyncio.sleep(max(0.0, until_s - began_s))
                case DoneStep():
                    return

    async def _run_long_running(self, builder: FlashblockBuilder, due_s: float) -> float:
        """Execute a long-running transaction, if there is one, and return the flashblock's new due time.

        It runs in a thread, so that the event loop stays responsive. Health frames notify rollup-boost that the builder
        is busy.
        """
        while self._flashblock_builder is builder and (long_running := builder.next_long_running()) is not None:
            self._log.info("long-running transaction started", tx="0x" + long_running.hash.hex())
            running = asyncio.create_task(asyncio.to_thread(builder.run_long_running, long_running))
            while not running.done():
                self._broadcast_frame(
                    HealthFrame(HEALTHY, "a transaction needs longer than a flashblock", stream_idle=True)
                )
                await asyncio.wait((running,), timeout=self._timing.flashblock_time_ms / 1000)
            await running
            builder.report_to_pool()
            self._log.info(
                "long-running transaction finished",
                tx="0x" + long_running.hash.hex(),
                included=len(builder.packer.included),
            )
            due_s = max(due_s, self._now() + FILL_AFTER_LONG_RUNNING_S_MIN)
        return due_s

    def _broadcast_frame(self, frame: Frame) -> None:
        for peer in self._stream.peers:
            if peer.frames:
                self._stream.send(peer, frame)

    def _create_flashblock_builder(self, build: BuildFlashblockAction) -> FlashblockBuilder | None:
        followed = self._live.follower.followed_block(build.payload_id)
        forced = tuple[Transaction, ...]()
        if (-1 if followed is None else followed.last_index) != build.index - 1:
            self._log.error(
                "cannot build flashblock: the previous index is not the last one followed", index=build.index
            )
            return None
        if build.index:
            assert followed is not None
            block = followed.fork_open_block()
        else:
            assert self._block_after_forced is not None, "the forced transactions were executed before index 0 is built"
            block, forced = self._block_after_forced
            self._block_after_forced = None
        fault_points.diverge_if_armed(block.state.delta_balance)
        share = flashblock_budget(self._limits(block), build.share, build.shares)
        self._flashblock_builder = FlashblockBuilder(
            build.payload_id,
            build.index,
            block,
            self._live.pool,
            self._bundles,
            share,
            clock=self._now,
            prefetcher=self._live.prefetcher,
            forced=forced,
        )
        return self._flashblock_builder

    def _seal(self, builder: FlashblockBuilder, build: BuildFlashblockAction, pacer: BuildPacer) -> None:
        began_s = self._now()
        built = builder.seal()
        observe_with_gauge(self._metrics, "state_root_calculation_duration", self._now() - began_s)
        body = encode_body(built.flashblock)
        ended_s = self._now()
        pacer.record_seal(began_s, ended_s)
        self._record_candidate(builder, pacer.executed_s + pacer.sealing_s)
        self._candidate = _EncodedCandidate(
            built, body, ended_s, pacer.executed_s + pacer.sealing_s, pacer.executed_s, build.last
        )
        self._dispatch(CandidateBuiltEvent(build.payload_id, build.index))

    def _record_candidate(self, builder: FlashblockBuilder, worked_s: float) -> None:
        metrics = self._metrics
        fees = builder.packer.fees
        metrics.observe("continuous_build_duration", worked_s)
        metrics.count("continuous_candidates_evaluated")
        if self._candidate is not None:
            metrics.count("continuous_candidates_improved")
            metrics.observe("continuous_fee_improvement", fees - self._fees)
        self._fees = fees

    def _limits(self, block: OpenBlock) -> BlockLimits:
        rules = block.state.environment.rules
        scalar = read_l1_parameters(block.state, rules).da_footprint_gas_scalar if rules.jovian else 0
        limits = BlockLimits(
            gas_limit=block.gas_limit,
            da_footprint_gas_scalar=scalar or None,
            uncompressed_bytes_per_block=self._uncompressed_bytes_per_block,
            gas_per_transaction=self._gas_per_transaction,
        )
        return limits.with_da_size(*self._live.max_da_size).with_gas_limit(self._live.gas_limit_override)

    def _to_traced_frame(self, ready: _EncodedCandidate) -> FlashblockFrame:
        assert self._parent is not None
        built = ready.built
        flashblock = built.flashblock
        began_s = ready.sealed_s - ready.took_s
        hashes = [transaction.hash for transaction in built.transactions]
        quiet = flashblock.whole and not any(transaction.is_signed for transaction in built.transactions)
        trace = self._trace.on_built(
            flashblock.payload_id, flashblock.number, flashblock.index, began_s, ready.sealed_s, hashes, quiet=quiet
        )
        return build_frame(flashblock, ready.body, self._parent.hash, traceparent=trace)

    def _record_build(self, ready: _EncodedCandidate, builder: FlashblockBuilder) -> None:
        """Record the metrics of a published flashblock and log its dropped transactions."""
        built = ready.built
        record_flashblock(self._metrics, built, builder.executor.stats, ready.took_s, ready.execution_s)
        for candidate, reason in builder.packer.dropped:
            self._log.info("transaction dropped", tx="0x" + candidate.hash.hex(), reason=reason)

    # Publishing

    def _publish(self, publish: PublishAction) -> None:
        ready = self._candidate
        self._candidate = None
        builder = self._flashblock_builder
        self._flashblock_builder = None
        assert ready is not None and ready.built.flashblock.index == publish.index
        began = time.perf_counter()
        built = ready.built if builder is None else builder.freeze()
        if built is None or not self._adopt(built):
            return
        frame = self._to_traced_frame(ready)
        metrics = self._metrics
        observe_with_gauge(metrics, "state_transition_merge_duration", time.perf_counter() - began)
        self._stream.publish(frame)
        self.published.append(frame)
        self._trace_published(built)
        metrics.count("messages_sent_count")
        metrics.count("fanout_no_subscribers", 0 if self._stream.peers else 1)
        metrics.observe("flashblock_byte_size_histogram", len(frame.body))
        metrics.observe("flashblock_num_tx_histogram", len(built.transactions))
        if builder is not None:
            self._record_build(ready, builder)
        if builder is not None:
            metrics.count("continuous_trigger_miss_total" if publish.waited else "continuous_trigger_ready_total")
            if publish.waited:
                metrics.observe("continuous_trigger_fallback_wait_duration", publish.late_s)
            metrics.observe(
                "flashblock_publish_timing_milliseconds", publish.late_s * 1000, flashblock_index=str(publish.index)
            )
        for transaction in built.transactions:
            self._bundles.remove_included(transaction.hash)
        self._log.debug(
            "flashblock",
            number=built.flashblock.number,
            index=publish.index,
            transactions=len(built.transactions),
            late_ms=round(publish.late_s * 1000, 1),
        )

    def _trace_published(self, built: BuiltFlashblock) -> None:
        flashblock = built.flashblock
        hashes = [transaction.hash for transaction in built.transactions]
        self._trace.on_published(flashblock.payload_id, flashblock.number, flashblock.index, hashes, time.time())

    def _adopt(self, built: BuiltFlashblock) -> bool:
        flashblock = built.flashblock
        known = self._live.follower.followed_block(flashblock.payload_id)
        if flashblock.index != (0 if known is None else known.last_index + 1):
            return False  # already adopted (no_tx_pool), or the chain has passed this block and pruned it
        self._live.follower.adopt(
            flashblock.payload_id, flashblock, built.sealed, built.working, transactions=built.transactions
        )
        self._block_hashes[flashblock.index] = flashblock.diff.block_hash
        return True
