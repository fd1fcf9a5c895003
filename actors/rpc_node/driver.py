"""The rpc-node's driver of stream and chain: the I/O layer around `flashblocks.rpc_node.pending`.

Every input goes to the state machine immediately: frames from `ProxyStreams`, heads and blocks from `ClientSync`, and
ticks. Its actions go into one queue, which one task executes in order: `LocalChain` executes flashblocks and moves the
head, and `UpdatePublisher` then notifies subscriptions and waiting senders.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Sequence

import msgspec
from prometheus_client import CollectorRegistry

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.execution.sync.state_sync import StateSync
from flashblocks.actors.execution.sync.sync_status import SyncStatus
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.nonce_queries import DevChainPosition
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.client_sync import ClientHeads, ClientSync
from flashblocks.actors.rpc_node.local_chain import PROTECTED_FILE, LocalChain
from flashblocks.actors.rpc_node.metrics import DriverMetrics
from flashblocks.actors.rpc_node.proxy_streams import ProxyStreams
from flashblocks.actors.rpc_node.publisher import UpdatePublisher
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import HeadChange
from flashblocks.execution.chain.execution_result import EMPTY_RESULT
from flashblocks.execution.primitives.header import Header
from flashblocks.rpc_node import actions
from flashblocks.rpc_node.chain_updates import ChainRewound, ChainUpdate
from flashblocks.rpc_node.decoding import event_from_foreign, event_from_frame
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent, ExecutionStatus, FlashblockEvent
from flashblocks.rpc_node.pending import DUPLICATE, STALE_BLOCK, PendingStateMachine
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.rpc_node_spans import PendingTrace
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, Frame, RewindFrame, SealedFrame
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.keys import Secret
from flashblocks.wire.lineage import Lineage
from flashblocks.wire.payload_id import payload_era
from flashblocks.wire.transactions import UNKNOWN_ERA

TICK_S = 0.02  # while there is a gap
IDLE_TICK_S = 0.2
CONFIRM_INTERVAL_S = 1.0
STORE_LINEAGE_INTERVAL_S = 1.0  # so that no evm_revert waits for the disk


class _SetHead(msgspec.Struct, frozen=True):
    """Queue entry: set the chain's head to the state machine's head, which was imported or has new labels."""

    hash: bytes


class _CompleteRewind(msgspec.Struct, frozen=True):
    """Queue entry: marks that all actions for the rewinds of this lineage have been executed."""

    lineage: Lineage


class _Barrier(msgspec.Struct, frozen=True):
    """Queue entry: `reached` is set once all earlier entries have been executed."""

    reached: asyncio.Event


class _Jump(msgspec.Struct, frozen=True):
    """Queue entry: `install` makes the block of a state sync the chain's head."""

    install: Callable[[], HeadChange]


_QueueEntry = actions.Action | _SetHead | _Jump | _CompleteRewind | _Barrier


