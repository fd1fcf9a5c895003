"""The pending state machine: arrivals, verdicts and sealed blocks in; execute, seal, ask again, tell subscribers out.

The naive way – one variable "latest flashblock", cleared whenever something unexpected arrives – loses every
preconfirmation at each fail-over, reconnect or doubled message. Here an arrival is a fact that is put aside, and one
step looks at all facts: it executes what comes next, seals a block when its child names it as parent, and asks for
exactly what is missing. Nothing but a proven replacement ever takes a shown flashblock away.
"""

from flashblocks.rpc_node.actions import (
    Action,
    BackfillAction,
    BlockRef,
    CanonicalBlockEvent,
    ExecuteAction,
    ExecutionStatus,
    FlashblockEvent,
    InvalidateAction,
    PendingView,
    PublishAction,
    ReportDropAction,
    RequestResendAction,
    RewindAction,
    SealAction,
)
from flashblocks.rpc_node.reorder_buffer import ReorderBuffer
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.frames import RewindFrame

FLASHBLOCK_TIME_MS = 200
STALE_AFTER_FLASHBLOCKS = 3
GAP_GRACE_S = 0.02  # another proxy usually fills a gap within this time
REQUEST_RETRY_S = 0.15
STALE_POLL_S = 0.5
MAX_UNCONFIRMED_BLOCKS = 8  # of two seconds: how far the stream alone may lead us, no execution client agreeing
EPOCH_RESET_S = 5.0  # silence of the newest epoch, after which an older one is no stale leader any more
REMEMBERED_BLOCKS = 64  # of two seconds, for late comparisons of streamed with sealed
MAX_DISPUTES = 64
MAX_REWOUND_HASHES = 1024
REWOUND_HASHES_S_MAX = 10.0  # without a flashblock of ours: what was withdrawn may have come again just as it was

DUPLICATE, EQUIVOCATION, STALE_EPOCH, STALE_BLOCK, INVALID, AFTER_INVALID = (
    "duplicate",
    "equivocation",
    "stale_epoch",
    "stale_block",
    "invalid",
    "after_invalid",
)


class PreconfirmedBlock:
    """A block as far as flashblocks showed it: what was executed, to be compared with what gets sealed."""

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
        """The index that comes next; 0 before anything was executed."""
        return len(self.digests)

    def add(self, arrival: FlashblockEvent, block_hash: bytes) -> None:
        """Record an executed flashblock, which made the block this hash."""
        self.digests.append(arrival.digest)
        self.transactions.extend(arrival.transactions)
        self.end_offsets.append(len(self.transactions))
        self.block_hash = block_hash

    def contains(self, arrival: FlashblockEvent) -> bool:
        """Whether this is the executed flashblock of its index; in another dialect its digest is another one."""
        begin, end = self.end_offsets[arrival.index - 1] if arrival.index else 0, self.end_offsets[arrival.index]
        same = self.digests[arrival.index] == arrival.digest
        return same or tuple(self.transactions[begin:end]) == arrival.transactions


