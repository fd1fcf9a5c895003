"""Build the candidates of the next flashblock, in slices that yield to the event loop every few milliseconds.

Between two triggers a candidate grows as directed by `flashblocks.builder.pacing`. The source takes the final candidate
at the trigger, or as soon as it is ready.
"""

import asyncio
import time
from collections.abc import Callable

import msgspec

from flashblocks.actors.builder.metrics import observe_with_gauge, record_candidate
from flashblocks.actors.component import fault_points
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.builder.actions import BuildFlashblockAction
from flashblocks.builder.announcements import CandidateAnnouncer
from flashblocks.builder.budget import BlockLimits, flashblock_budget
from flashblocks.builder.events import BuildFailedEvent, CandidateBuiltEvent, Event
from flashblocks.builder.flashblock_builder import (
    BuiltFlashblock,
    FlashblockBuilder,
    build_base_flashblock,
    execute_forced,
)
from flashblocks.builder.pacing import (
    AssembleStep,
    BuildPacer,
    CostEstimates,
    DoneStep,
    ExecutionAllowance,
    FillStep,
    SleepStep,
)
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.execution.block.fees import read_l1_parameters
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.errors import ExecutionError, InvalidAttributes
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import CandidateFrame

FILL_AFTER_LONG_RUNNING_S_MIN = 0.040
"""The fill time granted after a long-running transaction, so that transactions that arrived meanwhile fit too."""


class Candidate(msgspec.Struct, frozen=True):
    """An assembled and encoded flashblock that is ready to be published.

    Attributes:
        assembled_s: When it was assembled, in Unix seconds.
        took_s: The time spent building it, of which `execution_s` went into executing transactions.
        fees: Its priority fees, in wei.
        builder: The builder that made it. None if it has only the forced transactions.
    """

    built: BuiltFlashblock
    body: bytes
    assembled_s: float
    took_s: float
    execution_s: float = 0.0
    fees: int = 0
    builder: FlashblockBuilder | None = None


class FlashblockFactory:
    """Finds the open block on which a flashblock is built, and its budget. A limit of None means unlimited."""

    def __init__(
        self,
        live: LiveChain,
        metrics: UpstreamMetrics,
        *,
        gas_per_transaction: int | None,
        uncompressed_bytes_per_block: int | None,
    ) -> None:
        self._live = live
        self._metrics = metrics
        self._gas_per_transaction = gas_per_transaction
        self._uncompressed_bytes_per_block = uncompressed_bytes_per_block
        self._block_after_forced: tuple[OpenBlock, tuple[Transaction, ...]] | None = None
        """For a single-flashblock block: the open block after its forced transactions, and those transactions."""

    @property
    def revision(self) -> int:
        """A counter that increases whenever the pool or the bundles change."""
        return self._live.pool.revision + self._live.bundles.revision

    def open_block(self, payload_id: bytes, parent_hash: bytes, attributes: PayloadAttributes) -> Candidate | None:
        """Execute the forced transactions and return index 0.

        Returns None for a single-flashblock block, whose index 0 is filled from the pool first: see `create_builder`.

        Raises:
            ExecutionError: If the attributes cannot be built on this parent.
        """
        began = time.perf_counter()
        executor = self._live.executor
        found = executor.header_and_state(parent_hash)
        if found is None:
            raise InvalidAttributes("the state of the parent block is not available")
        header, state = found
        hashes = executor.ancestor_hashes(header.hash)
        built = None
        try:
            block = OpenBlock.start(self._live.spec, header, state, attributes, block_hashes=hashes)
            if attributes.is_single_flashblock and not attributes.no_tx_pool:
                self._block_after_forced = block, execute_forced(block, attributes.transactions)
            else:
                built = build_base_flashblock(block, payload_id, attributes.transactions)
        except ExecutionError:
            self._metrics.count("invalid_built_blocks_count")
            raise
        took_s = time.perf_counter() - began
        observe_with_gauge(self._metrics, "sequencer_tx_duration", took_s)
        if built is None:
            return None
        return Candidate(built, encode_body(built.flashblock), self._live.platform.schedule_time(), took_s)

    def create_builder(self, build: BuildFlashblockAction) -> FlashblockBuilder | None:
        """Create the builder of a flashblock, or return None if its predecessor is not the last one followed."""
        live = self._live
        followed = live.executor.followed_block(build.payload_id)
        if (-1 if followed is None else followed.last_index) != build.index - 1:
            live.log.error(
                "cannot build flashblock: the previous index is not the last one followed", index=build.index
            )
            return None
        if build.index:
            assert followed is not None
            block = followed.copy_open_block()
            forced = tuple[Transaction, ...]()
        else:
            assert self._block_after_forced is not None, "the forced transactions were executed before index 0 is built"
            block, forced = self._block_after_forced
            assert block.attributes is not None
            if live.is_dev_chain and not block.attributes.is_on_demand:  # a flush starts the flashblock again
                block = block.copy()
        fault_points.diverge_if_armed(block.state.delta_balance)
        return FlashblockBuilder(
            build.payload_id,
            build.index,
            block,
            live.pool,
            live.bundles,
            flashblock_budget(self._limits(block), build.share, build.shares),
            clock=live.platform.schedule_time,
            prefetcher=live.prefetcher,
            forced=forced,
            guard=live.crash_guard,
            cpu_time=live.platform.cpu_time,
        )

    def _limits(self, block: OpenBlock) -> BlockLimits:
        rules = block.state.environment.rules
        scalar = read_l1_parameters(block.state, rules).da_footprint_gas_scalar if rules.jovian else 0
        limits = BlockLimits(
            gas_limit=block.gas_limit,
            da_footprint_gas_scalar=scalar or None,
            uncompressed_bytes_per_block=self._uncompressed_bytes_per_block,
            gas_per_transaction=self._gas_per_transaction,
        )
        return self._live.miner.restrict(limits)