class PendingDriver:
    """Maintains the rpc-node's chain and pending block by driving the `PendingStateMachine`.

    Attributes:
        rewind_epoch: The leader epoch of the last rewind that was applied to the local chain.
        era: The rewind counter of the newest flashblock or rewind.
        flashblock_count: The number of flashblocks executed, including single-flashblock blocks.
        on_diverged: Called after each poll of the execution clients while the node is diverged.
    """

    def __init__(
        self,
        local: LocalChain,
        *,
        stream_urls: Sequence[str],
        execution_urls: Sequence[str],
        stale_after_s: float,
        max_unconfirmed_blocks: int,
        is_dev_chain: bool,
        registry: CollectorRegistry,
        log: Logger,
        trace: PendingTrace,
        own_secret: Secret | None,
        secret: Secret | None,
        platform: Platform,
    ) -> None:
        self.chain = local.chain
        self.machine = PendingStateMachine(
            BlockRef(self.chain.head.number, self.chain.head.hash),
            stale_after_s=stale_after_s,
            max_unconfirmed_blocks=max_unconfirmed_blocks,
            agreeing_clients=min(2, max(1, len(execution_urls))),
            stored_hash=self.chain.canonical_hash,
            stored_lineage=local.lineage,
        )
        self.peers = ExecutionPeers(execution_urls, platform.rpc_client, platform.monotonic)
        self._state_sync = None
        if local.persistence is not None:
            self._state_sync = StateSync(self, self.chain, local.persistence, self.peers, secret, log, platform)
        self.sync = SyncStatus(
            lambda: self.chain.head.number, platform.monotonic, state_sync=self._state_sync, hears_every_block=True
        )
        self.rewind_epoch = self.machine.lineage.rewind_epoch
        self.era = self.machine.lineage.era
        self.flashblock_count = 0
        self.on_diverged: Callable[[], None] = lambda: None
        self._was_contradicted = False  # after the last poll, and the search for a rewind that followed it
        self.is_dev_chain = is_dev_chain
        self._now = platform.monotonic
        self._log = log
        self._trace = trace
        self._tasks = Tasks()
        self._local = local
        self._publisher = UpdatePublisher(trace)
        self._clients = ClientSync(
            self.peers, local, self._on_client_heads, self._on_block_imported, self._state_sync, self._tasks, log
        )
        self._streams = ProxyStreams(
            stream_urls,
            self._on_frame,
            self._on_foreign_message,
            self.machine.next_position,
            self._tasks,
            own_secret,
            platform,
        )
        self._foreign = ExternalStreamDecoder()
        self._queue = asyncio.Queue[_QueueEntry]()
        self._queued_rewind_epoch = None if local.lineage is None else self.rewind_epoch
        self._head_verified = asyncio.Event()
        self._head_verified.set()
        self._gap_opened = asyncio.Event()
        self._confirmation_due = asyncio.Event()
        self.metrics = DriverMetrics(
            registry,
            snapshot=lambda: self._publisher.snapshot,
            stream_age_s=self.stream_age_s,
            reconnects=self._streams.reconnect_count,
            pending_is_latest=lambda: self.machine.is_stale(self._now()) or self.pending() is None,
            unconfirmed_blocks=lambda: self.machine.unconfirmed_blocks,
        )

    # Lifecycle

    async def start(self) -> None:
        """Start connecting to the proxies, which need not be up yet."""
        await self._streams.start()

    async def run(self) -> None:
        """Run the driver's tasks until cancelled. An exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._action_loop())
            tasks.create_task(self._tick_loop())
            tasks.create_task(self._confirm_loop())
            tasks.create_task(self._store_lineage_loop())
            tasks.create_task(self._tasks.wait())
            if self._state_sync is not None:
                tasks.create_task(self._state_sync.download_history())

    async def set_urls(self, stream_urls: Sequence[str], execution_urls: Sequence[str]) -> None:
        """Replace the proxies and the execution clients."""
        await self._streams.set_urls(stream_urls)
        await self.peers.set_urls(execution_urls)

    async def close(self) -> None:
        """Close the connections."""
        await self._tasks.close()
        await self.peers.close()

    # Queries

    @property
    def listeners(self) -> list[Callable[[ChainUpdate], None]]:
        """The functions that receive every chain update. Append to register one."""
        return self._publisher.listeners

    def pending(self) -> PendingSnapshot | None:
        """Return the snapshot of the open block, or None if `pending` currently means `latest`.

        The snapshot is kept while the stream is silent. The state machine runs ahead of the action queue, so a block
        that it has sealed stays pending until it becomes the chain's head. Thus `pending` never regresses.
        """
        return self.pending_on(self.chain.head)

    def pending_on(self, head: ChainBlock) -> PendingSnapshot | None:
        """Return the pending snapshot if it builds on `head`, else None. For callers that already read the head."""
        snapshot = self._publisher.snapshot
        return snapshot if snapshot is not None and snapshot.header.parent_hash == head.hash else None

    async def wait_until_published(self) -> None:
        """Wait until the listeners have received the updates for everything that is readable now."""
        barrier = _Barrier(asyncio.Event())
        self._queue.put_nowait(barrier)
        await barrier.reached.wait()

    async def wait_until_executed(self) -> None:
        """Wait until no flashblock awaits its execution."""
        while self.machine.is_executing:
            await self.wait_until_published()

    @property
    def is_rewinding(self) -> bool:
        """Whether a rewind has been received, and the chain and the pending block may have yet to follow it."""
        return self.machine.may_be_discarded or self._queued_rewind_epoch not in (None, self.rewind_epoch)

    async def wait_until_rewound(self) -> None:
        """Wait until the chain reflects the rewinds that have been received."""
        await self._head_verified.wait()
        await self.wait_until_published()

    def forwarded_era(self) -> int:
        """Return the era with which a transaction is forwarded now. Only a development chain's rewinds drop any."""
        lineage = self.machine.lineage
        return lineage.era if self.is_dev_chain and lineage.head is not None else UNKNOWN_ERA

    def dev_chain_position(self) -> DevChainPosition | None:
        """Return what a pool must agree with, or None unless this is a development chain that has been rewound."""
        era = self.forwarded_era()
        return DevChainPosition(era, self._is_committed) if era > 0 else None

    def _is_committed(self, number: int, block_hash: bytes) -> bool:
        head = self.machine.lineage.head
        return block_hash in (head and head.block_hash, self.chain.canonical_hash(number))

    def stream_age_s(self) -> float | None:
        """Return the seconds since the last flashblock, or None before the first."""
        return self.machine.stream_age_s(self._now())

    async def eth_syncing(self) -> dict[str, str] | bool:
        """eth_syncing: a node that has just started asks the execution clients before it claims to be in sync."""
        if not self.sync.has_heard:
            await self._clients.poll_heads()
        return await self.sync.eth_syncing()

    def describe_divergence(self) -> str:
        """Return why the node does not follow the groups' chain and what to do, or an empty string if it does."""
        if not self._is_contradicted() or not self.machine.is_stale(self._now()):
            return ""
        if not self.streams_up() and not self._was_contradicted:
            return ""  # it may have missed a rewind
        return (
            f"the groups have replaced its sealed block {self._local.protected.number} without a rewind, so it keeps "
            "its own chain; stop the cluster and bring back the groups' data, or empty this node's directory to follow "
            f"them. To follow a leader override, delete the file `{PROTECTED_FILE}` there, and restart this node"
        )

    def _is_contradicted(self) -> bool:
        protected = self._local.protected
        if not protected.contradicting:  # every call asks twice
            return False
        return protected.is_contradicted(self.peers.urls) or protected.is_contradicted_by_stream

    def streams_up(self) -> int:
        """Return the number of connected proxies."""
        return self._streams.connected_count()

    # SyncingClient

    def is_sequencing(self) -> bool:
        """Return False: an rpc-node builds no blocks."""
        return False

    async def run_in_chain_thread[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread that changes the chain."""
        return await self._local.run_in_chain_thread(work)

    async def jump_to(self, pivot: Header, install: Callable[[], HeadChange]) -> None:
        """Continue from the block of a state sync, after the queued actions, which still refer to the old head."""
        self._queue.put_nowait(_Jump(install))
        self._enqueue(self.machine.on_state_synced(self._now(), BlockRef(pivot.number, pivot.hash)))
        await self.wait_until_published()

    # Inputs from the proxies

    def _on_frame(self, frame: Frame) -> None:
        now = self._now()
        match frame:
            case FlashblockFrame():
                self._on_flashblock_frame(now, frame)
            case RewindFrame():
                if self.machine.lineage.is_new(frame):
                    self._local.protected.on_rewind(frame.number)
                self._enqueue(self.machine.on_rewind(now, frame))
            case SealedFrame():
                self._enqueue(self.machine.on_head(now, frame))
            case AnnounceGapFrame():
                self._log.warning("gap announced", block=frame.number, first=frame.index_from, last=frame.index_to)
                self._enqueue(self.machine.on_gap_announced(now, frame.number, frame.index_from))
        if (head := self.machine.lineage.head) is not None:
            self.sync.announce(head.number)
            self._clients.committed = BlockRef(head.number, head.block_hash)

    def on_sealed(self, block: BlockRef) -> None:
        """Seal the open block if it is this one, without waiting for the next block's first flashblock."""
        self._enqueue(self.machine.on_sealed(self._now(), block))

    def _on_flashblock_frame(self, now: float, frame: FlashblockFrame) -> None:
        self.metrics.upstream.count("upstream_messages")
        if self.machine.has_flashblock(frame.number, frame.index, frame.digest) and frame.epoch <= self.machine.epoch:
            self.metrics.upstream.count("unexpected_block_order", reason=DUPLICATE)  # another proxy's copy: not decoded
            return
        try:
            arrival = event_from_frame(frame, is_dev_chain=self.is_dev_chain)
        except WireError as error:
            self._on_malformed_flashblock(error)
            return
        self._trace.on_received(frame.digest, time.time())
        if self.machine.lineage.head is None:  # otherwise that is the newest block, and this may be a replay
            self._announce_parent(arrival)
        self._enqueue(self.machine.on_flashblock(now, arrival))

    def _on_foreign_message(self, message: str | bytes) -> None:
        if not message:
            return  # upstream websocket-proxy implementations send empty messages as pings
        self.metrics.upstream.count("upstream_messages")
        try:
            arrival = event_from_foreign(self._foreign.read(message), is_dev_chain=self.is_dev_chain)
        except WireError as error:
            self._on_malformed_flashblock(error)
            return
        self._announce_parent(arrival)
        self._enqueue(self.machine.on_flashblock(self._now(), arrival))

    def _announce_parent(self, arrival: FlashblockEvent) -> None:
        self.sync.announce(arrival.number - 1)
        self._clients.committed = BlockRef(arrival.number - 1, arrival.parent_hash)

    def _on_malformed_flashblock(self, error: WireError) -> None:
        self.metrics.upstream.count("upstream_errors")
        self._log.warning("malformed flashblock", error=str(error))

    # Inputs from the execution clients

    def _on_client_heads(self, heads: ClientHeads) -> None:
        self._local.protected.on_client_head(heads.url, heads.latest, self.machine.lineage.head, self.peers.urls)
        self._local.store_protected_number()
        self.sync.on_peer_head(heads.latest.number)
        self._enqueue(self.machine.on_client_block(self._now(), heads.url, heads.latest))
        if self._local.advance_labels(heads.safe, heads.finalized):
            self._queue.put_nowait(_SetHead(self.machine.head.hash))

    def _on_block_imported(self, block: CanonicalBlockEvent) -> None:
        opened = self.machine.open_block
        decided = self.machine.on_canonical_block(self._now(), block)
        if opened is not None and opened is not self.machine.open_block and opened.number <= block.number:
            self.metrics.upstream.count("pending_clear_catchup")
        if self.machine.head.hash == block.hash:
            self._queue.put_nowait(_SetHead(block.hash))
        self._enqueue(decided)

    # Timers

    async def _tick_loop(self) -> None:
        while True:
            self._gap_opened.clear()
            self._enqueue(self.machine.tick(self._now()))
            if self.machine.has_gap:
                await asyncio.sleep(TICK_S)
                continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_TICK_S):
                    await self._gap_opened.wait()

    async def _confirm_loop(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CONFIRM_INTERVAL_S):
                    await self._confirmation_due.wait()
            self._confirmation_due.clear()
            await self._clients.poll_heads()
            if not self.streams_up():
                await self._clients.infer_rewind()
            elif self.machine.is_stale(self._now()):
                await self._clients.detect_override()
            self._was_contradicted = self._is_contradicted()
            if self.describe_divergence():
                self.on_diverged()

    async def _store_lineage_loop(self) -> None:
        while True:
            await self._local.store_lineage()
            await asyncio.sleep(STORE_LINEAGE_INTERVAL_S)

    # Actions

    def _enqueue(self, decided: Iterable[actions.Action]) -> None:
        if self.machine.has_gap:
            self._gap_opened.set()
        for action in decided:
            self._queue.put_nowait(action)
        if self.machine.may_be_discarded:
            self._head_verified.clear()
            return
        self._head_verified.set()
        lineage = self.machine.lineage
        if self.machine.knows_last_rewind and lineage.rewind_epoch != self._queued_rewind_epoch:
            self._queued_rewind_epoch = lineage.rewind_epoch
            self._queue.put_nowait(_CompleteRewind(lineage))

    async def _action_loop(self) -> None:
        while True:
            await self._execute_action(await self._queue.get())

    async def _execute_action(self, action: _QueueEntry) -> None:
        match action:
            case actions.ExecuteAction(arrival):
                await self._execute_flashblock(arrival)
            case actions.PublishAction(arrival):
                self.era = payload_era(arrival.payload_id)
                self.flashblock_count += 1
                self._publisher.publish_flashblock(arrival)
            case actions.SealAction(block, _, index):
                self.metrics.upstream.observe("flashblocks_in_block", index + 1)
                if self.machine.needs_confirmation:  # blocks that are sealed on demand outrun the regular polls
                    self._confirmation_due.set()
                await self._set_head(block.hash)
            case _SetHead(block_hash):
                await self._set_head(block_hash)
            case _Jump(install):
                self._publisher.publish_head_change(await self._local.jump(install), self.chain.head)
            case actions.RewindAction(block):
                self._log.error("chain rewound", block=block.number, hash=block.hash)
                self._publisher.publish_head_change(await self._local.rewind(block), self.chain.head)
            case _CompleteRewind(lineage):
                begins_era = self._local.lineage is None or self._local.lineage.ends_with_rewind_to(lineage.era)
                self._local.lineage = lineage
                before, self.rewind_epoch = self.rewind_epoch, lineage.rewind_epoch
                if self.rewind_epoch > before:
                    self.era = lineage.era
                    self._publisher.publish(ChainRewound(self.rewind_epoch, begins_era))
            case actions.InvalidateAction():
                self._invalidate(action)
            case actions.ReportDropAction(reason, number, index):
                self.metrics.upstream.count("unexpected_block_order", reason=reason)
                if reason not in (DUPLICATE, STALE_BLOCK):
                    self._log.warning("flashblock dropped", reason=reason, block=number, index=index)
            case actions.RequestResendAction(number, index):
                if self._streams.request_resend(number, index):
                    self.metrics.resends.inc()
            case actions.BackfillAction():
                self._clients.start_backfill(action)
            case _Barrier(reached):
                reached.set()

    async def _execute_flashblock(self, arrival: FlashblockEvent) -> None:
        assert arrival.flashblock is not None
        started_at = time.perf_counter()
        committed = arrival.epoch > 0
        shared_result = await self._clients.fetch_execution_result(arrival.flashblock) if committed else EMPTY_RESULT
        result, snapshot = await self._local.execute(arrival, shared_result, self._publisher.snapshot)
        self.metrics.processing_duration.observe(time.perf_counter() - started_at)
        if result.error is not None:
            self.metrics.upstream.count("block_processing_error")
            self._log.warning(
                "flashblock invalid",
                block=arrival.number,
                index=arrival.index,
                error=result.error,
                traceparent=arrival.traceparent,
            )
        if snapshot is not None:
            self._publisher.snapshot = snapshot
        outcome: ExecutionStatus = result.status  # type: ignore[assignment]
        self._enqueue(self.machine.on_executed(self._now(), arrival, outcome, result.block_hash))

    async def _set_head(self, block_hash: bytes) -> None:
        change = await self._local.set_head(block_hash)
        self._publisher.publish_head_change(change, self.chain.head)

    def _invalidate(self, invalidation: actions.InvalidateAction) -> None:
        if invalidation.divergent:
            self.metrics.divergences.inc()
        self.metrics.lost_preconfirmations.inc(len(invalidation.lost))
        if invalidation.reorg:
            self.metrics.upstream.count("pending_clear_reorg")
        self._log.warning(
            "preconfirmed block replaced",
            block=invalidation.number,
            shown=invalidation.preconfirmed_hash,
            sealed=invalidation.sealed_hash,
            divergent=invalidation.divergent,
            reorg=invalidation.reorg,
            lost=len(invalidation.lost),
        )
        self._publisher.publish_invalidation(invalidation)
