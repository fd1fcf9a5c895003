"""State of a block under construction: its flashblocks in order, and the stage that each has reached.

A flashblock is received, validated, submitted to the conductor and then committed. If commits are not required, it
counts as committed once it is published. The committed flashblocks always form a prefix. The Raft log is authoritative:
a committed flashblock replaces a different one at its index, and everything after that one is dropped.
"""

import enum
from dataclasses import dataclass, field

import msgspec

from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.wire.assembly import assemble
from flashblocks.wire.dialects import is_resumable
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError

OUT_OF_ORDER_FRAMES_MAX = 64
APPLY_RETRY_S_FIRST = 0.05
APPLY_RETRY_S_MAX = 0.4
APPLY_FAILURES_MAX = 12

SINGLE_FLASHBLOCK_S_MAX = 0.4  # a 200 ms block starts slightly before its parent is due


class FlashblockStage(enum.IntEnum):
    """The stage that a flashblock has reached on its way to being committed."""

    RECEIVED = 0
    VALIDATED = 1
    SUBMITTED = 2
    COMMITTED = 3


class Producer(enum.Enum):
    """The producer of a flashblock: this group's builder, this group's fallback EL, or another group."""

    BUILDER = "builder"
    FALLBACK_EL = "l2"
    OTHER_GROUP = "elsewhere"


@dataclass(slots=True)
class FlashblockEntry:
    """One flashblock of a block, with its stage and producer."""

    frame: FlashblockFrame
    stage: FlashblockStage
    producer: Producer
    execution_result: bytes = b""  # reported by the fallback EL
    _decoded: Flashblock | None = None

    @property
    def from_local_builder(self) -> bool:
        """Whether this group's builder produced the flashblock."""
        return self.producer is Producer.BUILDER

    @property
    def flashblock(self) -> Flashblock:
        """The decoded body. Decoding is lazy because followers rarely need it."""
        if self._decoded is None:
            self._decoded = decode_body(self.frame.body)
        return self._decoded


@dataclass(slots=True)
class ExecutionCursor:
    """One execution client's progress through a block: next index, flashblock in flight and retry state."""

    next_index: int = 0
    in_flight_digest: bytes = b""
    failures: int = 0
    not_before_s: float = 0.0
    retries_exhausted: bool = False

    def schedule_retry(self, now: float, *, immediately: bool = False) -> None:
        """Record a failed attempt and schedule a retry with exponential backoff, up to `APPLY_FAILURES_MAX` times."""
        pause_s = min(APPLY_RETRY_S_MAX, APPLY_RETRY_S_FIRST * 2.0**self.failures)
        self.failures += 1
        self.not_before_s = now if immediately else now + pause_s
        self.retries_exhausted = self.failures > APPLY_FAILURES_MAX

    def reset_backoff(self) -> None:
        """Clear the failure count and allow an immediate retry."""
        self.failures = 0
        self.not_before_s = 0.0
        self.retries_exhausted = False


class ExternalBuild(msgspec.Struct, frozen=True):
    """What an external builder has streamed so far under one of its payload ids."""

    payload_id: bytes = b""
    flashblocks: int = 0
    transactions: tuple[bytes, ...] = ()


NO_BUILD = ExternalBuild()