class CandidateBuilder:
    """Builds one flashblock at a time, and holds its latest candidate until it is taken.

    Args:
        on_event: Receives a `CandidateBuiltEvent` or a `BuildFailedEvent`, and may call `take` and `start` at once.
        on_busy: Called once per flashblock interval while a long-running transaction executes.
        on_candidate: Receives the transactions so far, whenever enough have been added.
        on_bug: Receives an unexpected exception of the build task.
    """

    def __init__(
        self,
        live: LiveChain,
        factory: FlashblockFactory,
        timing: FlashblockTiming,
        metrics: UpstreamMetrics,
        *,
        on_event: Callable[[Event], None],
        on_busy: Callable[[], None],
        on_candidate: Callable[[CandidateFrame], None],
        on_bug: Callable[[BaseException], None],
    ) -> None:
        self.allowance = ExecutionAllowance(timing)
        self._costs = CostEstimates()
        self._platform = live.platform
        self._log = live.log
        self._arrival = live.arrival
        self._factory = factory
        self._flashblock_time_s = timing.flashblock_time_ms / 1000
        self._metrics = metrics
        self._on_event = on_event
        self._on_busy = on_busy
        self._on_candidate = on_candidate
        self._on_bug = on_bug
        self._task: asyncio.Task[None] | None = None
        self._builder: FlashblockBuilder | None = None  # the task ends once this is no longer its own builder
        self._candidate: Candidate | None = None

    def open_block(self, payload_id: bytes, parent_hash: bytes, attributes: PayloadAttributes) -> Candidate | None:
        """Like `FlashblockFactory.open_block`, and hold the result as the candidate."""
        self._candidate = self._factory.open_block(payload_id, parent_hash, attributes)
        return self._candidate

    def start(self, build: BuildFlashblockAction, required_tx: bytes = b"") -> None:
        """Start building a flashblock in the background, in place of any other. It fails without `required_tx`."""
        self.cancel()
        self._task = asyncio.create_task(self._build(build, required_tx), name=f"flashblock {build.index}")
        self._task.add_done_callback(self._on_task_done)

    def take(self) -> Candidate:
        """Return the final candidate. A `CandidateBuiltEvent` must have announced it."""
        candidate = self._candidate
        assert candidate is not None, "only an announced candidate is published"
        self._builder = self._candidate = None
        return candidate

    def cancel(self) -> None:
        """Stop building and discard the candidate."""
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        self._task = self._builder = self._candidate = None

    async def close(self) -> None:
        """Stop building and wait until the task has ended."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_bug(error)

    async def _build(self, build: BuildFlashblockAction, required_tx: bytes) -> None:
        """Improve the candidate until its trigger. Ends early if the candidate is discarded."""
        builder = self._builder = self._factory.create_builder(build)
        if builder is None:
            self._on_event(BuildFailedEvent(build.payload_id, build.index))
            return
        now = self._platform.schedule_time
        due_s = await self._run_long_running(builder, build.due_s) if build.may_be_late else build.due_s
        pacer = BuildPacer(now(), due_s, self.allowance, self._costs, last=build.last, first=build.index == 1)
        announcer = CandidateAnnouncer(builder)
        while self._builder is builder:
            began_s = now()
            revision = self._factory.revision
            match pacer.next_step(began_s, revision):
                case FillStep(until_s, deadline_s, rescan):
                    if rescan:
                        self._scan(builder, pacer, began_s, revision)
                    self._fill(builder, pacer, until_s, deadline_s, announced=not announcer.has_stopped)
                    if (frame := announcer.next_frame()) is not None:
                        self._on_candidate(frame)
                    await asyncio.sleep(0)
                case AssembleStep() if required_tx and all(
                    each.hash != required_tx for each in builder.packer.included
                ):
                    self._on_event(BuildFailedEvent(build.payload_id, build.index))
                    return
                case AssembleStep():
                    self._assemble(builder, pacer)
                case SleepStep(until_s, wakes_on_arrival=True):
                    await self._wait_for_arrival(until_s - began_s)
                case SleepStep(until_s):
                    await asyncio.sleep(max(0.0, until_s - began_s))
                case DoneStep():
                    long_running_s = due_s - build.due_s
                    self._on_event(
                        CandidateBuiltEvent(build.payload_id, build.index, pacer.executed_s + long_running_s)
                    )
                    return

    async def _wait_for_arrival(self, seconds: float) -> None:
        self._arrival.clear()
        timer = asyncio.get_running_loop().call_later(seconds, self._arrival.set)
        try:
            await self._arrival.wait()
        finally:
            timer.cancel()

    async def _run_long_running(self, builder: FlashblockBuilder, due_s: float) -> float:
        """Execute a long-running transaction, if there is one, and return the flashblock's new due time.

        It runs in a thread, so that the event loop stays responsive.
        """
        while self._builder is builder and (long_running := builder.next_long_running()) is not None:
            tx = "0x" + long_running.hash.hex()
            self._log.info("long-running transaction started", tx=tx)
            running = asyncio.create_task(asyncio.to_thread(builder.run_long_running, long_running))
            while not running.done():
                self._on_busy()
                await asyncio.wait((running,), timeout=self._flashblock_time_s)
            await running
            builder.report_to_pool()
            self._log.info("long-running transaction finished", tx=tx, included=len(builder.packer.included))
            due_s = max(due_s, self._platform.schedule_time() + FILL_AFTER_LONG_RUNNING_S_MIN)
        return due_s

    def _scan(self, builder: FlashblockBuilder, pacer: BuildPacer, began_s: float, revision: int) -> None:
        began_cpu_s = self._platform.cpu_time()
        builder.refresh_transactions()
        pacer.record_scan(began_s, self._platform.cpu_time() - began_cpu_s, revision)
        observe_with_gauge(self._metrics, "transaction_pool_fetch_duration", self._platform.schedule_time() - began_s)

    def _fill(
        self, builder: FlashblockBuilder, pacer: BuildPacer, until_s: float, deadline_s: float, *, announced: bool
    ) -> None:
        platform = self._platform
        began_s = platform.schedule_time()
        began_cpu_s = platform.cpu_time()
        exhausted = builder.run(until_s, deadline_s)
        cpu_s = platform.cpu_time() - began_cpu_s
        took_s = platform.schedule_time() - began_s
        unassembled = builder.has_unassembled_changes
        pacer.record_fill(took_s, cpu_s, exhausted=exhausted, unassembled=unassembled, announced=announced)

    def _assemble(self, builder: FlashblockBuilder, pacer: BuildPacer) -> None:
        now = self._platform.schedule_time
        began_s = now()
        built = builder.assemble()
        observe_with_gauge(self._metrics, "state_root_calculation_duration", now() - began_s)
        body = builder.run_marked(lambda: encode_body(built.flashblock))
        ended_s = now()
        pacer.record_assembly(began_s, ended_s)
        took_s = pacer.executed_s + pacer.assembling_s
        fees = builder.packer.fees
        record_candidate(self._metrics, took_s, None if self._candidate is None else fees - self._candidate.fees)
        self._candidate = Candidate(built, body, ended_s, took_s, pacer.executed_s, fees, builder)
