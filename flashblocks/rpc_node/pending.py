"""The state machine that builds the `pending` block from flashblocks and reconciles it with sealed blocks.

Its inputs are flashblocks, execution results and sealed blocks. Its actions execute, seal, request missing data and
notify subscribers.

Keeping only the latest flashblock and clearing it on anything unexpected would lose all preconfirmations at every
failover, reconnect or duplicate message. Instead, each flashblock is buffered, and one step function looks at the whole
state: it executes the next flashblock, seals a block when its child names it as parent, and requests exactly what is
missing. A preconfirmed flashblock is removed only when it has provably been replaced.
"""

from collections.abc import Callable
from typing import Literal

import msgspec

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
from flashblocks.rpc_node.events import BlockRef, CanonicalBlockEvent, ExecutionStatus, FlashblockEvent
from flashblocks.rpc_node.reorder_buffer import ReorderBuffer
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.frames import RewindFrame, SealedFrame
from flashblocks.wire.lineage import HEAD_SILENCE_S, Lineage, LineageTracker
from flashblocks.wire.restart_detector import RestartDetector

FLASHBLOCK_TIME_MS = 200
STALE_AFTER_FLASHBLOCKS = 3
GAP_GRACE_S = 0.02  # another proxy usually fills a gap within this time
REQUEST_RETRY_S = 0.15
STALE_POLL_S = 0.5
MAX_UNCONFIRMED_BLOCKS = 8  # in 2 s blocks: how far the stream may run ahead of what an execution client confirmed
REMEMBERED_BLOCKS = 64  # in 2 s blocks; allows late comparison of streamed with sealed blocks
MAX_DISPUTES = 64
NEVER_REWOUND = Lineage()

DUPLICATE = "duplicate"
EQUIVOCATION = "equivocation"
STALE_EPOCH = "stale_epoch"
STALE_BLOCK = "stale_block"
INVALID = "invalid"
AFTER_INVALID = "after_invalid"


class PendingStatus(msgspec.Struct, frozen=True):
    """The current meaning of the block tag `pending`: the open block, or `latest` with the reason."""

    source: Literal["flashblocks", "latest"]
    reason: str
    payload_id: bytes | None = None
    index: int = -1


class PreconfirmedBlock:
    """The executed flashblocks of one block, kept for comparison with the sealed block."""

    __slots__ = ("block_hash", "digests", "end_offsets", "failed", "first", "transactions")

    def __init__(self, first: FlashblockEvent) -> None:
        self.first = first
        self.block_hash = b""
        self.digests: list[bytes] = []
        self.transactions: list[bytes] = []
        self.end_offsets: list[int] = []
        self.failed = False

    @property
    def number(self) -> int:
        """The height of the block."""
        return self.first.number

    @property
    def next_index(self) -> int:
        """The next flashblock index; 0 before any flashblock was executed."""
        return len(self.digests)

    def add(self, arrival: FlashblockEvent, block_hash: bytes) -> None:
        """Record an executed flashblock and the resulting hash of the block so far."""
        self.digests.append(arrival.digest)
        self.transactions.extend(arrival.transactions)
        self.end_offsets.append(len(self.transactions))
        self.block_hash = block_hash

    def contains(self, arrival: FlashblockEvent) -> bool:
        """Return whether `arrival` is the flashblock executed at its index. Its digest differs in another dialect."""
        begin = self.end_offsets[arrival.index - 1] if arrival.index else 0
        end = self.end_offsets[arrival.index]
        same = self.digests[arrival.index] == arrival.digest
        return same or tuple(self.transactions[begin:end]) == arrival.transactions