class PendingStateMachine:
    """One open block on one head, and the facts that wait for their turn.

    `now` is any monotonic clock in seconds. Every method returns the decisions to carry out, in order; after an
    `Execute` nothing more is executed until `executed` reports its outcome.
    """

    def __init__(
        self,
        head: BlockRef,
        *,
        stale_after_s: float = STALE_AFTER_FLASHBLOCKS * FLASHBLOCK_TIME_MS / 1000,
        max_unconfirmed_blocks: int = MAX_UNCONFIRMED_BLOCKS,
        agreeing_clients: int = 2,
    ) -> None:
        self.head = head
        self.epoch = 0
        self.open_block: PreconfirmedBlock | None = None
        self.last_appended_at: float | None = None
        self.confirmed = head
        self._single_flashblock_blocks = False
        self._stale_after_s = stale_after_s
        self._max_unconfirmed_blocks = max_unconfirmed_blocks
        self._agreeing_clients = agreeing_clients
        self._epoch_first_number = 0
        self._executing: FlashblockEvent | None = None
        self._buffer = ReorderBuffer()
        self._preconfirmed: dict[int, PreconfirmedBlock] = {}
        self._canonical: dict[int, bytes] = {head.number: head.hash}
        self._unfillable: tuple[int, int] | None = None
        self._missing: object = None
        self._missing_since = 0.0
        self._requested_at = float("-inf")
        self._polled_at = float("-inf")
        self._disputes: dict[tuple[int, bytes], set[str]] = {}
        self._rewind_epoch = 0
        self._rewound_hashes: dict[bytes, None] = {}
        """Withdrawn blocks: a client that still has them says nothing against our head."""

    # Facts

    def on_flashblock(self, now: float, arrival: FlashblockEvent) -> list[Action]:
        """A flashblock arrived from a proxy (any proxy, any order, any number of times)."""
        reason = self._drop_reason(arrival, now)
        if reason is None:
            reason = self._buffer.put(arrival)
        if reason is not None:
            return [ReportDropAction(reason, arrival.number, arrival.index)]
        return self._step(now)

    def on_executed(
        self, now: float, arrival: FlashblockEvent, outcome: ExecutionStatus, block_hash: bytes = b""
    ) -> list[Action]:
        """The outcome of the outstanding `Execute`; one that a replacement has overtaken changes nothing.

        `block_hash` is that of the block so far as it was executed: not every stream tells it.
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
            if arrival.is_single_flashblock:
                actions += self._seal(block)
            self._single_flashblock_blocks = arrival.is_single_flashblock
        elif outcome == "INVALID":
            # Keep what was shown: one bad flashblock must not take the good ones before it away.
            block.failed = True
            actions.append(ReportDropAction(INVALID, arrival.number, arrival.index))
            self._buffer.discard_block(arrival.number)
        else:
            # The executor lost its place (a restart, say): show what was executed no longer, ask for all of it.
            actions += self._invalidate(block, sealed_hash=None, sealed_transactions=())
            self.open_block = None
        return actions + self._step(now)

    def on_canonical_block(self, now: float, block: CanonicalBlockEvent) -> list[Action]:
        """A block from an execution client, imported by us; feed a range in ascending order."""
        if block.hash in self._rewound_hashes or block.parent_hash in self._rewound_hashes:
            self._rewound_hashes[block.hash] = None  # of a client that has not gone back yet
            return self._step(now)
        if self._canonical.get(block.number) == block.hash:
            self._confirm(BlockRef(block.number, block.hash))
            return self._step(now)
        actions: list[Action] = []
        known_parent = self._canonical.get(block.number - 1)
        if known_parent is not None and known_parent != block.parent_hash:
            return [BackfillAction(block.number - 1, block.number - 1, block.parent_hash)]
        if self.open_block is not None and block.number > self.open_block.number:
            # whether what is shown of the open block holds, only the sealed block of that height can tell
            return [BackfillAction(self.open_block.number, block.number, block.hash)]
        for number in range(self.head.number, block.number - 1, -1):
            actions += self._reorg_out(number, block)
        if self.open_block is not None and self.open_block.number >= block.number:
            if self.open_block.number == block.number:
                actions += self._compare_with_sealed(self.open_block, block, reorg=False)
            else:
                actions += self._invalidate(self.open_block, sealed_hash=None, sealed_transactions=())
            self.open_block = None
        self._set_head(BlockRef(block.number, block.hash))
        self._confirm(self.head)
        return actions + self._step(now)

    def on_client_block(self, now: float, source: str, block: BlockRef) -> list[Action]:
        """An execution client (`source`) says that `block` is its head, or its block of that height."""
        ours = self._canonical.get(block.number)
        if ours == block.hash:
            self._confirm(block)
            self._disputes.clear()
            return self._step(now)
        if block.hash in self._rewound_hashes:
            return []
        if block.number > self.head.number:
            if self.is_stale(now) or block.number > self.head.number + 1:
                return [BackfillAction(self.head.number + 1, block.number, block.hash)]
            return []
        if ours is None:
            return []  # older than what we remember: that client is behind, which says nothing against our block
        if len(self._disputes) >= MAX_DISPUTES:
            self._disputes.clear()
        sources = self._disputes.setdefault((block.number, block.hash), set())
        sources.add(source)
        if len(sources) >= self._agreeing_clients:
            return [BackfillAction(block.number, block.number, block.hash)]
        return []

    def on_sealed(self, now: float, block: BlockRef) -> list[Action]:
        """The stream itself says that `block` is sealed, before the next index 0 does."""
        if self.open_block is not None and (self.open_block.number, self.open_block.block_hash) == (
            block.number,
            block.hash,
        ):
            return [*self._seal(self.open_block), *self._step(now)]
        return self._step(now)

    def on_rewind(self, now: float, rewind: RewindFrame, first_rewound_hash: bytes | None = None) -> list[Action]:
        """A majority withdrew whatever came after a block; heard from every proxy, it counts once.

        `after` is the hash of our block above that one: it may be older than what is remembered here, and whatever a
        late client still builds on it is known by it.
        """
        if rewind.epoch <= self._rewind_epoch:
            return []
        self._rewind_epoch = rewind.epoch
        if rewind.epoch > self.epoch:
            self.epoch, self._epoch_first_number = rewind.epoch, rewind.number + 1
        self._buffer.discard_older_epochs(rewind.epoch)
        target, actions = BlockRef(rewind.number, rewind.block_hash), list[Action]()
        if self.open_block is not None and self.open_block.number > rewind.number:
            self._rewound_hashes[self.open_block.block_hash] = None  # a client may have sealed it
            actions += self._invalidate(self.open_block, sealed_hash=None, sealed_transactions=())
            self.open_block = None
        if self.head.number <= rewind.number:
            return actions + self._step(now)
        if self._canonical.get(rewind.number, target.hash) != target.hash:
            return [*actions, BackfillAction(target.number, target.number, target.hash)]  # we missed more than this
        for number in range(self.head.number, rewind.number, -1):
            if number in self._canonical:
                self._rewound_hashes[self._canonical[number]] = None
            preconfirmed = self._preconfirmed.pop(number, None)
            if preconfirmed is not None:
                actions += self._invalidate(preconfirmed, sealed_hash=None, sealed_transactions=(), reorg=True)
        if first_rewound_hash is not None:
            self._rewound_hashes[first_rewound_hash] = None
        for oldest in list(self._rewound_hashes)[:-MAX_REWOUND_HASHES]:
            del self._rewound_hashes[oldest]
        self._set_head(target)
        self.confirmed = min(self.confirmed, target, key=lambda block: block.number)
        return [*actions, RewindAction(target), *self._step(now)]

    def on_gap_announced(self, now: float, number: int, index_from: int) -> list[Action]:
        """A proxy says that it cannot get (number, index_from): do not ask for it again, wait for the sealed block."""
        self._unfillable = (number, index_from)
        return self._step(now)

    def tick(self, now: float) -> list[Action]:
        """Time passed: ask for what has been missing for a while; poll the clients while the stream is silent."""
        if (self.stream_age_s(now) or 0.0) > REWOUND_HASHES_S_MAX:
            self._rewound_hashes.clear()
        actions = self._step(now)
        if self.is_stale(now) and now - self._polled_at >= STALE_POLL_S:
            self._polled_at = now
            actions.append(BackfillAction(self.head.number + 1, None, None))
        return actions

    # What others read

    @property
    def has_gap(self) -> bool:
        """Whether a flashblock waits for another one: what is missing is asked for when a little time has passed."""
        return self._missing is not None

    def view(self, now: float) -> PendingView:
        """What `pending` means now. It is never nothing: without an open block it is `latest`, with the reason."""
        if self.last_appended_at is None:
            return PendingView("latest", "no flashblock yet")
        silence = "stream is stale" if self.is_stale(now) else ""
        if self.open_block is None or self.open_block.next_index == 0:
            return PendingView("latest", silence or "no flashblock on the newest block yet")
        return PendingView("flashblocks", silence, self.open_block.first.payload_id, self.open_block.next_index - 1)

    def is_stale(self, now: float) -> bool:
        """Whether no flashblock came for so long that `pending` may lack what happened since."""
        return self.last_appended_at is None or now - self.last_appended_at > self._stale_after_s

    def stream_age_s(self, now: float) -> float | None:
        """Seconds since `pending` last grew; None before the first time."""
        return None if self.last_appended_at is None else max(0.0, now - self.last_appended_at)

    def has_flashblock(self, number: int, index: int, digest: bytes) -> bool:
        """Whether exactly this flashblock is shown, waits, or is being executed: a copy of it need not be opened."""
        preconfirmed = self._preconfirmed.get(number)
        if preconfirmed is not None and index < preconfirmed.next_index:
            return preconfirmed.digests[index] == digest
        waiting = self._buffer.get(number, index)
        if waiting is None and self._executing is not None:
            waiting = self._executing
        return waiting is not None and (waiting.number, waiting.index, waiting.digest) == (number, index, digest)

    def next_position(self) -> tuple[int, int]:
        """The (block, index) that comes next: where a stream should resume."""
        if self.open_block is None or self.open_block.failed:
            return self.head.number + 1, 0
        return self.open_block.number, self.open_block.next_index

    def canonical_hash(self, number: int) -> bytes | None:
        """The hash of our block at that height, where it is still remembered."""
        return self._canonical.get(number)

    @property
    def unconfirmed_blocks(self) -> int:
        """How many blocks the stream is ahead of what execution clients confirmed."""
        return max(0, self.head.number - self.confirmed.number)

    def check(self) -> None:
        """Invariants; an AssertionError is our bug."""
        assert self._canonical[self.head.number] == self.head.hash
        assert max(self._canonical) == self.head.number
        if self.open_block is not None:
            assert self.open_block.number == self.head.number + 1, "the open block lies on the head"
            assert self.open_block.first.parent_hash == self.head.hash
        if self._executing is not None and self.open_block is not None and not self.open_block.failed:
            overtaken = self._executing.payload_id != self.open_block.first.payload_id
            assert overtaken or self._executing.index <= self.open_block.next_index
        assert all(number > self.head.number for number in self._buffer.numbers())
        self._buffer.check()

    # The step

    def _step(self, now: float) -> list[Action]:
        """Look at all facts: execute or seal as far as they reach, then ask for what is missing."""
        actions: list[Action] = []
        while self._executing is None:
            done = self._advance()
            if not done:
                break
            actions += done
        if self._executing is None:
            actions += self._request_missing(now)
        else:
            self._missing = None
        return actions

    def _advance(self) -> list[Action]:
        """One move, or nothing when none is possible."""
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
            return [*self._invalidate(block, sealed_hash=None, sealed_transactions=()), *self._execute(other)]
        following = self._buffer.get(block.number, block.next_index)
        if following is not None and following.payload_id == block.first.payload_id and not block.failed:
            return self._execute(following)
        child = self._buffer.get(block.number + 1, 0)
        if child is not None and block.next_index > 0 and child.parent_hash == block.block_hash:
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

    def _request_missing(self, now: float) -> list[Action]:
        missing = self._find_missing()
        if missing is None:
            self._missing = None
            return []
        if missing != self._missing:
            self._missing, self._missing_since, self._requested_at = missing, now, float("-inf")
        if now - self._missing_since < GAP_GRACE_S or now - self._requested_at < REQUEST_RETRY_S:
            return []
        self._requested_at = now
        return list(missing)

    def _find_missing(self) -> tuple[RequestResendAction | BackfillAction, ...] | None:
        """What the lowest waiting flashblock waits for."""
        numbers = self._buffer.numbers()
        if not numbers:
            return None
        lowest, highest = numbers[0], numbers[-1]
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
            wanted.append(BackfillAction(self.head.number + 1, highest - 1, self._buffer.parent_hash(highest)))
        elif self._buffer.parent_hash(lowest) != self.head.hash:
            wanted.append(BackfillAction(self.head.number, self.head.number, self._buffer.parent_hash(lowest)))
        return tuple(wanted) or None

    # Smaller rules

    def _drop_reason(self, arrival: FlashblockEvent, now: float) -> str | None:
        """Why this arrival is of no use, or None; also follows the epoch."""
        if arrival.epoch > self.epoch:
            self.epoch, self._epoch_first_number = arrival.epoch, arrival.number
        elif arrival.epoch == self.epoch:
            self._epoch_first_number = min(self._epoch_first_number, arrival.number)
        elif arrival.number >= self._epoch_first_number and not self._buffer.is_continued_by_newer_epoch(arrival):
            age = self.stream_age_s(now)
            if age is not None and age < EPOCH_RESET_S:
                return STALE_EPOCH
            # The epochs count from the start again: somebody wiped the ledger. What we show we execute ourselves.
            self.epoch, self._epoch_first_number = arrival.epoch, arrival.number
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
        """How many blocks come in two seconds."""
        return BLOCKS_IN_TWO_SECONDS if self._single_flashblock_blocks else 1

    def _confirm(self, block: BlockRef) -> None:
        if block.number >= self.confirmed.number or self.confirmed.number > self.head.number:
            self.confirmed = block

    def _set_head(self, block: BlockRef) -> None:
        self.head = block
        self._rewound_hashes.pop(block.hash, None)
        self._canonical[block.number] = block.hash
        oldest = block.number - REMEMBERED_BLOCKS * self._blocks_per_two_seconds
        for number in [n for n in self._canonical if n > block.number or n <= oldest]:
            del self._canonical[number]
        self._buffer.discard_up_to(block.number)

    def _record_preconfirmed(self, block: PreconfirmedBlock) -> None:
        self._preconfirmed[block.number] = block
        for number in [
            n for n in self._preconfirmed if n <= block.number - REMEMBERED_BLOCKS * self._blocks_per_two_seconds
        ]:
            del self._preconfirmed[number]

    def _reorg_out(self, number: int, replacement: CanonicalBlockEvent) -> list[Action]:
        """A block that was ours at this height is not any more."""
        old_hash = self._canonical.get(number)
        preconfirmed = self._preconfirmed.pop(number, None)
        if preconfirmed is not None and number == replacement.number:
            return self._compare_with_sealed(preconfirmed, replacement, reorg=True)
        if preconfirmed is not None:
            return self._invalidate(preconfirmed, sealed_hash=None, sealed_transactions=(), reorg=True)
        if old_hash is None:
            return []
        sealed_hash = replacement.hash if number == replacement.number else None
        return [InvalidateAction(number, old_hash, sealed_hash, divergent=False, reorg=True, lost=())]

    def _compare_with_sealed(
        self, preconfirmed: PreconfirmedBlock, sealed: CanonicalBlockEvent, *, reorg: bool
    ) -> list[Action]:
        """Streamed against sealed, by content: every shown transaction must be there, in the shown order."""
        kept = tuple(preconfirmed.transactions) == sealed.transactions[: len(preconfirmed.transactions)]
        if kept and not reorg:
            return []
        return self._invalidate(
            preconfirmed, sealed_hash=sealed.hash, sealed_transactions=sealed.transactions, reorg=reorg
        )

    def _invalidate(
        self,
        preconfirmed: PreconfirmedBlock,
        *,
        sealed_hash: bytes | None,
        sealed_transactions: tuple[bytes, ...],
        reorg: bool = False,
    ) -> list[Action]:
        self._preconfirmed.pop(preconfirmed.number, None)
        if preconfirmed.next_index == 0:
            return []
        transactions, sealed_set = tuple(preconfirmed.transactions), set(sealed_transactions)
        lost = tuple(transaction for transaction in transactions if transaction not in sealed_set)
        divergent = transactions != sealed_transactions[: len(transactions)]
        return [
            InvalidateAction(
                preconfirmed.number, preconfirmed.block_hash, sealed_hash, divergent=divergent, reorg=reorg, lost=lost
            )
        ]
