"""The rpc-node's follower of stream and chain: the I/O layer around `flashblocks.rpc_node.pending`.

Every input (a frame, an execution result, a fetched block, a tick) goes to the state machine immediately. Its actions
go into one queue, which one task executes in order. EVM work and all changes to the chain run in a single thread, so
that the event loop stays responsive. Subscriptions and waiting senders register a listener to receive chain updates.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from prometheus_client import CollectorRegistry

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.execution.chain_loader import Genesis, open_chain
from flashblocks.actors.execution.warm_up import load_interpreter_when_idle, warm_up
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import BatchResponse, ExecutionPeers, call_batch
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.rpc_node.block_fetcher import BlockFetcher
from flashblocks.actors.rpc_node.metrics import FollowerMetrics
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.execution_result import EMPTY_RESULT
from flashblocks.execution.chain.follower import PayloadFollower, ValidationResult, run_to_completion
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.rpc_node.actions import (
    Action,
    BackfillAction,
    ExecuteAction,
    InvalidateAction,
    PublishAction,
    ReportDropAction,
    RequestResendAction,
    RewindAction,
    SealAction,
)
from flashblocks.rpc_node.chain_updates import (
    BlockInvalidated,
    ChainRewound,
    ChainUpdate,
    FlashblockAppended,
    HeadChanged,
)
from flashblocks.rpc_node.decoding import event_from_foreign, event_from_frame
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent, ExecutionStatus, FlashblockEvent
from flashblocks.rpc_node.pending import PendingStateMachine
from flashblocks.rpc_node.pending_snapshot import PendingSnapshot
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.rpc_node_spans import PendingTrace
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, Frame, RewindFrame, SealedFrame
from flashblocks.wire.hexadecimal import WireError, to_bytes, to_int

T = TypeVar("T")

TICK_S = 0.02  # while there is a gap
IDLE_TICK_S = 0.2
CONFIRM_INTERVAL_S = 1.0
CONFIRMING_CLIENTS = 2
RESEND_LISTEN_S = 0.4
PUBLISHED_SNAPSHOTS_MAX = 8
CACHED_TRANSACTIONS_MAX = 50_000  # high, because clients query this node for receipts and logs of older blocks
MAINTENANCE_SLICES_PER_BLOCK = 4  # each takes a few milliseconds, for state snapshots and the index


class _SetHead(msgspec.Struct, frozen=True):
    """Queue entry: set the chain's head to an imported block that became the state machine's head."""

    hash: bytes


class _CompleteRewind(msgspec.Struct, frozen=True):
    """Queue entry: marks that all actions of the rewind with this epoch have been executed."""

    epoch: int


class PreconfFollower:
    """Maintains the rpc-node's chain and pending block by driving the `PendingStateMachine`."""

    def __init__(
        self,
        genesis: Genesis,
        *,
        data_dir: Path | None,
        archive: bool,
        stream_urls: Sequence[str],
        execution_urls: Sequence[str],
        stale_after_s: float,
        max_unconfirmed_blocks: int,
        registry: CollectorRegistry,
        log: Logger,
        trace: PendingTrace,
        known_transaction: Callable[[bytes], Transaction | None],
        own_secret: bytes | None,
        platform: Platform,
    ) -> None:
        self._platform = platform
        self._now = platform.monotonic
        self._log = log
        self.trace = trace
        self._own_secret = own_secret
        self._known_transaction = known_transaction
        self._persistence, self.chain = open_chain(genesis, data_dir, log, archive=archive)
        self.chain.decoded_transactions_max = CACHED_TRANSACTIONS_MAX
        self.past = None if self._persistence is None else self._persistence.historical_states
        self._follower = PayloadFollower(self.chain, hashes_optional=True)
        head = self.chain.head
        self.machine = PendingStateMachine(
            BlockRef(head.number, head.hash),
            stale_after_s=stale_after_s,
            max_unconfirmed_blocks=max_unconfirmed_blocks,
            agreeing_clients=min(2, max(1, len(execution_urls))),
        )
        self.listeners: list[Callable[[ChainUpdate], None]] = []
        self.peers = ExecutionPeers(execution_urls, platform.rpc_client, platform.monotonic)
        self._safe_and_finalized = (BlockRef(-1, self.chain.safe_hash), BlockRef(-1, self.chain.finalized_hash))
        self._snapshot: PendingSnapshot | None = None
        self._published_snapshots: dict[int, PendingSnapshot] = {}
        self._foreign = ExternalStreamDecoder()
        self._tasks = Tasks()
        self._streams = [self._create_stream_client(url, self.machine.next_position) for url in stream_urls]
        self._evm_thread = ThreadPoolExecutor(1, thread_name_prefix="evm")
        self._block_fetcher = BlockFetcher(
            self.peers, self._follower, self.run_in_evm_thread, self._on_block_imported, log
        )
        self._rewind_epoch = 0
        self._action_queue: deque[Action | _SetHead | _CompleteRewind | asyncio.Event] = deque()
        self._actions_queued = asyncio.Event()
        self._gap_opened = asyncio.Event()
        self._backfill_task: asyncio.Task[None] | None = None
        self._resend_task: asyncio.Task[None] | None = None
        self._resend_turn = 0
        self.metrics = FollowerMetrics(
            registry,
            snapshot=lambda: self._snapshot,
            stream_age_s=self.stream_age_s,
            reconnects=self.reconnects,
            pending_is_latest=lambda: self.machine.is_stale(self._now()) or self.pending() is None,
            unconfirmed_blocks=lambda: self.machine.unconfirmed_blocks,
        )

    # Lifecycle

    async def start(self) -> None:
        """Start connecting to the proxies, which need not be up yet."""
        for stream in self._streams:
            await stream.start()

    async def run(self) -> None:
        """Run the follower's tasks until cancelled. An exception is a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.run_in_evm_thread(lambda: warm_up(self.chain, self._platform)))
            tasks.create_task(load_interpreter_when_idle(self._platform))
            tasks.create_task(self._action_loop())
            tasks.create_task(self._tick_loop())
            tasks.create_task(self._confirm_loop())
            tasks.create_task(self._tasks.wait())

    async def close(self) -> None:
        """Release the sockets, the EVM thread and the chain's files."""
        await self._tasks.close()
        await self.peers.close()
        self._evm_thread.shutdown(wait=True, cancel_futures=True)
        if self._persistence is not None:
            self._persistence.close()
            self._persistence = None

    # Queries

    def pending(self) -> PendingSnapshot | None:
        """Return the snapshot of the open block, or None if `pending` currently means `latest`.

        The snapshot is kept while the stream is silent. The state machine runs ahead of the action queue, so a block
        that it has sealed stays pending until it becomes the chain's head. Thus `pending` never regresses.
        """
        return self.pending_on(self.chain.head)

    def pending_on(self, head: ChainBlock) -> PendingSnapshot | None:
        """Return the pending snapshot if it builds on `head`, else None.

        For callers that have already read the head.
        """
        snapshot = self._snapshot
        return snapshot if snapshot is not None and snapshot.header.parent_hash == head.hash else None

    async def wait_until_published(self) -> None:
        """Wait until the listeners have received the updates for everything that is readable now."""
        published = asyncio.Event()
        self._action_queue.append(published)
        self._actions_queued.set()
        await published.wait()

    @property
    def rewind_epoch(self) -> int:
        """The leader epoch of the last rewind that was applied to the local chain."""
        return self._rewind_epoch

    def stream_age_s(self) -> float | None:
        """Return the seconds since the last flashblock, or None before the first."""
        return self.machine.stream_age_s(self._now())

    def streams_up(self) -> int:
        """Return the number of connected proxies."""
        return sum(stream.connected for stream in self._streams)

    def reconnects(self) -> int:
        """Return the total number of attempts to reconnect to a proxy."""
        return sum(max(0, stream.counters.attempts - 1) for stream in self._streams)

    # Inputs

    def _create_stream_client(self, url: str, start: Callable[[], tuple[int, int] | None]) -> FrameClient:
        on_foreign = self._on_foreign_message
        secret = self._own_secret
        return self._platform.frame_client(
            url, self._on_frame, on_foreign=on_foreign, start=start, tasks=self._tasks, secret=secret
        )

    def _on_frame(self, frame: Frame) -> None:
        now = self._now()
        if isinstance(frame, FlashblockFrame):
            self.metrics.upstream.count("upstream_messages")
            known = self.machine.has_flashblock(frame.number, frame.index, frame.digest)
            if known and frame.epoch <= self.machine.epoch:
                self.metrics.upstream.count("unexpected_block_order", reason="duplicate")
                return
            try:
                arrival = event_from_frame(frame)
            except WireError as error:
                self._on_malformed_flashblock(error)
                return
            self.trace.on_received(frame.digest, time.time())
            self._enqueue_actions(self.machine.on_flashblock(now, arrival))
        elif isinstance(frame, RewindFrame):
            self._enqueue_actions(self.machine.on_rewind(now, frame, self.chain.canonical_hash(frame.number + 1)))
            self._action_queue.append(_CompleteRewind(frame.epoch))
            self._actions_queued.set()
        elif isinstance(frame, SealedFrame):
            self._enqueue_actions(self.machine.on_sealed(now, BlockRef(frame.number, frame.block_hash)))
        elif isinstance(frame, AnnounceGapFrame):
            self._log.warning("gap announced", block=frame.number, first=frame.index_from, last=frame.index_to)
            self._enqueue_actions(self.machine.on_gap_announced(now, frame.number, frame.index_from))

    def _on_foreign_message(self, message: str | bytes) -> None:
        if not message:
            return  # upstream websocket-proxy implementations send empty messages as pings
        self.metrics.upstream.count("upstream_messages")
        try:
            arrival = event_from_foreign(self._foreign.read(message))
        except WireError as error:
            self._on_malformed_flashblock(error)
            return
        self._enqueue_actions(self.machine.on_flashblock(self._now(), arrival))

    def _on_malformed_flashblock(self, error: WireError) -> None:
        self.metrics.upstream.count("upstream_errors")
        self._log.warning("malformed flashblock", error=str(error))

    async def _tick_loop(self) -> None:
        while True:
            self._gap_opened.clear()
            self._enqueue_actions(self.machine.tick(self._now()))
            if self.machine.has_gap:
                await asyncio.sleep(TICK_S)
                continue
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._gap_opened.wait(), IDLE_TICK_S)

    async def _confirm_loop(self) -> None:
        """Periodically poll the heads of several execution clients in rotation, so that no single one is trusted."""
        while True:
            await asyncio.sleep(CONFIRM_INTERVAL_S)
            urls = self.peers.round_robin()[:CONFIRMING_CLIENTS]
            await asyncio.gather(*(self._poll_client_head(url) for url in urls))

    async def _poll_client_head(self, url: str) -> None:
        calls = [("eth_getBlockByNumber", (tag, False)) for tag in ("latest", "safe", "finalized")]
        try:
            latest, safe, finalized = await call_batch(self.peers.client(url), calls)
            seen = _parse_block_ref(latest)
        except (RpcNoResponse, RpcRejected):
            seen = None
        if seen is None:
            self.peers.deprioritize(url)
            return
        self._enqueue_actions(self.machine.on_client_block(self._now(), url, seen))
        self._update_safe_and_finalized(_parse_block_ref(safe), _parse_block_ref(finalized))

    def _update_safe_and_finalized(self, safe: BlockRef | None, finalized: BlockRef | None) -> None:
        """Adopt a client's safe and finalized blocks, unless they are older than the current ones or not canonical."""
        ours = [
            old if new is None or new.number < old.number or self.chain.canonical_hash(new.number) != new.hash else new
            for old, new in zip(self._safe_and_finalized, (safe, finalized), strict=True)
        ]
        if tuple(ours) != self._safe_and_finalized:
            self._safe_and_finalized = (ours[0], ours[1])
            self._action_queue.append(_SetHead(self.machine.head.hash))
            self._actions_queued.set()

    # Actions

    def _enqueue_actions(self, actions: Sequence[Action]) -> None:
        if self.machine.has_gap:
            self._gap_opened.set()
        if actions:
            self._action_queue.extend(actions)
            self._actions_queued.set()

    async def _action_loop(self) -> None:
        while True:
            while self._action_queue:
                await self._execute_action(self._action_queue.popleft())
            self._actions_queued.clear()
            if not self._action_queue:
                await self._actions_queued.wait()

    async def _execute_action(self, action: Action | _SetHead | _CompleteRewind | asyncio.Event) -> None:
        match action:
            case ExecuteAction(arrival):
                await self._execute_flashblock(arrival)
            case SealAction(block, _, index):
                self.metrics.upstream.observe("flashblocks_in_block", index + 1)
                await self._set_head(block.hash)
            case RewindAction(block):
                self._log.error("chain rewound", block=block.number, hash=block.hash)
                safe, finalized = (
                    label if label.number < block.number else block for label in self._safe_and_finalized
                )
                self._safe_and_finalized = (safe, finalized)
                await self._set_head(block.hash)
            case _CompleteRewind(epoch):
                self._rewind_epoch = max(self._rewind_epoch, epoch)
                self._publish(ChainRewound(epoch))
            case _SetHead(block_hash):
                await self._set_head(block_hash)
            case PublishAction(arrival):
                self._publish_flashblock(arrival)
            case asyncio.Event():
                action.set()
            case InvalidateAction():
                self._invalidate(action)
            case ReportDropAction(reason, number, index):
                self.metrics.upstream.count("unexpected_block_order", reason=reason)
                if reason not in ("duplicate", "stale_block"):
                    self._log.warning("flashblock dropped", reason=reason, block=number, index=index)
            case RequestResendAction(number, index):
                if self._resend_task is None or self._resend_task.done():
                    self._resend_task = self._tasks.spawn(self._request_resend(number, index), "resend")
            case BackfillAction():
                if self._backfill_task is None or self._backfill_task.done():
                    self._backfill_task = self._tasks.spawn(self._block_fetcher.fetch(action), "backfill")

    async def _execute_flashblock(self, arrival: FlashblockEvent) -> None:
        assert arrival.flashblock is not None
        flashblock = arrival.flashblock
        before = self._snapshot
        started_at = time.perf_counter()
        raws = flashblock.diff.transactions
        committed = arrival.epoch > 0
        ours = [self._known_transaction(tx_hash) for tx_hash in arrival.transactions]
        shared_result = await self._block_fetcher.fetch_execution_result(flashblock) if committed else EMPTY_RESULT

        def work() -> tuple[ValidationResult, PendingSnapshot | None]:
            decoded = _decode_transactions(raws, ours)
            result = run_to_completion(
                self._follower.apply_steps(
                    flashblock, committed=committed, decoded=decoded, shared_result=shared_result
                )
            )
            followed = self._follower.followed_block(flashblock.payload_id)
            if result.status not in ("VALID", "DUPLICATE") or followed is None or arrival.is_single_flashblock:
                return result, None
            return result, PendingSnapshot(followed, flashblock.index, before)

        result, snapshot = await self.run_in_evm_thread(work)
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
            self._snapshot = snapshot
        outcome: ExecutionStatus = result.status  # type: ignore[assignment]
        self._enqueue_actions(self.machine.on_executed(self._now(), arrival, outcome, result.block_hash))

    def _restore_archived_state(self, block_hash: bytes) -> None:
        """Rebuild a pruned block's state from the archive, so that an archive node can rewind to any block."""
        known = self.chain.block(block_hash)
        if known is not None and self.chain.state(block_hash) is None and self.past is not None:
            self.chain.restore_state(known, run_to_completion(self.past.rebuild_steps(self.chain, known)))

    async def _set_head(self, block_hash: bytes) -> None:
        def work() -> Any:
            self._follower.insert_into_chain(block_hash)
            self._restore_archived_state(block_hash)
            change = self.chain.set_head(block_hash, *(label.hash for label in self._safe_and_finalized))
            self._follower.prune_below(self.chain.head.number)
            for _ in range(MAINTENANCE_SLICES_PER_BLOCK):
                if self._persistence is None or not self._persistence.maintain(self.chain):
                    break
            return change

        change = await self.run_in_evm_thread(work)
        if change.added or change.removed:
            rewound_to = None if change.added else self.chain.head
            self._publish(HeadChanged(change.removed, change.added, rewound_to))
            for block in change.added:
                self.trace.on_sealed(block.number, block.transaction_hashes(), time.time())

    def _publish_flashblock(self, arrival: FlashblockEvent) -> None:
        self._trace_preconfirmed(arrival)
        snapshot = self._snapshot
        if snapshot is None or (snapshot.payload_id, snapshot.index) != (arrival.payload_id, arrival.index):
            return
        self._published_snapshots.pop(snapshot.number, None)
        self._published_snapshots[snapshot.number] = snapshot
        while len(self._published_snapshots) > PUBLISHED_SNAPSHOTS_MAX:
            del self._published_snapshots[next(iter(self._published_snapshots))]
        self._publish(FlashblockAppended(snapshot))

    def _trace_preconfirmed(self, arrival: FlashblockEvent) -> None:
        number = arrival.number
        index = arrival.index
        hashes = arrival.transactions
        payload_id = arrival.payload_id
        now = time.time()
        self.trace.on_applied(arrival.traceparent, arrival.digest, number, index, payload_id, hashes, now)

    def _invalidate(self, invalidation: InvalidateAction) -> None:
        snapshot = self._published_snapshots.pop(invalidation.number, None)
        if self._snapshot is not None and self._snapshot.number >= invalidation.number:
            self._snapshot = None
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
        self._publish(BlockInvalidated(invalidation, snapshot))

    def _publish(self, update: ChainUpdate) -> None:
        for listener in list(self.listeners):
            listener(update)

    async def run_in_evm_thread(self, work: Callable[[], T]) -> T:
        """Run `work` in the single thread that executes transactions and modifies the chain."""
        return await asyncio.get_running_loop().run_in_executor(self._evm_thread, work)

    # Resends and backfill

    async def _request_resend(self, number: int, index: int) -> None:
        """Open a short-lived second connection to one proxy that starts at the missing flashblock."""
        if not self._streams:
            return
        self._resend_turn += 1
        url = self._streams[self._resend_turn % len(self._streams)].url
        replay = self._create_stream_client(url, lambda: (number, index))
        self.metrics.resends.inc()
        try:
            await replay.start()
            await asyncio.sleep(RESEND_LISTEN_S)
        finally:
            await replay.close()

    def _on_block_imported(self, block: Block) -> None:
        known = self.chain.block(block.hash)
        assert known is not None
        hashes = tuple(transaction.hash for transaction in known.transactions)
        event = CanonicalBlockEvent(block.header.number, block.hash, block.header.parent_hash, hashes)
        opened = self.machine.open_block
        actions = self.machine.on_canonical_block(self._now(), event)
        if opened is not None and opened is not self.machine.open_block and opened.number <= event.number:
            self.metrics.upstream.count("pending_clear_catchup")
        if self.machine.head.hash == block.hash:
            self._action_queue.append(_SetHead(block.hash))
            self._actions_queued.set()
        self._enqueue_actions(actions)


def _parse_block_ref(response: BatchResponse | None) -> BlockRef | None:
    """Return the block in an `eth_getBlockByNumber` response, or None if it has none."""
    block: Any = response[0] if response is not None else None
    try:
        return BlockRef(to_int(block["number"]), to_bytes(block["hash"], 32))
    except (WireError, TypeError, KeyError):
        return None


def _decode_transactions(raws: Sequence[bytes], known: Sequence[Transaction | None]) -> list[Transaction] | None:
    """Decode the transactions not in `known`. Return None if one is malformed; execution then reports the error."""
    try:
        return [tx or decode_transaction(raw) for raw, tx in zip(raws, known, strict=True)]
    except InvalidTransaction:
        return None