class EpochFence:
    """Tracks the newest leader epoch, to tell the flashblocks of a deposed leader from committed ones."""

    def __init__(self) -> None:
        self.epoch = 0
        self._first_number = 0  # the lowest block that the newest epoch is known to have worked on
        self._restart_detector = RestartDetector(HEAD_SILENCE_S)

    def observe(self, epoch: int, number: int) -> None:
        """Record that the leader of `epoch` worked on block `number`."""
        if epoch > self.epoch:
            self.reset(epoch, number)
        elif epoch == self.epoch:
            self._first_number = min(self._first_number, number)
            self._restart_detector.clear()

    def is_superseded(self, arrival: FlashblockEvent) -> bool:
        """Return whether a newer leader has worked on this flashblock's block or a lower one."""
        return arrival.epoch < self.epoch and arrival.number >= self._first_number

    def follow_restart(self, now: float, arrival: FlashblockEvent) -> bool:
        """Record a superseded flashblock. If such ones show a wiped Raft log, switch to its epoch and return True.

        That is safe, because this node executes every flashblock itself.
        """
        has_restarted = self._restart_detector.observe(arrival.epoch, (arrival.number, arrival.index), now)
        if has_restarted:
            self.reset(arrival.epoch, arrival.number)
        return has_restarted

    def reset(self, epoch: int, number: int) -> None:
        """Make `epoch` the newest one, starting at block `number`."""
        self.epoch = epoch
        self._first_number = number
        self._restart_detector.clear()


Requests = tuple[RequestResendAction | BackfillAction, ...]


class RequestPacer:
    """Holds back the requests for missing data during a grace period, then repeats them at an interval."""

    def __init__(self) -> None:
        self.wanted: Requests = ()
        self._wanted_since = 0.0
        self._requested_at = float("-inf")

    def due(self, now: float, wanted: Requests) -> Requests:
        """Record what is missing now, and return the requests if it is time to send them."""
        if wanted != self.wanted:
            self.wanted = wanted
            self._wanted_since = now
            self._requested_at = float("-inf")
        if now - self._wanted_since < GAP_GRACE_S or now - self._requested_at < REQUEST_RETRY_S:
            return ()
        self._requested_at = now
        return wanted