@dataclass(slots=True)
class BlockState:
    """The state of one payload id, created by a local forkchoice update or by another group's committed flashblock."""

    payload_id: bytes
    parent_hash: bytes
    attributes: PayloadAttributes | None = None
    mode: ExecutionMode = ExecutionMode.ENABLED
    opened_s: float = 0.0
    last_flashblock_s: float = 0.0  # when the latest flashblock was added
    fallback_payload_started: bool = False  # the fallback EL has started building this payload
    fallback_active: bool = False  # the fallback EL built the latest flashblock in place of the builder
    fallback_requested_index: int = -1  # index that the fallback EL is asked to build; -1 for none
    fallback_in_progress: bool = False  # the fallback EL is still building it and must be polled again
    fallback_failures: int = 0
    fallback_not_before_s: float = 0.0
    slow_index: int = -1  # index of the latest flashblock that was reported as slow
    heartbeat_deadline_s: float = 0.0  # until when its producer is assumed to be working on it
    sent_to_builder: bool = False
    builder_confirmed: bool = False
    builder_awaits_update: bool = False  # it gets the forkchoice update once it has caught up
    builder_deadline_s: float = 0.0  # until when getPayload waits for the flashblock of a single-flashblock block
    closing_index: int = -1  # the flashblock that was next to be validated when getPayload was first called
    payload_requested: bool = False
    uses_fallback_payload: bool = False
    distrust_reason: str = ""
    submissions_paused: bool = False
    resend_requested_index: int = -1
    superseded_index: int = -1  # of the builder's latest flashblock that another client's has replaced
    done: bool = False
    rewound: bool = False  # discarded by a rewind, so no client needs to execute it
    entries: list[FlashblockEntry] = field(default_factory=list)
    out_of_order: dict[int, tuple[FlashblockFrame, Flashblock]] = field(default_factory=dict)
    fallback_cursor: ExecutionCursor = field(default_factory=ExecutionCursor)
    builder_cursor: ExecutionCursor = field(default_factory=ExecutionCursor)
    external_build: ExternalBuild = NO_BUILD
    is_resumed: bool = False  # an external builder was given the block's transactions as forced ones

    def release_caches(self) -> None:
        """Free decoded bodies and execution results once the block is done and the builder has executed all of it.

        They are several times as large as the frames, which are kept.
        """
        if self.done and self.builder_cursor.next_index >= len(self.entries):
            for entry in self.entries:
                entry.execution_result = b""
                entry._decoded = None

    @property
    def is_silent(self) -> bool:
        """Whether the stream pauses during this block.

        It does if the block excludes the pool, and during the first 200 ms block, which is due a whole block time of
        the earlier length after its parent.
        """
        if self.attributes is None:
            return False
        is_long = self.is_single_flashblock and self.attributes.due_s - self.opened_s > SINGLE_FLASHBLOCK_S_MAX
        return self.attributes.no_tx_pool or is_long

    @property
    def is_on_demand(self) -> bool:
        """Whether the op-node has asked for this block to be built and sealed at once."""
        return self.attributes is not None and self.attributes.is_on_demand

    @property
    def is_single_flashblock(self) -> bool:
        """Whether this is a 200 ms block that is built as a single flashblock."""
        return self.attributes is not None and self.attributes.is_single_flashblock and not self.attributes.no_tx_pool

    @property
    def requires_transaction(self) -> bool:
        """Whether this block on demand is abandoned unless the builder finds its transaction."""
        return self.attributes is not None and bool(self.attributes.required_tx)

    @property
    def number(self) -> int | None:
        """The block number, or None before the first flashblock."""
        return self.entries[0].frame.number if self.entries else None

    @property
    def committed_count(self) -> int:
        """The length of the committed prefix of flashblocks."""
        for index, entry in enumerate(self.entries):
            if entry.stage is not FlashblockStage.COMMITTED:
                return index
        return len(self.entries)

    @property
    def is_resumable(self) -> bool:
        """Whether there are committed flashblocks, and a build can continue from them."""
        count = self.committed_count
        return count > 0 and is_resumable(self.entries[count - 1].frame.block_hash)

    @property
    def is_fully_executed(self) -> bool:
        """Whether both the fallback EL and the builder have executed every flashblock."""
        return self.fallback_cursor.next_index == self.builder_cursor.next_index == len(self.entries)

    @property
    def is_settled(self) -> bool:
        """Whether the block is done, and fully executed or rewound, so that it needs no further action."""
        return self.done and (self.rewound or self.is_fully_executed)

    @property
    def is_fully_committed(self) -> bool:
        """Whether all flashblocks so far are committed, and no rewind has discarded them."""
        return self.committed_count == len(self.entries) and not self.rewound

    def are_empty(self, start: int, stop: int) -> bool:
        """Return whether this range has flashblocks, and all of them are committed and leave the block as it was."""
        if not 0 < start < stop <= len(self.entries):
            return False
        before, last = self.entries[start - 1].frame.block_hash, self.entries[stop - 1]
        return last.stage is FlashblockStage.COMMITTED and last.frame.block_hash == before and is_resumable(before)

    def is_committed_as(self, block_hash: bytes) -> bool:
        """Return whether all flashblocks are committed and form the block with this hash."""
        return bool(self.entries) and self.entries[-1].frame.block_hash == block_hash and self.is_fully_committed

    @property
    def has_pending_submission(self) -> bool:
        """Whether a submitted flashblock is still waiting for the conductor's response."""
        return any(entry.stage is FlashblockStage.SUBMITTED for entry in self.entries)

    def append_from_builder(self, frame: FlashblockFrame, flashblock: Flashblock, now: float) -> None:
        """Append the builder's next flashblock, which must have passed `validate_flashblock`."""
        assert frame.index == len(self.entries)
        self.entries.append(FlashblockEntry(frame, FlashblockStage.RECEIVED, Producer.BUILDER, _decoded=flashblock))
        self.last_flashblock_s = now
        if self.builder_cursor.next_index == frame.index:
            self.builder_cursor.next_index += 1

    def replace_with_fallback_payload(self, flashblocks: tuple[tuple[FlashblockFrame, Flashblock], ...]) -> None:
        """Replace all flashblocks with those of the fallback EL's own payload, which need no further validation."""
        self.truncate_from(0)
        self.uses_fallback_payload = True
        for frame, flashblock in flashblocks:
            self.entries.append(
                FlashblockEntry(frame, FlashblockStage.VALIDATED, Producer.FALLBACK_EL, _decoded=flashblock)
            )

    def append_from_fallback(self, frame: FlashblockFrame, flashblock: Flashblock, now: float) -> None:
        """Append a flashblock that the fallback EL built in place of the builder. It counts as validated."""
        assert frame.index == len(self.entries)
        self.entries.append(
            FlashblockEntry(frame, FlashblockStage.VALIDATED, Producer.FALLBACK_EL, _decoded=flashblock)
        )
        self.out_of_order.clear()
        self.last_flashblock_s = now
        self.fallback_active = True
        if self.fallback_cursor.next_index == frame.index:
            self.fallback_cursor.next_index += 1

    def commit(self, frame: FlashblockFrame, now: float) -> bool:
        """Record a committed flashblock. Return False if the commit of an earlier one was missed."""
        index = frame.index
        if index > self.committed_count:
            return False
        if index < len(self.entries) and self.entries[index].frame.digest == frame.digest:
            entry = self.entries[index]
            entry.frame = frame
            entry.stage = FlashblockStage.COMMITTED
            return True
        self.truncate_from(index)
        self.entries.append(FlashblockEntry(frame, FlashblockStage.COMMITTED, Producer.OTHER_GROUP))
        self.last_flashblock_s = now
        self.fallback_active = False
        return True

    def truncate_from(self, index: int) -> None:
        """Drop the flashblocks from `index` on, and move the cursors back so that replacements are executed."""
        del self.entries[index:]
        self.out_of_order.clear()
        for cursor in (self.fallback_cursor, self.builder_cursor):
            cursor.next_index = min(cursor.next_index, index)
            cursor.reset_backoff()

    def decode(self) -> None:
        """Decode all bodies in advance, so that getPayload can respond without delay."""
        try:
            for entry in self.entries:
                _ = entry.flashblock
        except WireError:
            pass  # a leader committed a malformed body; the execution clients will report it

    def reset_submissions(self) -> None:
        """Move submitted flashblocks back to VALIDATED after a rejection or when no response will arrive."""
        for entry in self.entries:
            if entry.stage is FlashblockStage.SUBMITTED:
                entry.stage = FlashblockStage.VALIDATED

    def envelope(self) -> Envelope:
        """Assemble the block from the committed flashblocks. Raises WireError if there are none."""
        return assemble([entry.flashblock for entry in self.entries[: self.committed_count]])

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        assert [entry.frame.index for entry in self.entries] == list(range(len(self.entries)))
        order = [entry.stage for entry in self.entries]
        assert order == sorted(order, reverse=True), "a flashblock must not be at a later stage than its predecessor"
        assert self.fallback_cursor.next_index <= len(self.entries)
        assert self.builder_cursor.next_index <= len(self.entries)
        assert all(index >= len(self.entries) for index in self.out_of_order)
        assert len(self.out_of_order) <= OUT_OF_ORDER_FRAMES_MAX