class PendingStateMachine:
    """Tracks the head, the open block on top of it, and the buffered flashblocks that cannot be executed yet.

    `now` is monotonic time in seconds. Input methods return the actions to execute, in order. After an `ExecuteAction`,
    no other flashblock is executed until `on_executed` reports the outcome. `stored_hash` looks up the hash of a
    local block by number; it is used for blocks older than the remembered ones. `stored_lineage` has the rewinds that
    the local chain reflects, or is None if they are unknown.
    """

    def __init__(
        self,
        head: BlockRef,
        *,
        stale_after_s: float = STALE_AFTER_FLASHBLOCKS * FLASHBLOCK_TIME_MS / 1000,
        max_unconfirmed_blocks: int = MAX_UNCONFIRMED_BLOCKS,
        agreeing_clients: int = 2,
        stored_hash: Callable[[int], bytes | None] = lambda number: None,
        stored_lineage: Lineage | None = NEVER_REWOUND,
    ) -> None:
        self.head = head
        self.open_block: PreconfirmedBlock | None = None
        self.last_appended_at: float | None = None
        self.confirmed = head
        self._single_flashblock_blocks = False
        self._stale_after_s = stale_after_s
        self._max_unconfirmed_blocks = max_unconfirmed_blocks
        self._agreeing_clients = agreeing_clients
        self._stored_hash = stored_hash
        self._fence = EpochFence()
        self._executing: FlashblockEvent | None = None
        self._buffer = ReorderBuffer()
        self._preconfirmed: dict[int, PreconfirmedBlock] = {}
        self._canonical: dict[int, bytes] = {head.number: head.hash}
        self._unfillable: tuple[int, int] | None = None
        self._pacer = RequestPacer()
        self._polled_at = float("-inf")
        self._disputes: dict[tuple[int, bytes], set[str]] = {}
        self._tracker = LineageTracker(stored_lineage)
        self.may_be_discarded = False
        """Whether the head was stored without its rewinds, and is not yet known to be an ancestor of the stream's."""

    # Inputs

    def on_flashblock(self, now: float, arrival: FlashblockEvent) -> list[Action]:
        """Handle a flashblock from a proxy. Flashblocks may arrive from any proxy, in any order, and repeatedly."""
        parent = SealedFrame(arrival.number - 1, arrival.parent_hash, arrival.epoch, arrival.override_base)
        actions = self._record_head(now, parent) if arrival.epoch else []
        reason = self._drop_reason(arrival, now)
        if reason is None:
            reason = self._buffer.put(arrival)
        if reason is not None:
            return [*actions, ReportDropAction(reason, arrival.number, arrival.index)]
        return actions + self._step(now)

    def on_executed(
        self, now: float, arrival: FlashblockEvent, outcome: ExecutionStatus, block_hash: bytes = b""
    ) -> list[Action]:
        """Handle the outcome of the outstanding `ExecuteAction`. It is ignored if the block was replaced meanwhile.

        `block_hash` is the locally computed hash of the block so far, which not every stream provides.
        """
        self._executing = None
        block = self.open_block
        if block is None or block.first.payload_id != arrival.payload_id or block.next_index != arrival.index:
            return self._step(now)
        actions: list[Action] = []
        if outcome in ("VALID", "DUPLICATE"):
            block.add(arrival, block_hash or arrival.block_hash)
            self._record_preconfirmed(block)
            self.last_appended_at = now
            actions.append(PublishAction(arrival))
            if arrival.is_single_flashblock and not arrival.may_continue:
                actions += self._seal(block)
            self._single_flashblock_blocks = block.first.is_single_flashblock
        elif outcome == "INVALID":
            # Keep the preconfirmed prefix: one invalid flashblock must not discard the valid ones before it.
            block.failed = True
            actions.append(ReportDropAction(INVALID, arrival.number, arrival.index))
            self._buffer.discard_block(arrival.number)
        else:
            # The executor lost the block's state (after a restart, for example): invalidate the block and request all
            # of it again.
            actions += self._invalidate(block)
            self.open_block = None
        return actions + self._step(now)

    def on_canonical_block(self, now: float, block: CanonicalBlockEvent) -> list[Action]:
        """Handle a block imported from an execution client. Pass a range of blocks in ascending order."""
        if self.lineage.is_discarded(block.rewind_epoch, block.number):
            return self._step(now)
        if self._local_hash(block.number) == block.hash:
            self._confirm(BlockRef(block.number, block.hash))
            return self._step(now)
        actions: list[Action] = []
        known_parent = self._canonical.get(block.number - 1)
        if known_parent is not None and known_parent != block.parent_hash:
            return [self._backfill(block.number - 1, block.number - 1, block.parent_hash)]
        if self.open_block is not None and block.number > self.open_block.number:
            # Only the sealed block at the open block's height can confirm or refute its preconfirmations.
            return [self._backfill(self.open_block.number, block.number, block.hash)]
        for number in range(self.head.number, block.number - 1, -1):
            actions += self._reorg_out(number, block)
        if self.open_block is not None and self.open_block.number >= block.number:
            if self.open_block.number == block.number:
                actions += self._compare_with_sealed(self.open_block, block, reorg=False)
            else:
                actions += self._invalidate(self.open_block)
            self.open_block = None
        if known_parent is None:  # the remembered blocks need not be its ancestors
            self._canonical.clear()
        self._set_head(BlockRef(block.number, block.hash))
        self._confirm(self.head)
        return actions + self._step(now)

    def on_state_synced(self, now: float, block: BlockRef) -> list[Action]:
        """Continue from a block far above the head. The blocks in between are unknown, so nothing is invalidated."""
        self.open_block = None
        self._preconfirmed.clear()
        self._canonical.clear()
        self._set_head(block)
        self._confirm(block)
        return self._step(now)

    def on_client_block(self, now: float, source: str, block: BlockRef) -> list[Action]:
        """Handle a report from execution client `source` that `block` is its head."""
        is_trusted = self._tracker.trusts_client(now, source, block.number)
        ours = self._canonical.get(block.number)
        if ours == block.hash:
            self._confirm(block)
            self._disputes.clear()
            return self._step(now)
        if not is_trusted:
            return []
        if block.number > self.head.number:
            if self.is_stale(now) or block.number > self.head.number + 1:
                return [self._backfill(self.head.number + 1, block.number, block.hash)]
            return []
        if ours is None:
            return []  # older than the remembered blocks: the client is lagging, which does not dispute the head
        if self._tracker.has_passed(now, block.number):
            return []  # the client may have stopped on blocks that a leader override has replaced
        if len(self._disputes) >= MAX_DISPUTES:
            self._disputes.clear()
        sources = self._disputes.setdefault((block.number, block.hash), set())
        sources.add(source)
        if len(sources) >= self._agreeing_clients:
            return [self._backfill(block.number, block.number, block.hash)]
        return []

    def on_sealed(self, now: float, block: BlockRef) -> list[Action]:
        """Handle the stream's announcement that `block` is sealed, which precedes the next block's index 0."""
        if self.open_block is not None and (self.open_block.number, self.open_block.block_hash) == (
            block.number,
            block.hash,
        ):
            return [*self._seal(self.open_block), *self._step(now)]
        return self._step(now)

    def on_head(self, now: float, head: SealedFrame) -> list[Action]:
        """Handle the stream's announcement of the committed head."""
        return self._record_head(now, head) + self._step(now)

    def on_rewind(self, now: float, rewind: RewindFrame) -> list[Action]:
        """Handle a rewind, unless the local chain reflects it already."""
        if not self.lineage.is_new(rewind):
            return []
        if rewind.epoch > self.epoch:
            self._fence.reset(rewind.epoch, rewind.number + 1)
        self._buffer.discard_older_epochs(rewind.epoch)
        target = self._tracker.rollback_target(rewind, self._local_hash)
        is_missed = self._tracker.on_rewind(now, rewind)
        if is_missed and target is None and self.head.number > rewind.number:
            self.may_be_discarded = not self._tracker.is_committed(self.head.number, self.head.hash)
        return (self._apply(target) if is_missed and target is not None else []) + self._step(now)

    def on_gap_announced(self, now: float, number: int, index_from: int) -> list[Action]:
        """Handle a proxy's report that it cannot get (number, index_from): stop requesting it and await the sealed
        block.
        """
        self._unfillable = (number, index_from)
        return self._step(now)

    def tick(self, now: float) -> list[Action]:
        """Request flashblocks that have been missing for a while, and poll the clients while the stream is stale."""
        actions = self._step(now)
        if self.is_stale(now) and not self.lineage.rewind_epoch and now - self._polled_at >= STALE_POLL_S:
            self._polled_at = now
            actions.append(self._backfill(self.head.number + 1, None, None))
        return actions

    # Queries

    @property
    def epoch(self) -> int:
        """The newest leader epoch seen, or 0 if the stream carries none."""
        return self._fence.epoch

    @property
    def lineage(self) -> Lineage:
        """The rewinds and the committed head that the stream has announced."""
        return self._tracker.lineage

    @property
    def knows_last_rewind(self) -> bool:
        """Whether the local chain reflects `lineage`, once the actions so far are executed."""
        return self._tracker.knows_last_rewind

    @property
    def is_executing(self) -> bool:
        """Whether an `ExecuteAction` is outstanding."""
        return self._executing is not None

    @property
    def has_gap(self) -> bool:
        """Whether a buffered flashblock waits for missing data, which is requested after a short grace period."""
        return bool(self._pacer.wanted)

    def view(self, now: float) -> PendingStatus:
        """Return what `pending` refers to now. Without an open block that is `latest`, with the reason."""
        if self.last_appended_at is None:
            return PendingStatus("latest", "no flashblock yet")
        silence = "stream is stale" if self.is_stale(now) else ""
        if self.open_block is None or self.open_block.next_index == 0:
            return PendingStatus("latest", silence or "no flashblock on the newest block yet")
        return PendingStatus("flashblocks", silence, self.open_block.first.payload_id, self.open_block.next_index - 1)

    def is_stale(self, now: float) -> bool:
        """Return whether the stream has been silent for so long that `pending` may be out of date."""
        return self.last_appended_at is None or now - self.last_appended_at > self._stale_after_s

    def stream_age_s(self, now: float) -> float | None:
        """Return the seconds since a flashblock was last appended, or None before the first."""
        return None if self.last_appended_at is None else max(0.0, now - self.last_appended_at)

    def has_flashblock(self, number: int, index: int, digest: bytes) -> bool:
        """Return whether this exact flashblock is preconfirmed, buffered or executing, so a copy can be skipped."""
        preconfirmed = self._preconfirmed.get(number)
        if preconfirmed is not None and index < preconfirmed.next_index:
            return preconfirmed.digests[index] == digest
        waiting = self._buffer.get(number, index)
        if waiting is None and self._executing is not None:
            waiting = self._executing
        return waiting is not None and (waiting.number, waiting.index, waiting.digest) == (number, index, digest)

    def next_position(self) -> tuple[int, int]:
        """Return the next expected (block number, index), at which a stream should resume."""
        if self.open_block is None or self.open_block.failed:
            return self.head.number + 1, 0
        return self.open_block.number, self.open_block.next_index

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the hash of the canonical block at that height, or None if it is not remembered."""
        return self._canonical.get(number)

    @property
    def unconfirmed_blocks(self) -> int:
        """The number of sealed blocks that no execution client has confirmed yet."""
        return max(0, self.head.number - self.confirmed.number)

    @property
    def needs_confirmation(self) -> bool:
        """Whether the stream has used up half of the blocks by which it may run ahead of the execution clients."""
        return 2 * self.unconfirmed_blocks >= self._max_unconfirmed_blocks * self._blocks_per_two_seconds

    def check(self) -> None:
        """Assert the invariants. An AssertionError is a bug in the state machine."""
        assert self._canonical[self.head.number] == self.head.hash
        assert max(self._canonical) == self.head.number
        if self.open_block is not None:
            assert self.open_block.number == self.head.number + 1, "the open block must be the head's child"
            assert self.open_block.first.parent_hash == self.head.hash
        if self._executing is not None and self.open_block is not None and not self.open_block.failed:
            overtaken = self._executing.payload_id != self.open_block.first.payload_id
            assert overtaken or self._executing.index <= self.open_block.next_index
        assert all(number > self.head.number for number in self._buffer.numbers())
        self._buffer.check()

    # Step function

    def _step(self, now: float) -> list[Action]:
        """Execute or seal as far as the buffered flashblocks allow, then request what is missing."""
        actions: list[Action] = []
        while self._executing is None:
            done = self._advance()
            if not done:
                break
            actions += done
        actions += self._pacer.due(now, self._find_missing(now) if self._executing is None else ())
        return actions

    def _advance(self) -> list[Action]:
        """Return the actions of the next state transition, or none if no transition is possible."""
        block = self.open_block
        if block is None:
            first = self._buffer.get(self.head.number + 1, 0)
            if first is None or first.parent_hash != self.head.hash or self._is_too_far_ahead():
                return []
            self.open_block = PreconfirmedBlock(first)
            return self._execute(first)
        other = self._buffer.get(block.number, 0)
        if other is not None and other.payload_id != block.first.payload_id and other.parent_hash == self.head.hash:
            self.open_block = PreconfirmedBlock(other)
            return [*self._invalidate(block), *self._execute(other)]
        following = self._buffer.get(block.number, block.next_index)
        if following is not None and following.payload_id == block.first.payload_id and not block.failed:
            return self._execute(following)
        child = self._buffer.get(block.number + 1, 0)
        if child is not None and block.next_index > 0 and child.parent_hash == block.block_hash:
            return self._seal(block)
        head = self.lineage.head  # a block of several flashblocks stays pending until its child begins
        if block.first.is_single_flashblock and head is not None and head.block_hash == block.block_hash:
            return self._seal(block)
        return []

    def _execute(self, arrival: FlashblockEvent) -> list[Action]:
        self._buffer.remove(arrival)
        self._executing = arrival
        return [ExecuteAction(arrival)]

    def _seal(self, block: PreconfirmedBlock) -> list[Action]:
        sealed = BlockRef(block.number, block.block_hash)
        self.open_block = None
        self._set_head(sealed)
        return [SealAction(sealed, block.first.payload_id, block.next_index - 1)]

    def _find_missing(self, now: float) -> Requests:
        """Return the requests for the data that the lowest buffered flashblock, or else the head, depends on."""
        numbers = self._buffer.numbers()
        if not numbers:
            return self._find_missing_below_head(now)
        lowest = numbers[0]
        highest = numbers[-1]
        wanted: list[RequestResendAction | BackfillAction] = []
        if self.open_block is not None and self.open_block.next_index > 0 and not self.open_block.failed:
            start = (self.open_block.number, self.open_block.next_index)
        else:
            start = (self.head.number + 1, 0)
        reachable = lowest <= start[0] + 1
        if reachable and self._buffer.get(*start) is None and start != self._unfillable:
            wanted.append(RequestResendAction(*start))
        elif not reachable and self._buffer.get(lowest, 0) is None and (lowest, 0) != self._unfillable:
            wanted.append(RequestResendAction(lowest, 0))
        if highest > self.head.number + 1:
            wanted.append(self._backfill(self.head.number + 1, highest - 1, self._buffer.parent_hash(highest)))
        elif self._buffer.parent_hash(lowest) != self.head.hash:
            wanted.append(self._backfill(self.head.number, self.head.number, self._buffer.parent_hash(lowest)))
        return tuple(wanted)

    def _find_missing_below_head(self, now: float) -> Requests:
        """Return the request for the committed head, unless it is local or its flashblocks are about to arrive."""
        head = self.lineage.head
        if head is None or (
            head.number <= self.head.number and self._local_hash(head.number) in (None, head.block_hash)
        ):
            return ()
        if head.number == self.head.number + 1 and not self.is_stale(now):
            return ()
        return (self._backfill(min(self.head.number + 1, head.number), head.number, head.block_hash),)

    def _backfill(self, first: int, last: int | None, tip_hash: bytes | None) -> BackfillAction:
        return BackfillAction(first, last, tip_hash, self.lineage.rewind_epoch)

    # Rewinds

    def _record_head(self, now: float, head: SealedFrame) -> list[Action]:
        """Record the committed head, and apply the last rewind if the stored chain turns out to have missed it.

        Only the first head can show that, and only if the data directory did not record which rewinds it reflects.
        The rewind was missed if the head is its target, or differs from the local block at that height.
        """
        knew_last_rewind = self._tracker.knows_last_rewind
        self._tracker.on_head(now, head)
        rewinds = self.lineage.rewinds
        self.may_be_discarded &= head.block_hash != self.head.hash
        if knew_last_rewind or not rewinds or head.epoch < rewinds[-1].epoch:
            return []
        self.may_be_discarded = rewinds[0].number < self.head.number < head.number
        is_missed = head.number == rewinds[-1].number or self._local_hash(head.number) not in (None, head.block_hash)
        return self._apply(rewinds[-1]) if is_missed else []

    def _apply(self, target: RewindFrame | SealedFrame) -> list[Action]:
        """Drop the blocks above the target. If the local chain lacks the target, a backfill repairs it."""
        actions = self._discard_open_block_above(target.number)
        if self.head.number > target.number and self._local_hash(target.number) in (None, target.block_hash):
            actions += self._rewind_to(BlockRef(target.number, target.block_hash))
        return actions

    def _discard_open_block_above(self, number: int) -> list[Action]:
        block = self.open_block
        if block is None or block.number <= number:
            return []
        self.open_block = None
        return self._invalidate(block)

    def _rewind_to(self, target: BlockRef) -> list[Action]:
        actions = list[Action]()
        for number in sorted((each for each in self._preconfirmed if each > target.number), reverse=True):
            actions += self._invalidate(self._preconfirmed[number], reorg=True)
        self._set_head(target)
        self.confirmed = min(self.confirmed, target, key=lambda block: block.number)
        return [*actions, RewindAction(target)]

    # Helpers

    def _local_hash(self, number: int) -> bytes | None:
        """Return the hash of the local block at that height, or None if there is none."""
        return None if number > self.head.number else self._canonical.get(number) or self._stored_hash(number)

    def _drop_reason(self, arrival: FlashblockEvent, now: float) -> str | None:
        """Return the reason to drop this flashblock, or None to keep it. Also updates the current epoch."""
        if arrival.epoch and self.lineage.is_discarded(arrival.epoch, arrival.number):
            return STALE_EPOCH
        self._fence.observe(arrival.epoch, arrival.number)
        is_stale = self._fence.is_superseded(arrival) and not self._buffer.is_continued_by_newer_epoch(arrival)
        if is_stale and not self._fence.follow_restart(now, arrival):
            return STALE_EPOCH
        executing = self._executing
        if executing is not None and (executing.digest, executing.index) == (arrival.digest, arrival.index):
            return DUPLICATE
        preconfirmed = self._preconfirmed.get(arrival.number)
        same_payload = preconfirmed is not None and preconfirmed.first.payload_id == arrival.payload_id
        if preconfirmed is not None and same_payload and arrival.index < preconfirmed.next_index:
            return DUPLICATE if preconfirmed.contains(arrival) else EQUIVOCATION
        if arrival.number <= self.head.number:
            return STALE_BLOCK
        if (
            self.open_block is not None
            and self.open_block.failed
            and self.open_block.first.payload_id == arrival.payload_id
        ):
            return AFTER_INVALID
        return None

    def _is_too_far_ahead(self) -> bool:
        return self.unconfirmed_blocks >= self._max_unconfirmed_blocks * self._blocks_per_two_seconds

    @property
    def _blocks_per_two_seconds(self) -> int:
        """The number of blocks produced in two seconds."""
        return BLOCKS_IN_TWO_SECONDS if self._single_flashblock_blocks else 1

    def _confirm(self, block: BlockRef) -> None:
        if block.number >= self.confirmed.number or self.confirmed.number > self.head.number:
            self.confirmed = block

    def _set_head(self, block: BlockRef) -> None:
        self.head = block
        self.may_be_discarded = False
        self._canonical[block.number] = block.hash
        oldest = block.number - REMEMBERED_BLOCKS * self._blocks_per_two_seconds
        for number in [n for n in self._canonical if n > block.number or n <= oldest]:
            del self._canonical[number]
        self._buffer.discard_up_to(block.number)

    def _record_preconfirmed(self, block: PreconfirmedBlock) -> None:
        self._preconfirmed[block.number] = block
        while (oldest := min(self._preconfirmed)) <= block.number - REMEMBERED_BLOCKS * self._blocks_per_two_seconds:
            del self._preconfirmed[oldest]

    def _reorg_out(self, number: int, replacement: CanonicalBlockEvent) -> list[Action]:
        """Invalidate the formerly canonical block at this height, which a reorg has replaced."""
        old_hash = self._canonical.get(number)
        preconfirmed = self._preconfirmed.pop(number, None)
        if preconfirmed is not None and number == replacement.number:
            return self._compare_with_sealed(preconfirmed, replacement, reorg=True)
        if preconfirmed is not None:
            return self._invalidate(preconfirmed, reorg=True)
        if old_hash is None:
            return []
        sealed_hash = replacement.hash if number == replacement.number else None
        return [InvalidateAction(number, old_hash, sealed_hash, divergent=False, reorg=True, lost=())]

    def _compare_with_sealed(
        self, preconfirmed: PreconfirmedBlock, sealed: CanonicalBlockEvent, *, reorg: bool
    ) -> list[Action]:
        """Invalidate a preconfirmed block if it was reorged or its transactions are not a prefix of the sealed ones."""
        kept = tuple(preconfirmed.transactions) == sealed.transactions[: len(preconfirmed.transactions)]
        if kept and not reorg:
            return []
        return self._invalidate(preconfirmed, sealed, reorg=reorg)

    def _invalidate(
        self, preconfirmed: PreconfirmedBlock, sealed: CanonicalBlockEvent | None = None, *, reorg: bool = False
    ) -> list[Action]:
        """Forget a preconfirmed block and report what was lost. `sealed` is its replacement, if that is known."""
        sealed_hash = None if sealed is None else sealed.hash
        sealed_transactions = () if sealed is None else sealed.transactions
        self._preconfirmed.pop(preconfirmed.number, None)
        if preconfirmed.next_index == 0:
            return []
        transactions = tuple(preconfirmed.transactions)
        sealed_set = set(sealed_transactions)
        lost = tuple(transaction for transaction in transactions if transaction not in sealed_set)
        divergent = transactions != sealed_transactions[: len(transactions)]
        return [
            InvalidateAction(
                preconfirmed.number, preconfirmed.block_hash, sealed_hash, divergent=divergent, reorg=reorg, lost=lost
            )
        ]
